//! Tests that run complete command lines against a scripted fake manager.

mod jobs;
mod routes;
mod subcommands;

use cluster_pb::control::v1 as control;
use cluster_pb::types::v1 as pb;
use cluster_wire::ApiError;
use serde_json::Value;

use crate::testing::fake::ManagerScript;
use crate::testing::run;

fn service(version: u64, desired: u32) -> pb::Service {
    let container = pb::ContainerSpec { image: "web:1".into(), ..Default::default() };
    let task = pb::TaskSpec { container: Some(container), ..Default::default() };
    pb::Service {
        id: "s1".into(),
        version,
        revision: 1,
        desired,
        running: 1,
        spec: Some(pb::ServiceSpec {
            name: "web".into(),
            replicas: desired,
            task: Some(task),
            ..Default::default()
        }),
        ports: vec![pb::PortSpec { published: 80, target: 8080, ..Default::default() }],
        ..Default::default()
    }
}

fn task(id: &str, slot: u32, desired: &str, observed: &str) -> pb::Task {
    pb::Task {
        id: id.into(),
        service_id: "s1".into(),
        service_name: "web".into(),
        slot,
        revision: 1,
        node_name: "worker-1".into(),
        desired_state: desired.into(),
        observed_state: observed.into(),
        ready: observed == "running",
        ..Default::default()
    }
}

fn watch_response(tasks: Vec<pb::Task>) -> control::WatchServiceResponse {
    control::WatchServiceResponse { service: Some(service(5, 2)), tasks, index: 1 }
}

const CREATE: [&str; 8] =
    ["service", "create", "--settle=100ms", "--name", "web", "--replicas", "2", "web:1"];

#[test]
fn create_prints_id_and_progress() {
    let running = |slot| task(&format!("t{slot}"), slot, "running", "running");
    let watch = vec![
        watch_response(vec![running(1), task("t2", 2, "running", "preparing")]),
        watch_response(vec![running(1), running(2)]),
    ];
    let (output, manager) = run(ManagerScript { watch, ..Default::default() }, &CREATE);
    assert_eq!((output.code, output.out.as_str()), (0, "s1\n"));
    assert_eq!(
        output.err.lines().collect::<Vec<_>>(),
        [
            "web: 1/2: running   on worker-1",
            "web: 2/2: preparing on worker-1",
            "web: overall progress: 1 out of 2 tasks",
            "web: 2/2: running   on worker-1",
            "web: overall progress: 2 out of 2 tasks",
            "service web converged",
        ]
    );
    let created = manager.script.lock().unwrap().created[0].spec.clone().unwrap();
    assert_eq!((created.name.as_str(), created.replicas), ("web", 2));
}

#[test]
fn create_fails_with_reason_when_tasks_keep_failing() {
    let failed = |id: &str| pb::Task {
        error: "no such program".into(),
        ..task(id, 1, "shutdown", "rejected")
    };
    let watch = vec![watch_response(vec![failed("a"), failed("b"), failed("c")])];
    let (output, _manager) = run(ManagerScript { watch, ..Default::default() }, &CREATE);
    assert_eq!((output.code, output.out.as_str()), (1, "s1\n"));
    assert!(
        output.err.contains("failed 3 times, last: no such program (on worker-1)"),
        "{}",
        output.err
    );
    assert!(output.err.contains("service ps web"), "{}", output.err);
}

#[test]
fn failure_reason_is_printed_once_after_task_logs() {
    use control::logs_response::Item;
    let failed = |id: &str| pb::Task {
        exit_code: Some(7),
        started_at_ms: 1,
        ..task(id, 1, "shutdown", "failed")
    };
    let watch = vec![
        watch_response(vec![failed("a")]),
        watch_response(vec![failed("a"), failed("b"), failed("c")]),
    ];
    let tasks = control::ListTasksResponse { tasks: vec![failed("c")], ..Default::default() };
    let line = control::LogLine {
        service_name: "web".into(),
        slot: 1,
        text: "no database\n".into(),
        ..Default::default()
    };
    let logs = vec![control::LogsResponse { item: Some(Item::Line(line)) }];
    let (output, _manager) =
        run(ManagerScript { watch, tasks, logs, ..Default::default() }, &CREATE);
    assert_eq!(
        (output.code, output.err.matches("exited with code 7").count()),
        (1, 1),
        "{}",
        output.err
    );
    let position =
        |text: &str| output.err.find(text).unwrap_or_else(|| panic!("{text}: {}", output.err));
    assert!(position("  web.1 | no database\n") < position("error: service web does not converge"));
}

