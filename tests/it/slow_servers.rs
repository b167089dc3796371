//! Tests of servers that pause or have slow disks, with default settings. `cargo xtask bench slow-servers` measures the times.

use std::thread::sleep;
use std::time::Duration;

use cluster_lab::{ExecTarget, LinkShaping};
use cluster_tests::cluster::{Cluster, HANG_TIMEOUT};
use cluster_tests::{eventually, install, until};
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

fn wait_for_node(cluster: &Cluster, name: &str, is_expected: impl Fn(&Value) -> bool) {
    until(&format!("the expected state of {name}"), HANG_TIMEOUT, || {
        let node = cluster.json(&["node", "inspect", name]);
        if is_expected(&node) { Ok(()) } else { Err(node.to_string()) }
    });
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
    // The first pause is so long that the manager closes the session.
    for seconds in [8, 5] {
        cluster.lab().pause(node).expect("the node pauses");
        sleep(Duration::from_secs(seconds));
        cluster.lab().resume(node).expect("the node resumes");
        wait_for_node(&cluster, node, |node| {
            node["state"] == "ready" && node["pause_allowance_ms"].as_u64() >= Some(8_000)
        });
        sleep(Duration::from_secs(3));
    }
    assert_eq!(cluster.running("db"), before);
    assert!(wait_for_warning(&cluster, "server_pauses").contains(&format!("{node} paused")));

    cluster.ctl_fails(
        2,
        &["--pause-allowance", "60s"],
        &["cluster", "update", "--pause-allowance", "2m"],
    );
    cluster.ctl_ok(&["cluster", "update", "--pause-allowance", "0s"]);
    wait_for_node(&cluster, node, |node| node["pause_allowance_ms"] == 0);
}

/// To the managers, a partition looks like a pause during which the worker's clock stops.
#[test]
fn silence_that_the_worker_does_not_notice_gives_an_allowance() {
    let cluster = Cluster::without_images("unnoticed", 1, 1, |_| {});
    cluster.lab().partition("worker-1").expect("a partition");
    sleep(Duration::from_secs(8));
    cluster.lab().heal("worker-1").expect("the partition ends");
    wait_for_node(&cluster, "worker-1", |node| node["pause_allowance_ms"].as_u64() >= Some(8_000));

    cluster.lab().kill("worker-1").expect("the node loses power");
    until("the silence in the list", HANG_TIMEOUT, || {
        let list = cluster.ctl_ok(&["node", "ls"]);
        if list.contains("within its pause allowance") { Ok(()) } else { Err(list) }
    });
    wait_for_node(&cluster, "worker-1", |node| node["state"] == "down");
    let drain = cluster.ctl(&["node", "drain", "worker-1"]);
    assert!(drain.stderr.contains("node worker-1 is down"), "{}", drain.stderr);
}

#[test]
fn worker_that_announced_its_restart_stays_ready_beyond_its_lease() {
    let cluster = Cluster::up("announced", 1, 2);
    let before = cluster.serve_web(1);
    let node = before[0].node.as_str();
    cluster.stop_agent(node, "cluster-worker");
    sleep(Duration::from_secs(7));
    assert_eq!(cluster.json(&["node", "inspect", node])["state"], "ready");
    cluster.lab().start_agent(node).expect("the worker starts");
    assert_eq!(cluster.tasks("web"), before);
}

#[test]
fn image_transfer_outlasts_its_session_and_its_connection() {
    let cluster = Cluster::without_images("long-load", 1, 1, |_| {});
    let slow_link = LinkShaping { rate_kbit: 600, ..LinkShaping::default() };
    cluster.lab().shape_traffic("worker-1", slow_link).expect("a slow link");
    let archive = install::web_archive().display().to_string();
    std::thread::scope(|scope| {
        let load = scope.spawn(|| cluster.ctl_ok(&["image", "load", &archive]));
        sleep(Duration::from_secs(2));
        assert!(!load.is_finished(), "the link is too fast for this test");
        cluster.lab().pause("worker-1").expect("the node pauses");
        // The manager closes the node's session after 6 s.
        sleep(Duration::from_secs(8));
        cluster.lab().resume("worker-1").expect("the node resumes");
        assert!(!load.is_finished(), "the link is too fast for this test");
        let close_connections = ["ss", "--kill", "--tcp", "state", "established"];
        let closed = cluster.lab().exec_output(ExecTarget::Node("worker-1"), &close_connections);
        let closed = String::from_utf8_lossy(&closed.expect("ss runs").stdout).into_owned();
        assert!(closed.contains(&cluster.address("manager-1").to_string()), "{closed}");
    });
    assert!(cluster.ctl_ok(&["image", "ls", "--node", "worker-1"]).contains("web"));
}

/// A dump of a database is such a program. `cp` and `port-forward` use the same connections.
#[test]
fn exec_outlasts_a_slow_link_and_a_pause_of_the_managers() {
    const BYTES: usize = 1_500_000;
    let dir = tempfile::tempdir().expect("a directory");
    let cluster = Cluster::without_images("long-exec", 3, 1, |_| {});
    cluster.lab().load_image(&crate::exec::busybox_image(&dir)).expect("the image loads");
    let command = ["--entrypoint", "/bin/sleep", "box:1", "1000000"];
    cluster.ctl_ok(&[&["service", "create", "--name", "box"], &command[..]].concat());
    let slow_link = LinkShaping { rate_kbit: 600, ..LinkShaping::default() };
    cluster.lab().shape_traffic("worker-1", slow_link).expect("a slow link");
    let managers = ["manager-1", "manager-2", "manager-3"];
    std::thread::scope(|scope| {
        let script = format!("touch /started; head -c {BYTES} /dev/zero");
        let cluster = &cluster;
        let dump = scope.spawn(move || cluster.ctl_ok(&["exec", "box", "sh", "-c", &script]));
        eventually("the start of the program", HANG_TIMEOUT, || {
            cluster.ctl(&["exec", "box", "cat", "/started"]).code == 0
        });
        assert!(!dump.is_finished(), "the link is too fast for this test");
        for manager in managers {
            cluster.lab().pause_agent(manager).expect("the manager freezes");
        }
        sleep(Duration::from_secs(10));
        for manager in managers {
            cluster.lab().resume_agent(manager).expect("the manager resumes");
        }
        assert_eq!(dump.join().expect("the program succeeds").len(), BYTES);
    });
}

#[test]
fn frozen_managers_are_listed_as_silent_without_a_leader() {
    let cluster = Cluster::without_images("frozen", 3, 1, |_| {});
    for manager in ["manager-2", "manager-3"] {
        cluster.lab().pause_agent(manager).expect("the manager freezes");
    }
    until("the frozen managers in the list", HANG_TIMEOUT, || {
        let list = cluster.ctl(&["manager", "ls"]);
        let text = list.stdout + &list.stderr;
        let is_named = text.contains("do not answer this one: manager-2, manager-3");
        if is_named { Ok(()) } else { Err(text) }
    });
}
