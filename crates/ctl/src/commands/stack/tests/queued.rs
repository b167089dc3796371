//! Tests of deploys whose services are queued until their dependencies are ready.

use std::time::Duration;

use cluster_pb::control::v1::dependency::Condition;
use cluster_pb::control::v1::{
    CreateServiceRequest, Dependency, GetServiceRequest, GetServiceResponse,
    ListQueuedChangesRequest, ListQueuedChangesResponse, QueuedChange, RemoveServiceRequest,
    UpdateServiceRequest, WatchServiceResponse, WithdrawQueuedChangesRequest,
};
use cluster_pb::types::v1 as pb;
use cluster_wire::ApiError;

use super::{WEB, deployed_specs, run, service, stored_service, with_service};
use crate::testing;
use crate::testing::fake::{FakeManager, ManagerScript};

const APP_DEPENDS_ON_DB: &str = "\
services:
  db: {image: db:1}
  app: {image: app:1, depends_on: {db: {condition: service_healthy}}}
";

fn dependency(service: &str, condition: Condition, optional: bool) -> Dependency {
    Dependency { service: service.into(), condition: condition.into(), optional, since: 5 }
}

fn created_services(manager: &FakeManager) -> Vec<(String, Vec<Dependency>)> {
    let sent = manager.received::<CreateServiceRequest>().into_iter();
    sent.map(|request| (request.spec.unwrap().name, request.after)).collect()
}

fn queued_app(failure: &str) -> QueuedChange {
    QueuedChange {
        service: "shop_app".into(),
        version: 5,
        creates: true,
        stack: "shop".into(),
        waits_for: vec![dependency("shop_db", Condition::Healthy, false)],
        failure: failure.into(),
        ..Default::default()
    }
}

/// Returns a script in which every watched service has one task in this state.
fn with_task_state(state: &str) -> ManagerScript {
    let service = pb::Service {
        desired: 1,
        revision: 1,
        version: 5,
        ..stored_service(deployed_specs(WEB).remove(0))
    };
    let task = pb::Task {
        id: "t1".into(),
        slot: 1,
        revision: 1,
        desired_state: "running".into(),
        observed_state: state.into(),
        ready: true,
        ..Default::default()
    };
    let watch = WatchServiceResponse { service: Some(service), tasks: vec![task], index: 7 };
    ManagerScript { watch: vec![watch], ..ManagerScript::default() }
}

#[test]
fn detached_deploy_sends_all_services_without_waiting() {
    let text = format!(
        "{APP_DEPENDS_ON_DB}  proxy: {{image: a, volumes: ['up:/up'], depends_on: {{app: {{condition: service_started, \
         required: false}}}}}}\n  backup: {{image: a, volumes: ['up:/up']}}\n  mail: {{image: a}}\nvolumes: {{up: }}\n"
    );
    let (output, manager) = run(ManagerScript::default(), &text, &["deploy", "--detach"]);
    assert_eq!(output.code, 0, "{}", output.err);
    assert_eq!(
        created_services(&manager),
        [
            ("shop_db".to_owned(), vec![]),
            ("shop_app".to_owned(), vec![dependency("shop_db", Condition::Healthy, false)]),
            ("shop_proxy".to_owned(), vec![dependency("shop_app", Condition::Started, true)]),
            // The volume belongs to the first service that mounts it.
            ("shop_backup".to_owned(), vec![dependency("shop_proxy", Condition::Written, true)]),
            ("shop_mail".to_owned(), vec![]),
        ]
    );
    assert!(output.err.contains("shop_app is queued until shop_db is healthy"), "{}", output.err);
}

#[test]
fn port_takeover_waits_for_queued_owner() {
    let text = format!("{APP_DEPENDS_ON_DB}  web: {{image: a, ports: ['80:80']}}\n");
    let mut app = service("shop_app", "shop", 80);
    app.spec.as_mut().unwrap().ports = app.ports.clone();
    let (output, manager) = run(with_service(app), &text, &["deploy", "--detach"]);
    assert_eq!(manager.received::<UpdateServiceRequest>()[0].after.len(), 1, "{}", output.err);
    let after = Dependency { since: 6, ..dependency("shop_app", Condition::Written, true) };
    assert_eq!(created_services(&manager)[1], ("shop_web".to_owned(), vec![after]));
}

#[test]
fn dependency_timeout_leaves_change_queued() {
    let (output, manager) =
        run(with_task_state("pending"), APP_DEPENDS_ON_DB, &["deploy", "--wait-timeout", "100ms"]);
    assert!(output.code == 4 && output.err.contains("shop_app stays queued"), "{}", output.err);
    assert!(manager.received::<WithdrawQueuedChangesRequest>().is_empty());
}

