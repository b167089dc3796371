//! Contract cases for the container lifecycle: create, start, wait, stop and remove.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;

use crate::contract::bench::{
    container_id, exiting_spec, ignore_stop_spec, running_spec, shell_spec,
};
use crate::contract::{RuntimeFixture, WAIT_TIMEOUT, case_list, within};
use crate::error::RuntimeError;
use crate::spec::{ContainerSpec, Mount, Signal};
use crate::status::{ContainerState, ExitSource, RuntimeEvent};

case_list! {
    |_| true => [
        exit_code_is_reported, early_and_late_wait_return_same_exit, wait_is_cancel_safe, kill_is_reported_as_signal,
        stop_allows_graceful_exit, stop_kills_after_grace_period, stop_kills_unstarted_container_immediately,
        create_is_idempotent, start_is_idempotent, remove_is_idempotent, removing_running_container_requires_force,
        unknown_ids_are_not_found, list_filters_by_labels, lifecycle_emits_events, invalid_spec_error_names_the_field,
        twenty_containers_run_concurrently,
    ],
    |caps| caps.stats => [stats_cover_only_live_containers],
}

async fn exit_code_is_reported(bench: Arc<dyn RuntimeFixture>) {
    let runtime = bench.runtime();
    for code in [0, 1, 7, 255] {
        let spec = exiting_spec(&*bench, &format!("c{code}"), code);
        runtime.create(&spec).await.expect("create");
        runtime.start(&spec.id).await.expect("start");
        let exit = within("exit", runtime.wait(&spec.id)).await.expect("wait");
        assert_eq!(
            (exit.code, exit.signal, exit.oom, exit.source),
            (Some(code), None, false, ExitSource::Observed)
        );
        assert_eq!(exit.is_success(), code == 0);
    }
}

async fn early_and_late_wait_return_same_exit(bench: Arc<dyn RuntimeFixture>) {
    let runtime = bench.runtime();
    let spec = exiting_spec(&*bench, "late", 3);
    runtime.create(&spec).await.expect("create");
    let early_waiter = tokio::spawn({
        let (runtime, id) = (runtime.clone(), spec.id.clone());
        async move { runtime.wait(&id).await }
    });
    runtime.start(&spec.id).await.expect("start");
    let first = within("early wait", early_waiter).await.expect("join").expect("wait");
    let second = within("late wait", runtime.wait(&spec.id)).await.expect("wait");
    assert_eq!(first, second);
    let observed = runtime.inspect(&spec.id).await.expect("inspect").expect("exists");
    assert_eq!((observed.state, observed.pid), (ContainerState::Exited(first), None));
}

async fn wait_is_cancel_safe(bench: Arc<dyn RuntimeFixture>) {
    let runtime = bench.runtime();
    let spec = running_spec(&*bench, "drop");
    runtime.create(&spec).await.expect("create");
    runtime.start(&spec.id).await.expect("start");
    for _ in 0..3 {
        let result = tokio::time::timeout(Duration::from_millis(5), runtime.wait(&spec.id)).await;
        assert!(result.is_err(), "the container is still running");
    }
    runtime.signal(&spec.id, Signal::KILL).await.expect("kill");
    assert_eq!(within("exit", runtime.wait(&spec.id)).await.expect("wait").signal, Some(9));
}

async fn kill_is_reported_as_signal(bench: Arc<dyn RuntimeFixture>) {
    let runtime = bench.runtime();
    let spec = running_spec(&*bench, "kill");
    runtime.create(&spec).await.expect("create");
    runtime.start(&spec.id).await.expect("start");
    runtime.signal(&spec.id, Signal::KILL).await.expect("kill");
    let exit = within("exit", runtime.wait(&spec.id)).await.expect("wait");
    assert_eq!(
        (exit.code, exit.signal, exit.shell_exit_code(), exit.oom_killed()),
        (None, Some(9), Some(137), false)
    );
    // Signalling an exited container succeeds, just as the kernel accepts signals for an exited process until it is
    // reaped.
    runtime.signal(&spec.id, Signal::TERM).await.expect("signal after exit");
}

/// A grace period so long that the case times out if `stop` waits for it.
const ENDLESS_GRACE: Duration = Duration::from_secs(3600);

