//! Deploys whose services wait for others.

use cluster_pb::control::v1::dependency::Condition;
use cluster_pb::control::v1::{
    CreateServiceRequest, Dependency, GetServiceRequest, GetServiceResponse,
    ListQueuedChangesRequest, ListQueuedChangesResponse, QueuedChange, RemoveServiceRequest,
    UpdateServiceRequest, WatchServiceResponse, WithdrawQueuedChangesRequest,
};
use cluster_pb::types::v1 as pb;
use cluster_wire::Failure;

use super::{WEB, run, service, specs, stored, with};
use crate::testing;
use crate::testing::fake::{FakeManager, Script};

const CHAIN: &str = "\
services:
  db: {image: db:1}
  app: {image: app:1, depends_on: {db: {condition: service_healthy}}}
";

fn on(service: &str, condition: Condition, optional: bool) -> Dependency {
    Dependency { service: service.into(), condition: condition.into(), optional, since: 5 }
}

fn created(manager: &FakeManager) -> Vec<(String, Vec<Dependency>)> {
    let sent = manager.sent::<CreateServiceRequest>().into_iter();
    sent.map(|request| (request.spec.unwrap().name, request.after)).collect()
}

fn queued_app(failure: &str) -> QueuedChange {
    QueuedChange {
        service: "shop_app".into(),
        version: 5,
        creates: true,
        stack: "shop".into(),
        waits_for: vec![on("shop_db", Condition::Healthy, false)],
        failure: failure.into(),
        ..Default::default()
    }
}

/// A manager at which every service that is watched has one task in this state.
fn watching(state: &str) -> Script {
    let service =
        pb::Service { desired: 1, revision: 1, version: 5, ..stored(specs(WEB).remove(0)) };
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
    Script { watch: vec![watch], ..Script::default() }
}

#[test]
fn a_detached_deploy_sends_everything_and_waits_for_nothing() {
    let text = format!(
        "{CHAIN}  proxy: {{image: a, volumes: ['up:/up'], depends_on: {{app: {{condition: service_started, \
         required: false}}}}}}\n  backup: {{image: a, volumes: ['up:/up']}}\n  mail: {{image: a}}\nvolumes: {{up: }}\n"
    );
    let (ran, manager) = run(Script::default(), &text, &["deploy", "--detach"]);
    assert_eq!(ran.code, 0, "{}", ran.err);
    assert_eq!(
        created(&manager),
        [
            ("shop_db".to_owned(), vec![]),
            ("shop_app".to_owned(), vec![on("shop_db", Condition::Healthy, false)]),
            ("shop_proxy".to_owned(), vec![on("shop_app", Condition::Started, true)]),
            // The volume belongs to the first service that mounts it.
            ("shop_backup".to_owned(), vec![on("shop_proxy", Condition::Written, true)]),
            ("shop_mail".to_owned(), vec![]),
        ]
    );
    assert!(ran.err.contains("shop_app is queued until shop_db is healthy"), "{}", ran.err);
}

#[test]
fn a_port_is_taken_over_only_after_its_queued_owner_gave_it_up() {
    let text = format!("{CHAIN}  web: {{image: a, ports: ['80:80']}}\n");
    let mut app = service("shop_app", "shop", 80);
    app.spec.as_mut().unwrap().ports = app.ports.clone();
    let (ran, manager) = run(with(app), &text, &["deploy", "--detach"]);
    assert_eq!(manager.sent::<UpdateServiceRequest>()[0].after.len(), 1, "{}", ran.err);
    let after = Dependency { since: 6, ..on("shop_app", Condition::Written, true) };
    assert_eq!(created(&manager)[1], ("shop_web".to_owned(), vec![after]));
}

#[test]
fn a_dependency_that_is_only_slow_leaves_the_change_queued() {
    let (ran, manager) = run(watching("pending"), CHAIN, &["deploy", "--wait-timeout", "100ms"]);
    assert!(ran.code == 4 && ran.err.contains("shop_app stays queued"), "{}", ran.err);
    assert!(manager.sent::<WithdrawQueuedChangesRequest>().is_empty());
}