/// Deploys an app that waits for a job, which succeeds after `duration`. Returns whether the command stopped waiting.
fn job_times_out(duration: Duration, flags: &[&str]) -> bool {
    let text = "services:
  migrate: {image: a, restart: 'no'}
  app: {image: a, depends_on: {migrate: {condition: service_completed_successfully}}}
";
    let mut script = with_task_state("running");
    let job = script.watch[0].service.as_mut().unwrap();
    (job.spec, job.run) = (Some(deployed_specs(text).remove(0)), Some(pb::JobRun::default()));
    let mut ended = script.watch[0].clone();
    let job = ended.service.as_mut().unwrap();
    (job.completed, job.run) =
        (1, Some(pb::JobRun { outcome: "succeeded".into(), ..Default::default() }));
    ended.tasks[0].observed_state = "complete".into();
    script.delayed_watch = Some((duration, ended));
    let (output, _manager) = run(script, text, &[&["deploy"], flags].concat());
    let has_timed_out = output.code == 4 && output.err.contains("the job has not finished within");
    assert!(
        has_timed_out || output.err.contains("service shop_migrate completed"),
        "{}",
        output.err
    );
    has_timed_out
}

#[test]
fn wait_timeout_limits_a_job_except_with_compat_0_3() {
    assert!(job_times_out(Duration::from_secs(3600), &["--wait-timeout=500ms"]));
    assert!(!job_times_out(Duration::from_secs(1), &["--wait-timeout=500ms", "--compat=0.3"]));
}

#[test]
fn job_timeout_overrides_wait_timeout() {
    assert!(job_times_out(Duration::from_secs(3600), &["--job-timeout=100ms", "--compat=0.3"]));
    for flag in ["--job-timeout=off", "--job-timeout=1h"] {
        assert!(!job_times_out(Duration::from_secs(1), &["--wait-timeout=500ms", flag]));
    }
}

#[test]
fn deploy_reports_why_a_queued_change_failed() {
    let mut list_calls = 0;
    let script = with_task_state("running").with_handler(move |_: &ListQueuedChangesRequest| {
        list_calls += 1;
        let changes =
            (list_calls > 1).then(|| queued_app("port 80 is taken")).into_iter().collect();
        Ok(ListQueuedChangesResponse { changes, index: 1 })
    });
    let (output, _manager) = run(script, APP_DEPENDS_ON_DB, &["deploy", "--settle", "0s"]);
    assert!(
        output.code == 1 && output.err.contains("services.app: port 80 is taken"),
        "{}",
        output.err
    );
    assert!(output.err.contains("service shop_app is not created"), "{}", output.err);
}

#[test]
fn detached_deploy_with_wait_queued_reports_a_failed_change() {
    let mut list_calls = 0;
    let script = with_task_state("running").with_handler(move |_: &ListQueuedChangesRequest| {
        list_calls += 1;
        let changes = (list_calls > 1).then(|| queued_app("shop_db failed")).into_iter().collect();
        Ok(ListQueuedChangesResponse { changes, index: 1 })
    });
    let (output, _manager) =
        run(script, APP_DEPENDS_ON_DB, &["deploy", "--detach", "--wait-queued"]);
    assert!(
        output.code == 1 && output.err.contains("services.app: shop_db failed"),
        "{}",
        output.err
    );
}

#[test]
fn deploy_fails_when_its_change_is_withdrawn() {
    let script = with_task_state("pending").with_failure::<GetServiceRequest, GetServiceResponse>(
        ApiError::not_found("service", "s1"),
    );
    let (output, _manager) = run(script, APP_DEPENDS_ON_DB, &["deploy"]);
    assert!(output.code == 1 && output.err.contains("shop_app was withdrawn"), "{}", output.err);
    assert!(!output.err.contains("stays queued"), "{}", output.err);
}

#[test]
fn diff_and_dry_run_warn_about_queued_changes() {
    for args in [&["diff"][..], &["deploy", "--dry-run"]] {
        let (output, _manager) = run(
            ManagerScript { queue: vec![queued_app("")], ..ManagerScript::default() },
            APP_DEPENDS_ON_DB,
            args,
        );
        assert!(
            output.err.contains("is healthy; a deploy withdraws that change"),
            "{}",
            output.err
        );
    }
}

#[test]
fn queue_is_shown_and_cleared_per_stack() {
    let other = QueuedChange { service: "blog_app".into(), stack: "blog".into(), ..queued_app("") };
    let script = |failure| ManagerScript {
        queue: vec![other.clone(), queued_app(failure)],
        ..with_service(service("shop_db", "shop", 80))
    };
    for (failure, expected) in [
        ("", "service shop_app is queued until shop_db is healthy"),
        ("shop_db failed", "the change of service shop_app was given up: shop_db failed"),
    ] {
        for verb in ["ps", "services", "inspect"] {
            let (output, _manager) = testing::run(script(failure), &["stack", verb, "shop"]);
            assert!(
                output.err.contains(expected) && !output.err.contains("blog"),
                "{verb}: {}",
                output.err
            );
        }
    }
    let cases = [
        (testing::run(script(""), &["stack", "cancel", "shop"]), false),
        (testing::run(script(""), &["stack", "rm", "shop"]), true),
        (run(script(""), "services: {db: {image: a}}", &["deploy", "--detach"]), false),
    ];
    for ((output, manager), removes_services) in cases {
        assert_eq!(output.code, 0, "{}", output.err);
        assert_eq!(manager.script.lock().unwrap().queue, std::slice::from_ref(&other));
        assert_eq!(!manager.received::<RemoveServiceRequest>().is_empty(), removes_services);
    }
    let (output, _manager) = testing::run(script(""), &["stack", "cancel", "shoop"]);
    assert!(output.code == 1 && output.err.contains("no stack `shoop`"), "{}", output.err);
}