async fn stop_allows_graceful_exit(bench: Arc<dyn RuntimeFixture>) {
    let runtime = bench.runtime();
    let spec = running_spec(&*bench, "stop");
    runtime.create(&spec).await.expect("create");
    runtime.start(&spec.id).await.expect("start");
    if runtime.capabilities().real_processes {
        // The script prints its first line after it has installed the TERM trap.
        let mut lines =
            runtime.logs(&spec.id, crate::LogQuery { follow: true, ..Default::default() });
        within("first line", lines.next()).await.expect("line").expect("logs");
    }
    let stopping = runtime.stop(&spec.id, Signal::TERM, ENDLESS_GRACE);
    let exit = within("stop", stopping).await.expect("stop");
    if runtime.capabilities().real_processes {
        assert_eq!(exit.code, Some(0));
    }
    assert_eq!(runtime.stop(&spec.id, Signal::TERM, WAIT_TIMEOUT).await.expect("stop again"), exit);
}

async fn stop_kills_after_grace_period(bench: Arc<dyn RuntimeFixture>) {
    let runtime = bench.runtime();
    let spec = ignore_stop_spec(&*bench, "stubborn");
    runtime.create(&spec).await.expect("create");
    runtime.start(&spec.id).await.expect("start");
    if runtime.capabilities().real_processes {
        let mut lines =
            runtime.logs(&spec.id, crate::LogQuery { follow: true, ..Default::default() });
        within("first line", lines.next()).await.expect("line").expect("logs");
    }
    let grace = Duration::from_millis(200);
    let start_time = Instant::now();
    let exit = within("stop", runtime.stop(&spec.id, Signal::TERM, grace)).await.expect("stop");
    assert!(start_time.elapsed() >= grace);
    assert_eq!(exit.signal, Some(9));
}

async fn stop_kills_unstarted_container_immediately(bench: Arc<dyn RuntimeFixture>) {
    let runtime = bench.runtime();
    let spec = running_spec(&*bench, "created");
    runtime.create(&spec).await.expect("create");
    let stopping = runtime.stop(&spec.id, Signal::TERM, ENDLESS_GRACE);
    let exit = within("stop", stopping).await.expect("stop");
    assert_eq!(exit.signal, Some(9));
    let error = runtime.start(&spec.id).await.expect_err("start of an exited container");
    assert!(matches!(error, RuntimeError::WrongState { .. }), "{error}");
}

async fn create_is_idempotent(bench: Arc<dyn RuntimeFixture>) {
    let runtime = bench.runtime();
    let spec = running_spec(&*bench, "twice");
    let first = runtime.create(&spec).await.expect("create");
    assert_eq!(runtime.create(&spec).await.expect("create again"), first);
    let results = futures::future::join_all((0..5).map(|_| runtime.create(&spec))).await;
    assert!(results.into_iter().all(|created| created.is_ok_and(|created| created == first)));
    let other = ContainerSpec { hostname: Some("other".to_owned()), ..spec.clone() };
    let error = runtime.create(&other).await.expect_err("a different spec with the same id");
    assert!(matches!(error, RuntimeError::Conflict { .. }) && error.is_permanent(), "{error}");
    runtime.remove(&spec.id, true).await.expect("remove");
    runtime.create(&other).await.expect("the id is free again");
}

async fn start_is_idempotent(bench: Arc<dyn RuntimeFixture>) {
    let runtime = bench.runtime();
    let spec = running_spec(&*bench, "starts");
    let created = runtime.create(&spec).await.expect("create");
    let first = runtime.start(&spec.id).await.expect("start");
    assert_eq!(first.pid, created.pid);
    assert_eq!(runtime.start(&spec.id).await.expect("start again"), first);
    let observed = runtime.inspect(&spec.id).await.expect("inspect").expect("exists");
    assert_eq!(
        (observed.state, observed.pid, observed.started_unix_ms),
        (ContainerState::Running, Some(first.pid), Some(first.at_unix_ms))
    );
}

