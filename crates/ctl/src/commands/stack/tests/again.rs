//! Deploys of what is there already, of what failed before, and beside each other.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cluster_compose::stack::LABEL;
use cluster_pb::control::v1::{
    CreateNetworkRequest, CreateServiceRequest, CreateServiceResponse, ListServicesRequest,
    ListServicesResponse, ListTasksResponse, SteerRolloutRequest, StoredFile, UpdateServiceRequest,
    UpdateServiceResponse, Volume, WatchServiceResponse, WithdrawQueuedChangesRequest,
};
use cluster_pb::types::v1 as pb;
use cluster_wire::{Code, Failure};

use super::{WEB, refuse_new, run, service, specs, stored, with};
use crate::testing::fake::Script;

#[test]
fn another_order_in_the_file_is_no_change() {
    let text = |is_turned: bool| {
        let list = |items: [&str; 2]| match is_turned {
            true => format!("[{}, {}]", items[1], items[0]),
            false => format!("[{}, {}]", items[0], items[1]),
        };
        format!(
            "services:
  web:
    image: web:1
    environment: {}
    ports: {}
    networks: {}
    cap_add: {}
    tmpfs: {}
    extra_hosts: {}
    volumes: {}
networks: {{front: , back: }}
volumes: {{a: , b: }}
",
            list(["Z=1", "A=2"]),
            list(["'80:80'", "'443:443'"]),
            list(["front", "back"]),
            list(["NET_ADMIN", "SYS_TIME"]),
            list(["/tmp", "/run"]),
            list(["'z:10.0.0.1'", "'a:10.0.0.2'"]),
            list(["'a:/a'", "'b:/b'"]),
        )
    };
    let spec = specs(&text(false)).remove(0);
    let script = || with(stored(spec.clone()));
    let (ran, _manager) = run(script(), &text(true), &["diff"]);
    assert!(!ran.out.contains("service"), "{}", ran.out);
    // The tag is looked up all the same.
    let (ran, manager) = run(script(), &text(true), &["deploy", "--detach"]);
    assert_eq!(manager.sent::<UpdateServiceRequest>()[0].spec.as_ref(), Some(&spec), "{}", ran.err);
    assert!(ran.err.contains("service shop_web is as it should be"), "{}", ran.err);
}

const DB: &str = "services:\n  db:\n    image: db:1\n    ports: ['80:80']\n";
const APP: &str = "  app:\n    image: app:1\n    depends_on: [db]\n";

#[test]
fn an_update_that_was_paused_is_tried_again_and_fails_again() {
    let db = specs(DB).remove(0);
    let paused = pb::Rollout {
        kind: "update".into(),
        state: "paused".into(),
        to: 2,
        message: "task t1 failed".into(),
        ..Default::default()
    };
    let db = pb::Service { rollout: Some(paused), desired: 1, ..stored(db) };
    let watch = WatchServiceResponse { service: Some(db.clone()), index: 7, ..Default::default() };
    for words in [&["deploy"][..], &["deploy", "--resolve-image=never"]] {
        let script = Script { watch: vec![watch.clone()], ..with(db.clone()) };
        let (ran, manager) = run(script, &format!("{DB}{APP}"), words);
        assert_eq!(ran.code, 1, "{}", ran.err);
        assert!(ran.err.contains("the update to revision 2 is paused: task t1"), "{}", ran.err);
        assert!(ran.err.contains("service shop_app is not created"), "{}", ran.err);
        assert_eq!(
            (
                manager.sent::<SteerRolloutRequest>()[0].steer.as_str(),
                manager.sent::<WithdrawQueuedChangesRequest>().len()
            ),
            ("resume", 1)
        );
    }
}

#[test]
fn what_nobody_waits_for_is_named() {
    let (ran, _manager) = run(Script::default(), WEB, &["deploy", "--detach"]);
    assert!(ran.err.contains("not waited for shop_web"), "{}", ran.err);
}

#[test]
fn why_an_image_does_not_come_is_told_once_and_with_a_way_on() {
    let why = "registry `r.io` cannot be reached for `web:1` (10.0.0.9:443 refuses)";
    let spec = specs(WEB).remove(0);
    let web = pb::Service { desired: 1, ..stored(spec) };
    let task = pb::Task {
        id: "t1".into(),
        slot: 1,
        revision: 2,
        desired_state: "running".into(),
        observed_state: "preparing".into(),
        message: why.into(),
        image: "web:1".into(),
        node_name: "worker-1".into(),
        ..Default::default()
    };
    let tasks = vec![task];
    let watch = WatchServiceResponse { service: Some(web.clone()), tasks: tasks.clone(), index: 7 };
    let script = Script {
        watch: vec![watch],
        tasks: ListTasksResponse { tasks, ..Default::default() },
        ..with(web)
    };
    let warning =
        format!("the content of image web:1 could not be looked up ({why}); it may differ");
    let script = script.answer(move |_: &UpdateServiceRequest| {
        Ok(UpdateServiceResponse { version: 4, warnings: vec![warning.clone()] })
    });
    let (ran, _manager) = run(script, WEB, &["deploy", "--wait-timeout", "100ms"]);
    assert_eq!((ran.code, ran.err.matches(why).count()), (4, 1), "{}", ran.err);
    assert!(ran.err.contains("hint: `clusterctl image load web:1`"), "{}", ran.err);
}

