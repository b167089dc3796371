//! CA rotation while containers are running.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use cluster_lab::ExecTarget;
use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::{Cluster, install, until};

/// Returns the task ID, node and PID of each running task. A restart changes the ID or the PID.
fn running_processes(cluster: &Cluster) -> BTreeSet<(String, String, i32)> {
    let mut all = BTreeSet::new();
    for task in cluster.running("web") {
        let processes = cluster.lab().processes(&task.node).expect("the node's processes");
        let server = processes
            .iter()
            .find(|process| process.argv.first().is_some_and(|program| program == "/web"))
            .unwrap_or_else(|| panic!("{task:?} runs as no process"));
        all.insert((task.id, task.node, server.pid));
    }
    all
}

fn wait_for_responses(cluster: &Cluster, tasks: &BTreeSet<(String, String, i32)>) {
    let ids: BTreeSet<String> = tasks.iter().map(|(id, _, _)| id.clone()).collect();
    for (_, address) in cluster.workers() {
        cluster.wait_for_backends(address, 80, &ids, SHORT_TIMEOUT);
    }
}

/// Checks that `lab status`, which uses the lab's own context, works after a CA rotation and after every copy of the
/// lab's `admin.json` is revoked.
fn lab_status_finds_the_managers(cluster: &Cluster, dir: &Path) {
    let status = || {
        let mut status = Command::new(install::bin_dir().join("clusterctl"));
        status.args(["lab", "status", "--name", cluster.lab().name()]);
        status.env("CLUSTER_LAB_DIR", install::lab_base()).env("CLUSTERCTL_CONFIG", dir);
        let output = status.output().expect("the process starts");
        let [stdout, stderr] =
            [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text).into_owned());
        let has_leader = output.status.success()
            && stdout.contains('*')
            && !stderr.contains("the leader is unknown");
        if has_leader { Ok(()) } else { Err(stdout + &stderr) }
    };
    status().expect("after a new CA");
    let anna = cluster.ctl_ok(&["context", "create", "anna", "-"]);
    let file = dir.join("anna.json");
    std::fs::write(&file, anna).expect("a context");
    let output = cluster.ctl_with(ExecTarget::Client, &file, &["context", "revoke", "admin.json"]);
    assert_eq!(output.code, 0, "{output:?}");
    until("the lab's context to be refused", SHORT_TIMEOUT, || {
        let output = cluster.ctl(&["service", "ls"]);
        if output.stderr.contains("E0209") { Ok(()) } else { Err(format!("{output:?}")) }
    });
    until("a new admin.json", SHORT_TIMEOUT, status);
    cluster.ctl_ok(&["service", "ls"]);
}

#[test]
fn ca_rotates_twice_without_restarting_tasks() {
    let cluster = Cluster::up("newca", 3, 3);
    let create = ["service", "create", "--name", "web", "--replicas", "2", "--publish", "80:80"];
    cluster.ctl_ok(&[&create[..], &["web:1"]].concat());
    cluster.wait_running("web", 2, SHORT_TIMEOUT);
    let before = running_processes(&cluster);
    let dir = tempfile::tempdir().expect("a directory");
    let old = dir.path().join("old.json");
    std::fs::copy(cluster.lab().client_context_file(), &old).expect("the context is copied");
    let token = cluster.ctl_ok(&["cluster", "token", "--role", "worker", "--quiet"]);
    let digest = cluster.ctl_ok(&["cluster", "ca", "info", "--quiet"]);

    let output = cluster.ctl(&["cluster", "ca", "rotate"]);
    assert_eq!(output.code, 0, "{output:?}\n{}", cluster.log_tails());
    println!("{}", output.stderr);
    assert_ne!(output.stdout, digest);
    assert_eq!(running_processes(&cluster), before);
    wait_for_responses(&cluster, &before);
    assert_ne!(cluster.ctl_ok(&["cluster", "token", "--role", "worker", "--quiet"]), token);
    let refused = cluster.ctl_with(ExecTarget::Client, &old, &["--timeout", "3s", "service", "ls"]);
    assert_ne!(refused.code, 0, "a context of the old CA");
    assert!(refused.stderr.contains("its CA was replaced"), "{refused:?}");

    lab_status_finds_the_managers(&cluster, dir.path());

    // Rotate again, with one worker powered off and a leader that dies during the rotation.
    let busy: BTreeSet<&String> = before.iter().map(|(_, node, _)| node).collect();
    let workers = cluster.workers();
    let (idle, _) = workers.iter().find(|(name, _)| !busy.contains(name)).expect("an idle worker");
    cluster.lab().kill(idle).expect("power-off");
    until("the worker to be down", SHORT_TIMEOUT, || {
        let nodes = cluster.ctl_ok(&["node", "ls"]);
        if nodes.contains("down") { Ok(()) } else { Err(nodes) }
    });
    let output = cluster.ctl(&["cluster", "ca", "rotate", "--wait-timeout", "6s"]);
    assert_eq!(output.code, 4, "{output:?}");
    let expected = format!("waits for {idle} (down)");
    assert!(output.stderr.contains(&expected) && output.stderr.contains("--force"), "{output:?}");
    let leader = cluster.leader();
    cluster.lab().kill(&leader).expect("power-off");
    until("another leader", SHORT_TIMEOUT, || {
        let current = cluster.leader();
        if current == leader { Err(current) } else { Ok(()) }
    });
    let info = cluster.json(&["cluster", "ca", "info"]);
    assert_eq!(info["rotation"]["missing"][0]["name"], idle.as_str(), "{info}");
    let output = cluster.ctl(&["cluster", "ca", "rotate", "--force"]);
    assert_eq!(output.code, 0, "{output:?}\n{}", cluster.log_tails());
    cluster.lab().start(&leader).expect("power on");
    assert_eq!(running_processes(&cluster), before);
    wait_for_responses(&cluster, &before);
    until("the old leader rejoins as a follower", SHORT_TIMEOUT, || {
        let nodes = cluster.json(&["node", "ls"]);
        let is_follower = |node: &&serde_json::Value| {
            node["name"] == leader.as_str() && node["manager_status"] == "follower"
        };
        let all = nodes.as_array().cloned().unwrap_or_default();
        if all.iter().any(|node| is_follower(&node)) { Ok(()) } else { Err(nodes.to_string()) }
    });
}
