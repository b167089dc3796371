//! The lifecycle of a service: create, reach, scale, update, read logs and remove.

use std::collections::BTreeSet;
use std::time::Duration;

use cluster_tests::cluster::{HANG_TIMEOUT, SHORT_TIMEOUT};
use cluster_tests::{Cluster, eventually, until};

#[test]
fn service_is_created_scaled_updated_and_removed() {
    let cluster = Cluster::up("svc", 3, 3);
    let id = cluster.ctl_ok(&[
        "service",
        "create",
        "--name",
        "web",
        "--replicas",
        "2",
        "--publish",
        "80:80",
        "--env",
        "GREETING=hello",
        "--label",
        "team=one",
        "web:1",
    ]);
    assert_eq!(id.trim().len(), 13, "create prints the id and nothing else: {id:?}");

    // Both replicas are reachable on every worker's address.
    let tasks = cluster.wait_running("web", 2, HANG_TIMEOUT);
    let nodes: BTreeSet<&str> = tasks.iter().map(|task| task.node.as_str()).collect();
    assert_eq!(nodes.len(), 2, "spread over nodes: {tasks:?}");
    let ids: BTreeSet<String> = tasks.iter().map(|task| task.id.clone()).collect();
    let workers = cluster.workers();
    assert_eq!(workers.len(), 3);
    for (_, address) in &workers {
        cluster.wait_for_backends(*address, 80, &ids, HANG_TIMEOUT);
    }

    // Scaling up keeps the running tasks.
    cluster.ctl_ok(&["service", "scale", "web=5"]);
    let scaled = cluster.wait_running("web", 5, HANG_TIMEOUT);
    assert!(ids.iter().all(|id| scaled.iter().any(|task| task.id == *id)), "{scaled:?}");
    cluster.ctl_ok(&["service", "scale", "web=2"]);
    cluster.wait_running("web", 2, HANG_TIMEOUT);

    // An update replaces every task, and the port stays published.
    let (_, before) = cluster.must_get(workers[0].1, 80, "/version");
    cluster.ctl_ok(&["service", "update", "--image", "web:2", "web"]);
    let after = cluster.wait_running("web", 2, HANG_TIMEOUT);
    assert!(after.iter().all(|task| !ids.contains(&task.id)));
    let (_, version) = cluster.must_get(workers[0].1, 80, "/version");
    assert_ne!(before, version);

    // The logs of all replicas are available through any manager.
    let ids: BTreeSet<String> = after.iter().map(|task| task.id.clone()).collect();
    cluster.wait_for_backends(workers[0].1, 80, &ids, HANG_TIMEOUT);
    until("log lines of both replicas", HANG_TIMEOUT, || {
        let logs = cluster.ctl_ok(&["service", "logs", "web"]);
        let seen = [1, 2].iter().filter(|slot| logs.contains(&format!("web.{slot}"))).count();
        if seen == 2 { Ok(()) } else { Err(logs) }
    });

    // The service is listed until it is removed.
    let services = cluster.json(&["service", "ls"]);
    assert_eq!(services[0]["name"], "web");
    let removed = cluster.ctl_ok(&["service", "rm", "web"]);
    assert!(!removed.is_empty());
    eventually("the port no longer responds", HANG_TIMEOUT, || {
        cluster.get(workers[0].1, 80, "/").is_err()
    });
    eventually("no container is left", HANG_TIMEOUT, || {
        cluster.workers().iter().all(|(name, _)| {
            let processes = cluster.lab().processes(name).unwrap_or_default();
            !processes.iter().any(|process| process.argv.iter().any(|arg| arg == "/web"))
        })
    });
    cluster.ctl_fails(1, &["E0102"], &["service", "inspect", "web"]);
}

#[test]
fn pending_task_reports_reason_and_is_scheduled_later() {
    let cluster = Cluster::up("place", 1, 2);
    cluster.ctl_ok(&[
        "service",
        "create",
        "--detach",
        "--name",
        "picky",
        "--constraint",
        "node.labels.rack==a",
        "web:1",
    ]);
    until("the reason in service ps", SHORT_TIMEOUT, || {
        let tasks = cluster.tasks("picky");
        match tasks.first() {
            Some(task) if task.message.contains("node.labels.rack==a") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    cluster.ctl_ok(&["node", "update", "--label-add", "rack=a", "worker-2"]);
    let tasks = cluster.wait_running("picky", 1, SHORT_TIMEOUT);
    assert_eq!(tasks[0].node, "worker-2");

    // Once the constraint is removed, a drain moves the task to the other node.
    cluster.ctl_ok(&["service", "update", "--constraint-rm", "node.labels.rack==a", "picky"]);
    let tasks = cluster.wait_running("picky", 1, SHORT_TIMEOUT);
    let (from, to) = match tasks[0].node.as_str() {
        "worker-1" => ("worker-1", "worker-2"),
        _ => ("worker-2", "worker-1"),
    };
    cluster.ctl_ok(&["node", "update", "--availability", "drain", from]);
    until("the task moved", SHORT_TIMEOUT, || {
        let running = cluster.running("picky");
        if running.len() == 1 && running[0].node == to {
            Ok(())
        } else {
            Err(format!("{running:?}"))
        }
    });
    // Reactivating the node does not move the task back.
    cluster.ctl_ok(&["node", "update", "--availability", "active", from]);
    std::thread::sleep(Duration::from_millis(500));
    assert_eq!(cluster.running("picky")[0].node, to);
    ports_belong_to_one_service(&cluster);
}

fn ports_belong_to_one_service(cluster: &Cluster) {
    cluster.ctl_ok(&["service", "create", "--name", "first", "--publish", "8080:80", "web:1"]);
    cluster.ctl_fails(
        1,
        &["E0104", "first", "8080"],
        &["service", "create", "--name", "second", "--publish", "8080:80", "web:1"],
    );
    // If only the target port is given, the managers allocate the published port.
    cluster.ctl_ok(&["service", "create", "--name", "third", "--publish", "80", "web:1"]);
    let port = cluster.json(&["service", "inspect", "third"]);
    let text = port.to_string();
    assert!(text.contains("30000"), "{text}");
    let address = cluster.address("worker-1");
    eventually("the allocated port responds", SHORT_TIMEOUT, || {
        cluster.get(address, 30000, "/").is_ok()
    });
    cluster.ctl_ok(&["service", "rm", "first", "third"]);
    cluster.ctl_ok(&["service", "create", "--name", "second", "--publish", "8080:80", "web:1"]);
}