#[test]
fn lost_connection_and_recovery_are_reported_once() {
    let running = |slot| task(&format!("t{slot}"), slot, "running", "running");
    let watch = vec![watch_response(vec![running(1), running(2)])];
    let (output, _manager) =
        run(ManagerScript { watch, aborted_watches: 3, ..Default::default() }, &CREATE);
    assert_eq!(output.code, 0, "{}", output.err);
    assert_eq!(output.err.matches("asking another manager\na manager answers again").count(), 1);
    assert_eq!(output.err.matches("lost the connection").count(), 1, "{}", output.err);
}

#[test]
fn task_that_exits_successfully_suggests_a_job() {
    let completed = |id: &str| task(id, 1, "shutdown", "complete");
    let watch = vec![watch_response(vec![completed("a"), completed("b"), completed("c")])];
    let (output, _manager) = run(ManagerScript { watch, ..Default::default() }, &CREATE);
    assert_eq!(output.code, 1);
    for suggestion in ["`clusterctl run`", "--mode replicated-job`"] {
        assert!(output.err.contains(suggestion), "{}", output.err);
    }
}

#[test]
fn create_exits_with_code_4_without_progress() {
    let pending = pb::Task { message: "no room".into(), ..task("a", 1, "running", "pending") };
    let watch = vec![watch_response(vec![pending])];
    let line = [&CREATE[..7], &["--wait-timeout", "200ms", "web:1"]].concat();
    let (output, _manager) = run(ManagerScript { watch, ..Default::default() }, &line);
    assert_eq!(output.code, 4, "{}", output.err);
    assert!(output.err.contains("slot 1: pending, on worker-1, no room"), "{}", output.err);
}

#[test]
fn wait_fails_when_service_is_removed() {
    let script = ManagerScript {
        watch: vec![watch_response(Vec::new())],
        watch_ends: true,
        ..Default::default()
    };
    let (output, _manager) = run(script, &CREATE);
    assert_eq!(output.code, 1, "{}", output.err);
    assert!(output.err.contains("removed meanwhile"), "{}", output.err);
}

#[test]
fn wait_ignores_stale_service_version() {
    let old = control::WatchServiceResponse { service: Some(service(4, 0)), ..Default::default() };
    let script = ManagerScript {
        service: control::GetServiceResponse { service: Some(service(4, 0)), index: 1 },
        watch: vec![old],
        ..Default::default()
    };
    // The stale response reports 0 of 0 tasks. If the command accepted it, the command would succeed.
    let (output, manager) = run(script, &["service", "scale", "--wait-timeout", "200ms", "web=2"]);
    assert_eq!(output.code, 4, "{}", output.err);
    assert_eq!(manager.received::<control::UpdateServiceRequest>()[0].version, 4);
}

#[test]
fn quiet_and_detached_create_print_only_the_id() {
    let (output, _manager) = run(ManagerScript::default(), &["service", "create", "-d", "web:1"]);
    assert_eq!((output.code, output.out.as_str(), output.err.as_str()), (0, "s1\n", ""));
    let watch =
        vec![control::WatchServiceResponse { service: Some(service(5, 0)), ..Default::default() }];
    let script = ManagerScript { watch, ..Default::default() };
    let (output, _manager) = run(script, &["service", "create", "-q", "web:1"]);
    assert_eq!((output.code, output.out.as_str(), output.err.as_str()), (0, "s1\n", ""));
}

#[test]
fn service_ls_follows_pagination() {
    let response = control::GetServiceResponse { service: Some(service(4, 2)), index: 1 };
    let script = || ManagerScript { service: response.clone(), ..Default::default() };
    let (output, _manager) = run(script(), &["service", "ls"]);
    assert_eq!(
        output.out,
        "ID   NAME   MODE         REPLICAS   IMAGE   PORTS\n\
         s1   web    replicated   1/2        web:1   *:80->8080/tcp\n\
         s1   web    replicated   1/2        web:1   *:80->8080/tcp\n"
    );
    let (output, _manager) = run(script(), &["service", "ls", "--quiet"]);
    assert_eq!(output.out, "s1\ns1\n");
    let (output, _manager) = run(script(), &["service", "inspect", "web", "--output", "json"]);
    let json: Value = serde_json::from_str(&output.out).unwrap();
    assert_eq!(json["spec"]["container"]["image"], "web:1");
    assert_eq!(json["ports"][0]["published"], 80);
}

#[test]
fn task_json_has_the_fields_that_scripts_need() {
    let mut failed = task("t1", 1, "shutdown", "failed");
    failed.exit_code = Some(7);
    failed.error = "exited".into();
    failed.reason = "restart".into();
    let tasks = control::ListTasksResponse { tasks: vec![failed], ..Default::default() };
    let script = ManagerScript { tasks, ..Default::default() };
    let (output, _manager) = run(script, &["service", "ps", "web", "-o", "json"]);
    let json: Value = serde_json::from_str(&output.out).unwrap();
    let expected = serde_json::json!({
        "id": "t1", "service": "web", "slot": 1, "node": "worker-1", "desired_state": "shutdown",
        "observed_state": "failed", "error": "exited", "reason": "restart", "exit_code": 7,
        "message": "", "oom": false, "name": "web.1", "started_at_ms": null,
    });
    for (key, value) in expected.as_object().unwrap() {
        assert_eq!(&json[0][key], value, "{key}");
    }
}