#[test]
fn the_managers_reason_for_giving_up_is_the_deploy_s() {
    let mut lists = 0;
    let script = watching("running").answer(move |_: &ListQueuedChangesRequest| {
        lists += 1;
        let changes = (lists > 1).then(|| queued_app("port 80 is taken")).into_iter().collect();
        Ok(ListQueuedChangesResponse { changes, index: 1 })
    });
    let (ran, _manager) = run(script, CHAIN, &["deploy", "--settle", "0s"]);
    assert!(ran.code == 1 && ran.err.contains("services.app: port 80 is taken"), "{}", ran.err);
    assert!(ran.err.contains("service shop_app is not created"), "{}", ran.err);
}

#[test]
fn detached_deploy_with_wait_queued_reports_a_failed_change() {
    let mut lists = 0;
    let script = watching("running").answer(move |_: &ListQueuedChangesRequest| {
        lists += 1;
        let changes = (lists > 1).then(|| queued_app("shop_db failed")).into_iter().collect();
        Ok(ListQueuedChangesResponse { changes, index: 1 })
    });
    let (ran, _manager) = run(script, CHAIN, &["deploy", "--detach", "--wait-queued"]);
    assert!(ran.code == 1 && ran.err.contains("services.app: shop_db failed"), "{}", ran.err);
}

#[test]
fn a_waiting_deploy_ends_when_its_change_is_withdrawn() {
    let script = watching("pending")
        .refuse::<GetServiceRequest, GetServiceResponse>(Failure::not_found("service", "s1"));
    let (ran, _manager) = run(script, CHAIN, &["deploy"]);
    assert!(ran.code == 1 && ran.err.contains("shop_app was withdrawn"), "{}", ran.err);
    assert!(!ran.err.contains("stays queued"), "{}", ran.err);
}

#[test]
fn comparisons_warn_of_what_is_queued() {
    for words in [&["diff"][..], &["deploy", "--dry-run"]] {
        let (ran, _manager) =
            run(Script { queue: vec![queued_app("")], ..Script::default() }, CHAIN, words);
        assert!(ran.err.contains("is healthy; a deploy withdraws that change"), "{}", ran.err);
    }
}

#[test]
fn the_queue_of_a_stack_is_shown_and_ends_with_it() {
    let other = QueuedChange { service: "blog_app".into(), stack: "blog".into(), ..queued_app("") };
    let script = |failure| Script {
        queue: vec![other.clone(), queued_app(failure)],
        ..with(service("shop_db", "shop", 80))
    };
    for (failure, says) in [
        ("", "service shop_app is queued until shop_db is healthy"),
        ("shop_db failed", "the change of service shop_app was given up: shop_db failed"),
    ] {
        for verb in ["ps", "services", "inspect"] {
            let (ran, _manager) = testing::run(script(failure), &["stack", verb, "shop"]);
            assert!(ran.err.contains(says) && !ran.err.contains("blog"), "{verb}: {}", ran.err);
        }
    }
    let ends = [
        (testing::run(script(""), &["stack", "cancel", "shop"]), false),
        (testing::run(script(""), &["stack", "rm", "shop"]), true),
        (run(script(""), "services: {db: {image: a}}", &["deploy", "--detach"]), false),
    ];
    for ((ran, manager), removes) in ends {
        assert_eq!(ran.code, 0, "{}", ran.err);
        assert_eq!(manager.script.lock().unwrap().queue, std::slice::from_ref(&other));
        assert_eq!(!manager.sent::<RemoveServiceRequest>().is_empty(), removes);
    }
    let (ran, _manager) = testing::run(script(""), &["stack", "cancel", "shoop"]);
    assert!(ran.code == 1 && ran.err.contains("no stack `shoop`"), "{}", ran.err);
}
