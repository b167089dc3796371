//! Clients of a published port see no or almost no failures while tasks are killed, moved and replaced.

use std::net::IpAddr;
use std::time::Duration;

use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::traffic::TrafficStats;
use cluster_tests::{Cluster, TrafficGenerator, until};

/// Maximum time without a response when a container dies, on a busy host.
const MAX_GAP: Duration = Duration::from_secs(2);

fn start_web(cluster: &Cluster) -> Vec<IpAddr> {
    cluster.serve_web(2);
    let addresses: Vec<IpAddr> =
        cluster.workers().into_iter().map(|(_, address)| address).collect();
    for address in &addresses {
        until("a response", SHORT_TIMEOUT, || cluster.get(*address, 80, "/"));
    }
    addresses
}

fn assert_no_failures(all_stats: &[TrafficStats]) {
    for stats in all_stats {
        assert!(stats.successes > 0, "{stats:?}");
        assert!(stats.failed.is_empty(), "{stats:?}");
    }
}

#[test]
fn every_worker_serves_while_a_container_is_killed() {
    let cluster = Cluster::up("tkill", 1, 3);
    let addresses = start_web(&cluster);
    assert_eq!(addresses.len(), 3);
    let before = cluster.running("web");
    let traffic = TrafficGenerator::start(&cluster, &addresses, 80);
    let victim = &before[0];
    let processes = cluster.lab().processes(&victim.node).expect("processes");
    let server = processes
        .iter()
        .find(|process| process.argv.first().is_some_and(|program| program == "/web"))
        .expect("the server");
    let killed = std::process::Command::new("kill").args(["-9", &server.pid.to_string()]).status();
    assert!(killed.expect("kill runs").success());
    until("the replacement runs", SHORT_TIMEOUT, || {
        let running = cluster.running("web");
        let replaced = running.len() == 2 && running.iter().all(|task| task.id != victim.id);
        if replaced { Ok(()) } else { Err(format!("{running:?}")) }
    });
    for stats in traffic.stop() {
        println!("{}: {} good, {} failed", stats.address, stats.successes, stats.failed.len());
        assert!(stats.successes > 0 && stats.longest_gap < MAX_GAP, "{stats:?}");
    }
}

/// A task is removed from every load balancer before it receives its stop signal.
#[test]
fn drain_update_and_scale_down_fail_no_request() {
    let cluster = Cluster::up("tdrain", 1, 3);
    let addresses = start_web(&cluster);
    let node = cluster.running("web")[0].node.clone();
    let traffic = TrafficGenerator::start(&cluster, &addresses, 80);
    cluster.ctl_ok(&["node", "update", "--availability", "drain", &node]);
    until("both tasks elsewhere", SHORT_TIMEOUT, || {
        let tasks = cluster.tasks("web");
        let moved = tasks.iter().filter(|task| task.is_running() && task.node != node).count() == 2
            && tasks.iter().all(|task| task.node != node || task.observed == "shutdown");
        if moved { Ok(()) } else { Err(format!("{tasks:?}")) }
    });
    assert_no_failures(&traffic.stop());
    let processes = cluster.lab().processes(&node).expect("processes");
    let left = processes.iter().filter(|process| process.argv.first().is_some_and(|p| p == "/web"));
    assert_eq!(left.count(), 0, "the drained node still runs a container");

    let traffic = TrafficGenerator::start(&cluster, &addresses, 80);
    cluster.ctl_ok(&["service", "update", "--image", "web:2", "web"]);
    assert_no_failures(&traffic.stop());
    let traffic = TrafficGenerator::start(&cluster, &addresses, 80);
    cluster.ctl_ok(&["service", "scale", "web=4"]);
    cluster.ctl_ok(&["service", "scale", "web=1"]);
    until("one task is left", SHORT_TIMEOUT, || {
        let tasks = cluster.tasks("web");
        let left = tasks.iter().filter(|task| task.observed == "running").count();
        if left == 1 { Ok(()) } else { Err(format!("{tasks:?}")) }
    });
    assert_no_failures(&traffic.stop());
}
