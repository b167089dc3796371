//! A panic in any process of a node shows in `node ls`.

use std::fs;
use std::time::{SystemTime, UNIX_EPOCH};

use cluster_tests::cluster::SOON;
use cluster_tests::{Cluster, until};

/// The programs have no way to panic on request. `cluster-daemon` tests that a panic writes a line to the record; this
/// tests that each process knows the record, and that a line there reaches the user.
#[test]
fn a_recorded_panic_shows_in_node_ls_until_the_record_is_emptied() {
    let cluster = Cluster::up("panics", 3, 1);
    let tasks = cluster.serve_web_patiently(1);
    let record = |node: &str| cluster.lab().data_path(node).join("panics.log");
    let children = cluster.lab().processes("worker-1").expect("the worker's processes");
    let variable = format!("CLUSTER_PANIC_LOG={}\0", record("worker-1").display());
    for word in ["traffic", "cluster-shim"] {
        let child =
            children.iter().find(|process| process.argv.iter().take(2).any(|it| it == word));
        let environment = fs::read(format!("/proc/{}/environ", child.expect(word).pid));
        assert!(String::from_utf8_lossy(&environment.expect(word)).contains(&variable), "{word}");
    }

    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).expect("the date").as_millis();
    let nodes = [("worker-1", "traffic"), ("manager-1", "manager"), ("manager-2", "manager")];
    for (node, program) in nodes {
        fs::write(record(node), format!("{now_ms} {program} {node}.rs:1:2\n")).expect("a record");
    }
    assert_eq!(cluster.lab().panics().len(), nodes.len(), "these would fail any other test");
    let wait_for = |expected: bool| {
        until("node ls reflects the records", SOON, || {
            let table = cluster.good(&["node", "ls"]);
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
        fs::write(record(node), "").expect("an empty record");
    }
    wait_for(false);
}
