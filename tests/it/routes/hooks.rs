//! Changes that requests trigger: a deploy hook updates its service, and requests in flight scale a service up.

use std::process::Stdio;
use std::time::{Duration, Instant};

use cluster_registries::ImageCatalog;
use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::image::TestImage;
use cluster_tests::{Cluster, until};
use serde_json::Value;

use super::curl::CurlClient;
use super::{ChildGuard, client_command};
use crate::images::{REGISTRY, allow_insecure_registry, start_registry};
use crate::upgrades::task_ids;

const APP: &str = "https://app.test/";
const POST: [&str; 2] = ["--request", "POST"];

#[test]
fn hook_deploys_and_load_adds_replicas() {
    let cluster = Cluster::without_images("routes-hooks", 1, 2, allow_insecure_registry);
    let registry = start_registry(&cluster, "distribution2", ImageCatalog::default());
    let push = |tag: &str, variables: &[&str]| {
        let image = TestImage::web(80, variables);
        registry.add_image(
            &format!("app:{tag}"),
            &image.manifest,
            [&image.layer[..], &image.config],
        );
    };
    push("1", &["WEB_VERSION=1"]);
    let image = format!("{REGISTRY}/app:1");
    let create = ["service", "create", "--name", "app", "--route", "app.test"];
    cluster.ctl_ok(&[&create[..], &["--update-failure-action", "rollback", &image]].concat());
    let client = CurlClient::new(&cluster);
    let hook = cluster.ctl_ok(&["service", "hook", "app"]).trim().to_owned();
    assert!(hook.starts_with("https://app.test/.well-known/cluster/"), "{hook}");
    let wait_for_version = |version: &str| {
        client.wait_for(APP, &[], |page| page.field("version") == Some(version));
    };

    push("2", &["WEB_VERSION=2"]);
    let (body, took) = call_hook(&client, &format!("{hook}?tag=2&wait=50"), 200);
    println!("a pushed image served after {took:?} (goal: 30 s)");
    assert_eq!(body["image"], format!("{REGISTRY}/app:2"));
    wait_for_version("2");
    let events = cluster.ctl_ok(&["events"]);
    assert!(events.contains("the deploy hook updated"), "{events}");

    // This check fills the gap between hook calls, which must be 5 s apart.
    autoscaling_follows_requests(&cluster, &client, &image);

    let before = task_ids(&cluster.running("app"));
    let (body, _) = call_hook(&client, &format!("{hook}?tag=absent&wait=50"), 422);
    assert!(body["error"].to_string().contains("nothing changed"), "{body}");
    client.wait_for(&format!("{hook}?tag=absent"), &POST, |response| response.status == 429);
    assert_eq!(task_ids(&cluster.running("app")), before);

    push("3", &["START_DELAY_MS=soon"]);
    let (body, _) = call_hook(&client, &format!("{hook}?tag=3&wait=50"), 500);
    assert!(body["lines"].to_string().contains("START_DELAY_MS=soon"), "{body}");
    wait_for_version("2");

    let rotated = cluster.ctl_ok(&["service", "hook", "app", "--rotate"]).trim().to_owned();
    client.assert_status(404, &format!("{hook}?tag=1"), &POST);
    push("2", &["WEB_VERSION=2.1"]);
    call_hook(&client, &rotated, 202);
    wait_for_version("2.1");

    let log = cluster.ctl_ok(&["route", "logs", "app.test"]);
    assert!(log.contains("/.well-known/cluster/"), "{log}");
    for key in [&hook, &rotated].map(|url| url.rsplit('/').next().expect("a key")) {
        assert!(!log.contains(key), "{log}");
    }
    cluster.ctl_ok(&["service", "hook", "app", "--rm"]);
    client.assert_status(404, &rotated, &POST);
}

/// Retries until the worker knows the hook's key and its rate limit allows a call. Returns the body and the duration of
/// that call.
#[track_caller]
fn call_hook(client: &CurlClient, url: &str, status: u16) -> (Value, Duration) {
    let ((response, took), _) = until("the hook accepts a call", SHORT_TIMEOUT, || {
        let started = Instant::now();
        let response = client.try_request(url, &POST)?;
        let is_early = [404, 429].contains(&response.status);
        if is_early { Err(format!("{response:?}")) } else { Ok((response, started.elapsed())) }
    });
    assert_eq!(response.status, status, "{response:?}");
    (serde_json::from_str(&response.body).expect("JSON"), took)
}

fn autoscaling_follows_requests(cluster: &Cluster, client: &CurlClient, image: &str) {
    let scaling = ["--replicas", "2..10", "--per-replica", "10", "--route", "busy.test"];
    cluster.ctl_ok(&[&["service", "create", "--name", "busy"][..], &scaling, &[image]].concat());
    let clients = client.per_worker();
    // Each of these clients always has one request in flight.
    let load = |concurrency: usize| -> Vec<ChildGuard> {
        let start = |client: &CurlClient| {
            client.wait_for_status(200, "https://busy.test/");
            let line = format!(
                "h2load --duration 120 --max-concurrent-streams {} --connect-to {} https://busy.test/slow?ms=500",
                concurrency / clients.len(),
                client.worker
            );
            let mut h2load = client_command(cluster, &line.split(' ').collect::<Vec<_>>());
            ChildGuard(h2load.stdout(Stdio::null()).spawn().expect("h2load runs"))
        };
        clients.iter().map(start).collect()
    };
    let _baseline = load(8);
    until("the baseline load is in the access log", SHORT_TIMEOUT, || {
        let log = cluster.ctl_ok(&["route", "logs", "busy.test"]);
        if log.matches("/slow").count() >= 32 { Ok(()) } else { Err(log) }
    });
    assert_eq!(cluster.tasks("busy").len(), 2);

    let (_peak, started) = (load(72), Instant::now());
    cluster.wait_running("busy", 8, SHORT_TIMEOUT);
    println!("ten times the load had enough replicas after {:?} (goal: 3 s)", started.elapsed());
    let reason = cluster.ctl_ok(&["explain", "busy"]);
    assert!(reason.contains("requests"), "{reason}");
    cluster.ctl_ok(&["service", "rm", "busy"]);
}