#[test]
fn rm_reports_the_result_for_each_service() {
    let script =
        ManagerScript::default().with_handler(|request: &control::RemoveServiceRequest| {
            let id = request.service.clone();
            match id.as_str() {
                "nope" => Err(ApiError::not_found("service", &id)),
                _ => Ok(control::RemoveServiceResponse {
                    id: format!("id-of-{id}"),
                    warnings: Vec::new(),
                }),
            }
        });
    let (output, _manager) = run(script, &["service", "rm", "a", "nope", "b"]);
    assert_eq!((output.code, output.out.as_str()), (1, "id-of-a\nid-of-b\n"));
    assert!(output.err.contains("E0102") && output.err.contains("nope"), "{}", output.err);
}

#[test]
fn logs_prefix_lines_and_send_notices_to_stderr() {
    use control::logs_response::Item;
    let line = |stream: &str, text: &str| control::LogsResponse {
        item: Some(Item::Line(control::LogLine {
            task_id: "t1".into(),
            service_name: "web".into(),
            slot: 1,
            node_name: "worker-1".into(),
            stream: stream.into(),
            unix_nanos: 1,
            text: text.into(),
            ..Default::default()
        })),
    };
    let notice = control::LogsResponse { item: Some(Item::Notice("worker-2 is down".into())) };
    let logs = vec![line("stdout", "one\n"), notice, line("stderr", "two")];
    let (output, _manager) =
        run(ManagerScript { logs, ..Default::default() }, &["service", "logs", "web"]);
    assert_eq!(output.code, 0);
    assert_eq!(output.out, "web.1.t1@worker-1 | one\n");
    assert_eq!(output.err, "notice: worker-2 is down\nweb.1.t1@worker-1 | two\n");
}

#[test]
fn node_update_rejects_managers() {
    let node = pb::Node { name: "m1".into(), role: "manager".into(), ..Default::default() };
    let script = || ManagerScript { nodes: vec![node.clone()], ..Default::default() };
    let (output, manager) = run(script(), &["node", "update", "--label-add", "a=b", "m1"]);
    assert_eq!(output.code, 1);
    assert!(output.err.contains("m1 is a manager"), "{}", output.err);
    assert_eq!(manager.script.lock().unwrap().request_count, 1, "only read");
    // The managers, not the CLI, decide whether a manager may be removed.
    let (output, manager) = run(script(), &["node", "rm", "m1"]);
    assert_eq!(output.code, 0, "{}", output.err);
    assert_eq!(manager.script.lock().unwrap().request_count, 2, "read, then removed");
}

#[test]
fn node_rm_accepts_yes_but_no_dry_run_without_ssh() {
    let node = pb::Node { name: "m1".into(), role: "manager".into(), ..Default::default() };
    let script = ManagerScript { nodes: vec![node], ..Default::default() };
    let (output, manager) = run(script, &["node", "rm", "--yes", "m1"]);
    assert_eq!(output.code, 0, "{}", output.err);
    assert_eq!(manager.script.lock().unwrap().request_count, 2, "read, then removed");
    let dry_run = ["clusterctl", "node", "rm", "--dry-run", "m1"];
    let error = <crate::cli::Cli as clap::Parser>::try_parse_from(dry_run).err().unwrap();
    assert_eq!(error.kind(), clap::error::ErrorKind::ArgumentConflict);
}

#[test]
fn token_is_printed_with_the_join_command() {
    let (output, _manager) =
        run(ManagerScript::default(), &["cluster", "token", "--role", "worker"]);
    assert_eq!(
        output.out,
        "echo CLUSTER-1-worker-x-y | cluster-worker join --token - 10.0.0.1:7100\n"
    );
    let (output, _manager) =
        run(ManagerScript::default(), &["cluster", "token", "--role", "manager", "-q"]);
    assert_eq!(output.out, "CLUSTER-1-manager-x-y\n");
}

/// Ages are computed from the cluster's clock, because the local clock may differ from it and either may be wrong.
#[test]
fn ages_are_relative_to_cluster_time() {
    let tasks = vec![pb::Task { observed_at_ms: 60_000, ..task("t1", 1, "running", "running") }];
    let script = ManagerScript {
        tasks: control::ListTasksResponse { tasks, ..Default::default() },
        time_ms: Some(240_000),
        ..Default::default()
    };
    let (output, _manager) = run(script, &["service", "ps", "web"]);
    assert!(
        output.code == 0 && output.out.contains("running 3 minutes ago"),
        "{}{}",
        output.out,
        output.err
    );
}
