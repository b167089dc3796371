//! What visitors change: a deploy hook updates its service, and requests under way add replicas.

use std::process::Stdio;
use std::time::{Duration, Instant};

use cluster_registries::Images;
use cluster_tests::cluster::SOON;
use cluster_tests::image::Image;
use cluster_tests::{Cluster, until};
use serde_json::Value;

use super::visitor::Visitor;
use super::{Running, client};
use crate::images::{REGISTRY, registry, trusting};
use crate::upgrades::ids;

const APP: &str = "https://app.test/";
const POST: [&str; 2] = ["--request", "POST"];

#[test]
fn a_hook_deploys_and_requests_add_replicas() {
    let cluster = Cluster::bare("routes-hooks", 1, 2, trusting);
    let registry = registry(&cluster, "distribution2", Images::default());
    let push = |tag: &str, variables: &[&str]| {
        let image = Image::web(80, variables);
        registry.offer(&format!("app:{tag}"), &image.manifest, [&image.layer[..], &image.config]);
    };
    push("1", &["WEB_VERSION=1"]);
    let image = format!("{REGISTRY}/app:1");
    let create = ["service", "create", "--name", "app", "--route", "app.test"];
    cluster.good(&[&create[..], &["--update-failure-action", "rollback", &image]].concat());
    let visitor = Visitor::of(&cluster);
    let hook = cluster.good(&["service", "hook", "app"]).trim().to_owned();
    assert!(hook.starts_with("https://app.test/.well-known/cluster/"), "{hook}");
    let serves = |version: &str| {
        visitor.awaits_that(APP, &[], |page| page.says("version") == Some(version));
    };

    push("2", &["WEB_VERSION=2"]);
    let (body, took) = call(&visitor, &format!("{hook}?tag=2&wait=50"), 200);
    println!("a pushed image served after {took:?} (goal: 30 s)");
    assert_eq!(body["image"], format!("{REGISTRY}/app:2"));
    serves("2");
    let events = cluster.good(&["events"]);
    assert!(events.contains("the deploy hook updated"), "{events}");

    // Between calls, which must be 5 s apart.
    replicas_follow_requests(&cluster, &visitor, &image);

    let before = ids(&cluster.running("app"));
    let (body, _) = call(&visitor, &format!("{hook}?tag=absent&wait=50"), 422);
    assert!(body["error"].to_string().contains("nothing changed"), "{body}");
    visitor.awaits_that(&format!("{hook}?tag=absent"), &POST, |answer| answer.status == 429);
    assert_eq!(ids(&cluster.running("app")), before);

    push("3", &["START_DELAY_MS=soon"]);
    let (body, _) = call(&visitor, &format!("{hook}?tag=3&wait=50"), 500);
    assert!(body["lines"].to_string().contains("START_DELAY_MS=soon"), "{body}");
    serves("2");

    let rotated = cluster.good(&["service", "hook", "app", "--rotate"]).trim().to_owned();
    visitor.gets(404, &format!("{hook}?tag=1"), &POST);
    push("2", &["WEB_VERSION=2.1"]);
    call(&visitor, &rotated, 202);
    serves("2.1");

    let log = cluster.good(&["route", "logs", "app.test"]);
    assert!(log.contains("/.well-known/cluster/"), "{log}");
    for key in [&hook, &rotated].map(|url| url.rsplit('/').next().expect("a key")) {
        assert!(!log.contains(key), "{log}");
    }
    cluster.good(&["service", "hook", "app", "--rm"]);
    visitor.gets(404, &rotated, &POST);
}

/// Calls until the worker knows the key and the hook's pace allows it; returns the body, and how long that call took.
#[track_caller]
fn call(visitor: &Visitor, url: &str, status: u16) -> (Value, Duration) {
    let ((answer, took), _) = until("the hook takes a call", SOON, || {
        let began = Instant::now();
        let answer = visitor.try_ask(url, &POST)?;
        let is_early = [404, 429].contains(&answer.status);
        if is_early { Err(format!("{answer:?}")) } else { Ok((answer, began.elapsed())) }
    });
    assert_eq!(answer.status, status, "{answer:?}");
    (serde_json::from_str(&answer.body).expect("JSON"), took)
}

fn replicas_follow_requests(cluster: &Cluster, visitor: &Visitor, image: &str) {
    let scaling = ["--replicas", "2..10", "--per-replica", "10", "--route", "busy.test"];
    cluster.good(&[&["service", "create", "--name", "busy"][..], &scaling, &[image]].concat());
    let visitors = visitor.everywhere();
    // Each of these clients always has one request under way.
    let load = |clients: usize| -> Vec<Running> {
        let start = |visitor: &Visitor| {
            visitor.awaits(200, "https://busy.test/");
            let line = format!(
                "h2load --duration 120 --max-concurrent-streams {} --connect-to {} https://busy.test/slow?ms=500",
                clients / visitors.len(),
                visitor.worker
            );
            let mut h2load = client(cluster, &line.split(' ').collect::<Vec<_>>());
            Running(h2load.stdout(Stdio::null()).spawn().expect("h2load runs"))
        };
        visitors.iter().map(start).collect()
    };
    let _calm = load(8);
    until("the calm load has been seen", SOON, || {
        let log = cluster.good(&["route", "logs", "busy.test"]);
        if log.matches("/slow").count() >= 32 { Ok(()) } else { Err(log) }
    });
    assert_eq!(cluster.tasks("busy").len(), 2);

    let (_peak, began) = (load(72), Instant::now());
    cluster.wait_running("busy", 8, SOON);
    println!("ten times the load had enough replicas after {:?} (goal: 3 s)", began.elapsed());
    let reason = cluster.good(&["explain", "busy"]);
    assert!(reason.contains("requests"), "{reason}");
    cluster.good(&["service", "rm", "busy"]);
}
