//! A panic in any process of a node shows in `node ls`.

use std::fs;
use std::time::{SystemTime, UNIX_EPOCH};

use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::{Cluster, until};

/// The binaries cannot be made to panic on request. `cluster-daemon` tests that a panic appends a line to the panic
/// log. This test checks that each process knows the log's path, and that a line in it is shown to the user.
#[test]
fn node_ls_shows_panic_until_log_is_cleared() {
    let cluster = Cluster::up("panics", 3, 1);
    let tasks = cluster.serve_web_without_failover(1);
    let panic_log = |node: &str| cluster.lab().data_path(node).join("panics.log");
    let children = cluster.lab().processes("worker-1").expect("the worker's processes");
    let variable = format!("CLUSTER_PANIC_LOG={}\0", panic_log("worker-1").display());
    for name in ["traffic", "cluster-shim"] {
        let child =
            children.iter().find(|process| process.argv.iter().take(2).any(|arg| arg == name));
        let environment = fs::read(format!("/proc/{}/environ", child.expect(name).pid));
        assert!(String::from_utf8_lossy(&environment.expect(name)).contains(&variable), "{name}");
    }

    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).expect("the date").as_millis();
    let nodes = [("worker-1", "traffic"), ("manager-1", "manager"), ("manager-2", "manager")];
    for (node, program) in nodes {
        fs::write(panic_log(node), format!("{now_ms} {program} {node}.rs:1:2\n"))
            .expect("a record");
    }
    assert_eq!(cluster.lab().panics().len(), nodes.len(), "the lab detects the recorded panics");
    let wait_for = |expected: bool| {
        until("node ls reflects the records", SHORT_TIMEOUT, || {
            let table = cluster.ctl_ok(&["node", "ls"]);
            let is_shown = |(node, program)| {
                table.contains(&format!("ready (panic in {program} at {node}.rs"))
            };
            let is_right = nodes.into_iter().all(|node| is_shown(node) == expected);
            if is_right { Ok(()) } else { Err(table) }
        });
    };
    wait_for(true);
    assert_eq!(cluster.running("web"), tasks);
    assert_eq!(cluster.json(&["node", "inspect", "worker-1"])["healthy"], true);

    for (node, _) in nodes {
        fs::write(panic_log(node), "").expect("an empty record");
    }
    wait_for(false);
}
