//! Tests of servers that pause or have slow disks, with default settings. `cargo xtask bench slow-servers` measures the times.

use std::thread::sleep;
use std::time::Duration;

use cluster_tests::cluster::{Cluster, HANG_TIMEOUT};
use cluster_tests::{install, until};
use serde_json::Value;

fn cluster_with_disks(name: &str, managers: usize, workers: usize) -> Cluster {
    let cluster = Cluster::without_images(name, managers, workers, |options| {
        options.disk_bytes = Some(4 << 30)
    });
    cluster.lab().load_image(&install::web_archive()).expect("the image loads");
    cluster
}

fn wait_for_warning(cluster: &Cluster, kind: &str) -> String {
    let find = || {
        let details = cluster.json(&["cluster", "info"])["warning_details"].take();
        let warning =
            details.as_array().and_then(|all| all.iter().find(|warning| warning["kind"] == kind));
        warning.map(|warning| warning["text"].to_string()).ok_or_else(|| details.to_string())
    };
    until(&format!("the warning {kind}"), HANG_TIMEOUT, find).0
}

#[test]
fn managers_with_slow_disks_elect_a_leader_and_name_the_disks() {
    let cluster = cluster_with_disks("slow-election", 3, 1);
    for manager in ["manager-1", "manager-2", "manager-3"] {
        cluster.lab().slow_down_disk(manager, Duration::from_millis(600)).expect("a slow disk");
    }
    cluster.ctl_ok(&["node", "update", "--label-add", "a=1", "worker-1"]);
    cluster.lab().kill(&cluster.leader()).expect("the leader loses power");
    cluster.leader();
    cluster.ctl_ok(&["node", "update", "--label-add", "a=2", "worker-1"]);
    let warning = wait_for_warning(&cluster, "disk_slow");
    assert!(warning.contains("the disk of manager-"), "{warning}");
}

#[test]
fn worker_with_a_slow_disk_keeps_its_tasks_during_a_deploy() {
    let cluster = cluster_with_disks("slow-deploy", 1, 1);
    let before = cluster.serve_web(1);
    cluster.lab().slow_down_disk("worker-1", Duration::from_secs(2)).expect("a slow disk");
    cluster.ctl_ok(&["service", "create", "--name", "new", "web:1"]);
    cluster.ctl_ok(&["service", "rm", "new"]);
    assert_eq!(cluster.tasks("web"), before);
    assert!(wait_for_warning(&cluster, "disk_slow").contains("worker-1"));
}

#[test]
fn paused_worker_keeps_its_volume_task_and_gets_an_allowance() {
    let cluster = Cluster::up("paused-home", 1, 2);
    cluster.ctl_ok(&[
        "service",
        "create",
        "--name",
        "db",
        "--mount",
        "source=db,target=/data",
        "web:1",
    ]);
    let before = cluster.wait_running("db", 1, HANG_TIMEOUT);
    let node = before[0].node.as_str();
    let wait_for_node = |what: &str, is_expected: &dyn Fn(&Value) -> bool| {
        until(what, HANG_TIMEOUT, || {
            let node = cluster.json(&["node", "inspect", node]);
            if is_expected(&node) { Ok(()) } else { Err(node.to_string()) }
        });
    };
    // The first pause is so long that the manager closes the session.
    for seconds in [8, 5] {
        cluster.lab().pause(node).expect("the node pauses");
        sleep(Duration::from_secs(seconds));
        cluster.lab().resume(node).expect("the node resumes");
        wait_for_node("an allowance", &|node| {
            node["state"] == "ready" && node["pause_allowance_ms"].as_u64() >= Some(8_000)
        });
        sleep(Duration::from_secs(3));
    }
    assert_eq!(cluster.running("db"), before);
    assert!(wait_for_warning(&cluster, "server_pauses").contains(&format!("{node} paused")));

    cluster.ctl_fails(1, &["60s"], &["cluster", "update", "--pause-allowance", "2m"]);
    cluster.ctl_ok(&["cluster", "update", "--pause-allowance", "0s"]);
    wait_for_node("no allowance", &|node| node["pause_allowance_ms"] == 0);
}