#[test]
fn what_a_service_needs_and_nobody_has_is_named() {
    let script = refuse_new(Script::default(), Failure::not_found("network", "front"));
    let (ran, _manager) = run(script, WEB, &["deploy", "--detach"]);
    assert!(ran.code == 1 && ran.err.contains("no network `front`"), "{}", ran.err);
}

#[test]
fn a_service_that_another_deploy_makes_at_this_moment_is_compared() {
    let script = |stack| {
        let rival = service("shop_web", stack, 80);
        let listed = rival.clone();
        let is_there = Arc::new(AtomicBool::new(false));
        let comes = Arc::clone(&is_there);
        let script = with(rival).answer(move |_: &CreateServiceRequest| {
            comes.store(true, Ordering::SeqCst);
            let taken = Failure::new(Code::NameTaken, "the name is taken");
            Err::<CreateServiceResponse, _>(taken)
        });
        script.answer(move |_: &ListServicesRequest| {
            let services = is_there.load(Ordering::SeqCst).then(|| listed.clone());
            let services = services.into_iter().collect();
            Ok(ListServicesResponse { services, ..Default::default() })
        })
    };
    let (ran, manager) = run(script("shop"), WEB, &["deploy", "--detach"]);
    assert_eq!(ran.code, 0, "{}", ran.err);
    assert_eq!(manager.sent::<UpdateServiceRequest>().len(), 1);
    let (ran, manager) = run(script("blog"), WEB, &["deploy", "--detach"]);
    assert!(ran.code == 1 && ran.err.contains("is taken"), "{}", ran.err);
    assert!(manager.sent::<UpdateServiceRequest>().is_empty());
}

#[test]
fn a_volume_with_other_options_is_refused_before_anything_is_made() {
    let text = |size: &str| {
        format!(
            "{WEB}    volumes: ['share:/data']\nvolumes: {{share: {{driver_opts: {{type: tmpfs, device: tmpfs, o: \
             size={size}}}}}}}\n"
        )
    };
    let spec = specs(&text("10m")).remove(0);
    let mount = spec.task.unwrap().container.unwrap().mounts.remove(0);
    let volume = Volume { name: mount.source, spec: mount.volume, ..Default::default() };
    for words in [&["diff"][..], &["deploy", "--dry-run"], &["deploy", "--detach"]] {
        let script = || Script { volumes: vec![volume.clone()], ..Script::default() };
        let (ran, _manager) = run(script(), &text("10m"), words);
        assert_eq!(ran.code, 0, "{}", ran.err);
        let (ran, manager) = run(script(), &text("20m"), words);
        assert!(ran.code == 1 && ran.err.contains("with `o: size=10m`"), "{}", ran.err);
        assert!(ran.err.contains("`clusterctl volume rm shop_share`"), "{}", ran.err);
        assert!(manager.sent::<CreateNetworkRequest>().is_empty());
    }
}

#[test]
fn a_file_that_is_refused_is_refused_by_every_look_at_it() {
    let missing = format!("{WEB}    configs: [c]\nconfigs: {{c: {{file: ./nope}}}}\n");
    let unbuilt = "services:\n  web:\n    build: .\n";
    for text in [missing.as_str(), unbuilt] {
        for words in [&["deploy"][..], &["deploy", "--dry-run"], &["config", "-q"], &["config"]] {
            let (ran, _manager) = run(Script::default(), text, words);
            assert_eq!((ran.code, ran.err.matches("compose.yaml:").count()), (2, 1), "{}", ran.err);
        }
    }
    let (ran, _manager) = run(Script::default(), unbuilt, &["config", "-q", "--build"]);
    assert_eq!(ran.code, 0, "{}", ran.err);
}

/// Managers return the mode that the file left to them.
#[test]
fn replicas_that_the_file_does_not_give_stay() {
    let mut spec = specs(WEB).remove(0);
    spec.set_mode(pb::service_spec::Mode::Replicated);
    spec.replicas = 3;
    let (ran, manager) = run(with(stored(spec)), WEB, &["deploy", "--detach"]);
    assert_eq!(
        manager.sent::<UpdateServiceRequest>()[0].spec.as_ref().unwrap().replicas,
        3,
        "{}",
        ran.err
    );
}

#[test]
fn secrets_that_cannot_be_compared_are_named_once() {
    let text = |image: &str| {
        format!(
            "services: {{web: {{image: {image}, secrets: [key]}}}}\nsecrets: {{key: {{environment: HOME}}}}\n"
        )
    };
    let labels = [(LABEL.to_owned(), "shop".to_owned())].into();
    let key =
        StoredFile { name: "shop_key".into(), labels, versions: vec![1], ..Default::default() };
    let script =
        || Script { files: vec![key.clone()], ..with(stored(specs(&text("web:1")).remove(0))) };
    let told =
        "contents of secrets cannot be compared: a deploy stores those that changed (shop_key)";
    for image in ["web:1", "web:2"] {
        for words in [&["diff"][..], &["diff", "--output", "json"], &["deploy", "--dry-run"]] {
            let (ran, _manager) = run(script(), &text(image), words);
            assert_eq!((ran.code, ran.err.matches(told).count()), (0, 1), "{words:?}: {}", ran.err);
        }
    }
    // One that is created is a change by itself.
    let (ran, _manager) = run(Script::default(), &text("web:1"), &["diff"]);
    assert!(ran.code == 0 && !ran.err.contains("compared"), "{}", ran.err);
}