async fn remove_is_idempotent(bench: Arc<dyn RuntimeFixture>) {
    let runtime = bench.runtime();
    let spec = exiting_spec(&*bench, "gone", 0);
    runtime.create(&spec).await.expect("create");
    runtime.start(&spec.id).await.expect("start");
    within("exit", runtime.wait(&spec.id)).await.expect("wait");
    for _ in 0..2 {
        runtime.remove(&spec.id, false).await.expect("remove");
    }
    assert_eq!(runtime.inspect(&spec.id).await.expect("inspect"), None);
    runtime.create(&spec).await.expect("the id is free again");
}

async fn removing_running_container_requires_force(bench: Arc<dyn RuntimeFixture>) {
    let runtime = bench.runtime();
    let spec = running_spec(&*bench, "live");
    runtime.create(&spec).await.expect("create");
    runtime.start(&spec.id).await.expect("start");
    let error = runtime.remove(&spec.id, false).await.expect_err("the container is running");
    assert!(matches!(error, RuntimeError::WrongState { .. }), "{error}");
    let waiter = tokio::spawn({
        let (runtime, id) = (runtime.clone(), spec.id.clone());
        async move { runtime.wait(&id).await }
    });
    tokio::task::yield_now().await;
    within("remove", runtime.remove(&spec.id, true)).await.expect("remove by force");
    match within("waiter", waiter).await.expect("join") {
        Ok(exit) => assert_eq!(exit.signal, Some(9)),
        Err(error) => assert!(matches!(error, RuntimeError::NotFound { .. }), "{error}"),
    }
}

async fn unknown_ids_are_not_found(bench: Arc<dyn RuntimeFixture>) {
    let runtime = bench.runtime();
    let id = container_id("nobody");
    let assert_not_found =
        |error: RuntimeError| assert!(matches!(error, RuntimeError::NotFound { .. }), "{error}");
    assert_not_found(runtime.start(&id).await.expect_err("start"));
    assert_not_found(runtime.signal(&id, Signal::TERM).await.expect_err("signal"));
    assert_not_found(runtime.wait(&id).await.expect_err("wait"));
    assert_not_found(runtime.stop(&id, Signal::TERM, Duration::ZERO).await.expect_err("stop"));
    assert_not_found(runtime.stats(Some(&id)).await.expect_err("stats"));
    assert_not_found(runtime.exec(&id, crate::ExecSpec::new(["true"])).await.err().expect("exec"));
    assert_eq!(runtime.inspect(&id).await.expect("inspect"), None);
    runtime.remove(&id, true).await.expect("remove");
}

async fn list_filters_by_labels(bench: Arc<dyn RuntimeFixture>) {
    let runtime = bench.runtime();
    let label = |key: &str, value: &str| BTreeMap::from([(key.to_owned(), value.to_owned())]);
    for (name, service) in [("a1", "a"), ("a2", "a"), ("b1", "b")] {
        let spec =
            ContainerSpec { labels: label("service", service), ..running_spec(&*bench, name) };
        runtime.create(&spec).await.expect("create");
    }
    let list_ids = async |labels: &BTreeMap<String, String>| {
        let found = runtime.list(labels).await.expect("list");
        found.into_iter().map(|container| container.id.to_string()).collect::<Vec<_>>()
    };
    assert_eq!(list_ids(&BTreeMap::new()).await, ["a1", "a2", "b1"]);
    assert_eq!(list_ids(&label("service", "a")).await, ["a1", "a2"]);
    assert!(list_ids(&label("other", "a")).await.is_empty());
}

async fn lifecycle_emits_events(bench: Arc<dyn RuntimeFixture>) {
    let runtime = bench.runtime();
    let events = runtime.events();
    let spec = exiting_spec(&*bench, "eventful", 5);
    runtime.create(&spec).await.expect("create");
    runtime.start(&spec.id).await.expect("start");
    within("exit", runtime.wait(&spec.id)).await.expect("wait");
    runtime.remove(&spec.id, false).await.expect("remove");
    let received: Vec<RuntimeEvent> = within("events", events.take(4).collect()).await;
    let code = received.iter().find_map(|event| match event {
        RuntimeEvent::Exited(_, exit) => exit.code,
        _ => None,
    });
    assert_eq!(code, Some(5));
    assert_eq!(
        (&received[0], &received[3]),
        (&RuntimeEvent::Created(spec.id.clone()), &RuntimeEvent::Removed(spec.id.clone()))
    );
    assert!(received.contains(&RuntimeEvent::Started(spec.id)));
}

