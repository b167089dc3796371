//! The ingress process of a worker: its privileges, the nodes that run it, and the failures that it survives.

use std::fs;
use std::net::TcpListener;

use cluster_tests::cluster::{SHORT_TIMEOUT, WAIT_ON_DISCONNECT};
use cluster_tests::{Cluster, eventually, until};

use super::curl::CurlClient;
use super::{create_service, ingress_processes, kill_process};

const APP: &str = "https://app.test/";

#[test]
fn ingress_is_confined_and_needs_no_manager() {
    let cluster = Cluster::up("routes-workers", 1, 2);
    assert_eq!(ingress_processes(&cluster, "worker-1"), [], "there is no route yet");
    let client = ingress_waits_for_busy_port_80(&cluster);
    ingress_has_no_privileges(&cluster);
    killed_ingress_is_restarted(&cluster, &client);
    only_selected_workers_serve_and_have_keys(&cluster, &client);
    https_survives_restart_without_managers(&cluster, &client);
}

fn ingress_waits_for_busy_port_80(cluster: &Cluster) -> CurlClient<'_> {
    let listener = cluster.lab().in_netns("worker-2", || TcpListener::bind("0.0.0.0:80"));
    let listener = listener.expect("a thread on the node").expect("the port is free");
    let options = ["--route", "app.test", "--constraint", "node.hostname==worker-1"];
    create_service(cluster, "web", &[&options[..], &WAIT_ON_DISCONNECT].concat());
    let client = CurlClient::new(cluster);
    client.wait_for_status(200, APP);
    let warnings = || cluster.ctl(&["route", "ls"]).stderr;
    until("`route ls` names the worker and the port", SHORT_TIMEOUT, || match warnings() {
        stderr if stderr.contains("worker-2") && stderr.contains("80") => Ok(()),
        stderr => Err(stderr),
    });
    drop(listener);
    let (_, took) = client.via_worker("worker-2").wait_for_status(308, "http://app.test/");
    println!("port 80 was bound {took:?} after it became free");
    client.via_worker("worker-2").wait_for_status(200, APP);
    eventually("the warning disappears", SHORT_TIMEOUT, || warnings().is_empty());
    client
}

fn ingress_has_no_privileges(cluster: &Cluster) {
    let [ingress] = &ingress_processes(cluster, "worker-1")[..] else {
        panic!("one process serves")
    };
    let cgroups =
        fs::read_to_string(format!("/proc/{}/cgroup", ingress.pid)).expect("the process's cgroups");
    let is_memory = |line: &&str| line.contains(":memory:") || line.starts_with("0::");
    assert!(cgroups.lines().filter(is_memory).any(|line| line.ends_with("/ingress")), "{cgroups}");
    for thread in fs::read_dir(format!("/proc/{}/task", ingress.pid)).expect("threads").flatten() {
        // The thread may have exited in the meantime.
        let Ok(status) = fs::read_to_string(thread.path().join("status")) else { continue };
        let field = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name)).expect("the field");
            line.split_whitespace().collect::<Vec<_>>()
        };
        assert!(!field("Uid:").contains(&"0") && !field("Gid:").contains(&"0"), "{status}");
        assert_eq!([field("CapEff:"), field("CapPrm:")], [["0000000000000000"]; 2]);
        assert_eq!(field("NoNewPrivs:"), ["1"]);
    }
    let data = cluster.lab().data_path("worker-1");
    let path = format!("/proc/{}/root{}", ingress.pid, data.display());
    assert!(
        !fs::exists(&path).expect("a readable root"),
        "the ingress sees the worker's data directory"
    );
}

fn killed_ingress_is_restarted(cluster: &Cluster, client: &CurlClient) {
    let old = ingress_processes(cluster, "worker-1").remove(0);
    kill_process(&old);
    let (_, took) = client.wait_for_status(200, APP);
    println!("a killed ingress served again after {took:?} (goal: 0.2 s)");
    assert!(ingress_processes(cluster, "worker-1").iter().all(|process| process.pid != old.pid));
}

fn only_selected_workers_serve_and_have_keys(cluster: &Cluster, client: &CurlClient) {
    let has_keys = |worker: &str| {
        let stored = fs::read_to_string(cluster.lab().data_path(worker).join("ingress.json"));
        stored.is_ok_and(|text| text.contains("PRIVATE KEY"))
    };
    assert!(has_keys("worker-1"));
    cluster.ctl_ok(&["cluster", "update", "--ingress-nodes", "node.hostname==worker-2"]);
    eventually(
        "the other worker stops its ingress and deletes the keys",
        2 * SHORT_TIMEOUT,
        || ingress_processes(cluster, "worker-1").is_empty() && !has_keys("worker-1"),
    );
    client.try_request(APP, &[]).expect_err("the port is closed");
    // The task on that worker is still reachable through the other worker.
    assert_eq!(
        client.via_worker("worker-2").assert_status(200, APP, &[]).field("node"),
        Some("worker-1")
    );
    cluster.ctl_ok(&["cluster", "update", "--ingress-nodes", "none"]);
    client.wait_for_status(200, APP);
}

fn https_survives_restart_without_managers(cluster: &Cluster, client: &CurlClient) {
    let serial = client.assert_status(200, APP, &[]).serial;
    cluster.lab().kill("manager-1").expect("the manager loses power");
    for (worker, _) in cluster.workers() {
        cluster.lab().kill_agent(&worker).expect("the worker is killed");
        client.via_worker(&worker).assert_status(200, APP, &[]);
        ingress_processes(cluster, &worker).iter().for_each(kill_process);
        cluster.lab().restart_exited_agent(&worker).expect("the worker starts");
        assert_eq!(client.via_worker(&worker).wait_for_status(200, APP).0.serial, serial);
    }
    // After a power cut, the worker has only the state on its disk.
    cluster.lab().kill("worker-2").expect("the worker loses power");
    cluster.lab().start("worker-2").expect("power on");
    assert_eq!(client.via_worker("worker-2").wait_for_status(200, APP).0.serial, serial);
}
