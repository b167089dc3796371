//! ACME certificates: all workers share one, none is ordered before its DNS record exists, and they survive node
//! failures.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::{Cluster, until};
use serde_json::Value;

use super::curl::CurlClient;
use super::pebble::PebbleServer;
use super::{create_service, routes_for_host};

const APP: &str = "https://app.example.com/";
/// Maximum delay between a new DNS record and its certificate. Host names are resolved every 30 s.
const ISSUE_AFTER_DNS_TIMEOUT: Duration = Duration::from_secs(40);

#[test]
fn shared_certificate_survives_node_failures() {
    let cluster = Cluster::up("routes-acme", 3, 3);
    let pebble = PebbleServer::start(&cluster);
    let client = CurlClient::with_ca(&cluster, &pebble.root);
    let workers: Vec<IpAddr> = cluster.workers().into_iter().map(|(_, address)| address).collect();

    create_service(&cluster, "late", &["--detach", "--route", "late.example.com"]);
    until("`route ls` reports the missing DNS record", SHORT_TIMEOUT, || {
        let problem = routes_for_host(&cluster, "late.example.com")[0]["problem"].to_string();
        if problem.contains("DNS has no such name") { Ok(()) } else { Err(problem) }
    });
    let (waiting, _) = client.wait_for_status(503, "http://late.example.com/");
    assert_eq!(waiting.reason(), Some("no-certificate"));

    pebble.add_record("app.example.com", &workers);
    let serial = route_flag_issues_certificate(&cluster, &client);
    assert_eq!(
        pebble.order_count(),
        1,
        "one for all workers, and none for a name without an address"
    );

    pebble.add_record("late.example.com", &workers);
    let (_, took) =
        until("the certificate of the late name", ISSUE_AFTER_DNS_TIMEOUT + SHORT_TIMEOUT, || {
            client.try_request("https://late.example.com/", &[])
        });
    println!("certificate {took:?} after the DNS record (goal: {ISSUE_AFTER_DNS_TIMEOUT:?})");
    assert_eq!(pebble.order_count(), 2);

    surviving_and_new_workers_serve(&cluster, &client, &serial);
    assert_eq!(pebble.order_count(), 2, "the new leader ordered again");

    // The ACME account is replicated too.
    pebble.add_record("new.example.com", &[cluster.address("worker-3")]);
    cluster.ctl_ok(&["service", "update", "--route-add", "new.example.com", "web"]);
    client.wait_for_status(200, "https://new.example.com/");
}

/// Checks that `--route` alone is enough to serve HTTPS on all workers. Returns the certificate's serial number.
fn route_flag_issues_certificate(cluster: &Cluster, client: &CurlClient) -> String {
    let started = Instant::now();
    create_service(cluster, "web", &["--replicas", "3", "--route", "app.example.com"]);
    println!("`service create` took {:?}, with the certificate", started.elapsed());
    let row = &routes_for_host(cluster, "app.example.com")[0];
    assert!(row["certificate"]["source"] == "acme" && row["problem"] == "", "{row}");
    let mut serials = BTreeSet::new();
    for client in client.per_worker() {
        serials.insert(client.wait_for_status(200, APP).0.serial);
        let redirect = client.assert_status(308, "http://app.example.com/", &[]);
        assert_eq!(redirect.header("location"), Some(APP));
    }
    assert!(serials.len() == 1 && !serials.contains(""), "{serials:?}");
    serials.pop_first().expect("one serial number")
}

fn surviving_and_new_workers_serve(cluster: &Cluster, client: &CurlClient, serial: &str) {
    let survivor = client.via_worker("worker-3");
    for node in [&cluster.leader(), "worker-1", "worker-2"] {
        cluster.lab().kill(node).expect("the node loses power");
    }
    let started = Instant::now();
    let mut slowest = Duration::ZERO;
    for _ in 0..10 {
        let sent_at = Instant::now();
        assert_eq!(survivor.assert_status(200, APP, &[]).serial, serial);
        slowest = slowest.max(sent_at.elapsed());
    }
    println!(
        "the last worker served ten requests in {:?}, the slowest in {slowest:?}",
        started.elapsed()
    );

    cluster.leader();
    let removed = cluster.ctl(&["node", "rm", "--force", "worker-1"]);
    assert!(removed.code == 0 && removed.stderr.contains("app.example.com"), "{removed:?}");
    cluster.lab().wipe_and_rejoin("worker-1").expect("a new worker joins");
    let (_, join_time) = until("the new worker is ready", SHORT_TIMEOUT, || {
        let node = cluster.ctl(&["node", "inspect", "worker-1", "--output", "json"]);
        let state = serde_json::from_str::<Value>(&node.stdout).unwrap_or_default()["state"].take();
        if state == "ready" { Ok(()) } else { Err(format!("{node:?}")) }
    });
    let (response, took) = client.via_worker("worker-1").wait_for_status(200, APP);
    println!("a new worker joined in {join_time:?}, and served {took:?} later (goal: 2 s)");
    assert_eq!(response.serial, serial);
}