async fn invalid_spec_error_names_the_field(bench: Arc<dyn RuntimeFixture>) {
    let runtime = bench.runtime();
    let valid_spec = running_spec(&*bench, "bad");
    let modified = |change: fn(&mut ContainerSpec)| {
        let mut spec = valid_spec.clone();
        change(&mut spec);
        spec
    };
    let invalid_specs = [
        ("image.layers", modified(|spec| spec.image.layers.clear())),
        ("args", modified(|spec| spec.args = Some(Vec::new()))),
        ("env[0]", modified(|spec| spec.env = vec![("A=B".into(), String::new())])),
        ("env", modified(|spec| spec.env = vec![("BIG".into(), "x".repeat(5 << 20))])),
        (
            "env",
            modified(|spec| {
                spec.env = (0..50).map(|n| (format!("V{n}"), "x".repeat(100 << 10))).collect()
            }),
        ),
        ("limits.memory_bytes", modified(|spec| spec.limits.memory_bytes = Some(1 << 20))),
        ("limits.pids", modified(|spec| spec.limits.pids = Some(0))),
        ("hostname", modified(|spec| spec.hostname = Some("a b".into()))),
        ("workdir", modified(|spec| spec.workdir = Some("../x".into()))),
        (
            "mounts[0].target",
            modified(|spec| {
                spec.mounts = vec![Mount::Tmpfs {
                    target: "/a/../b".into(),
                    size: None,
                    mode: None,
                    options: Vec::new(),
                }]
            }),
        ),
        ("log", modified(|spec| spec.log.max_files = 0)),
    ];
    for (field, spec) in invalid_specs {
        match runtime.create(&spec).await.expect_err(field) {
            RuntimeError::Invalid { source, .. } => assert_eq!(source.field, field),
            other => panic!("{field}: {other}"),
        }
    }
    assert_eq!(runtime.inspect(&valid_spec.id).await.expect("inspect"), None);
}

async fn twenty_containers_run_concurrently(bench: Arc<dyn RuntimeFixture>) {
    let runtime = bench.runtime();
    let specs: Vec<_> =
        (0..20).map(|number| exiting_spec(&*bench, &format!("p{number}"), number)).collect();
    let runs = futures::future::join_all(specs.iter().map(async |spec| {
        runtime.create(spec).await.expect("create");
        runtime.start(&spec.id).await.expect("start");
        let exit = runtime.wait(&spec.id).await.expect("wait");
        runtime.remove(&spec.id, false).await.expect("remove");
        exit.code
    }));
    let codes = within("twenty containers", runs).await;
    assert_eq!(codes, (0..20).map(Some).collect::<Vec<_>>());
}

async fn stats_cover_only_live_containers(bench: Arc<dyn RuntimeFixture>) {
    let runtime = bench.runtime();
    let live = running_spec(&*bench, "busy");
    let exited = exiting_spec(&*bench, "over", 0);
    for spec in [&live, &exited] {
        runtime.create(spec).await.expect("create");
        runtime.start(&spec.id).await.expect("start");
    }
    within("exit", runtime.wait(&exited.id)).await.expect("wait");
    let all = runtime.stats(None).await.expect("stats");
    assert_eq!(all.iter().map(|stats| &stats.id).collect::<Vec<_>>(), [&live.id]);
    let live_stats = runtime.stats(Some(&live.id)).await.expect("stats");
    assert!(live_stats[0].pids >= 1);
    if runtime.capabilities().real_processes {
        assert!(live_stats[0].cpu_usage_nanos > 0 && live_stats[0].memory_bytes > 0);
    }
    if super::uses_host_kernel(&runtime.capabilities()) {
        // The orphaned processes are reparented to `sleep`, which never reaps its children.
        let no_reaper =
            shell_spec(&*bench, "careless", "(sleep 0.3 &); (sleep 0.3 &); exec sleep 60");
        runtime.create(&no_reaper).await.expect("create");
        runtime.start(&no_reaper.id).await.expect("start");
        let wait_for_zombies = async {
            while runtime.stats(Some(&no_reaper.id)).await.expect("stats")[0].zombies != 2 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        within("two zombies", wait_for_zombies).await;
    }
}
