//! Task placement and its explanations, node drains and preemption.

use std::collections::BTreeMap;

use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::{Cluster, TrafficGenerator, until};
use serde_json::Value;

fn tasks_per_node(cluster: &Cluster, service: &str) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for task in cluster.running(service) {
        *counts.entry(task.node).or_default() += 1;
    }
    counts
}

/// All checks that need no special configuration share one lab. Each removes its services.
#[test]
fn placement_respects_limits_drains_and_preferences() {
    let cluster = Cluster::up("placement", 1, 3);
    per_node_limit_is_enforced_and_explained(&cluster);
    drain_keeps_services_up_until_deadline(&cluster);
    spread_follows_capacity_and_scale_down_balances(&cluster);
}

/// The pending task reports the limit, and is scheduled automatically when another node becomes available.
fn per_node_limit_is_enforced_and_explained(cluster: &Cluster) {
    cluster.ctl_ok(&["node", "update", "--availability", "pause", "worker-3"]);
    cluster.ctl_ok(&[
        "service",
        "create",
        "--detach",
        "--name",
        "web",
        "--replicas",
        "3",
        "--replicas-max-per-node",
        "1",
        "web:1",
    ]);
    cluster.wait_running("web", 2, SHORT_TIMEOUT);
    until("the third task reports the limit", SHORT_TIMEOUT, || {
        let tasks = cluster.tasks("web");
        let has_reason =
            tasks.iter().any(|task| task.node.is_empty() && task.message.contains("per node"));
        if has_reason { Ok(()) } else { Err(format!("{tasks:?}")) }
    });
    let explained = cluster.ctl_ok(&["explain", "web"]);
    assert!(explained.contains("worker-3") && explained.contains("paused"), "{explained}");
    cluster.ctl_ok(&["node", "update", "--availability", "active", "worker-3"]);
    cluster.wait_running("web", 3, SHORT_TIMEOUT);
    // The limit leaves no capacity to start new tasks first. The update must complete anyway.
    cluster.ctl_ok(&[
        "service",
        "update",
        "--update-order",
        "start-first",
        "--update-monitor",
        "0s",
        "--image",
        "web:2",
        "web",
    ]);
    cluster.wait_running("web", 3, SHORT_TIMEOUT);
    assert_eq!(tasks_per_node(cluster, "web").len(), 3);
    cluster.ctl_ok(&["service", "rm", "web"]);
}

/// Tasks are spread over two racks of different size, and scale-down removes tasks from the fullest node.
fn spread_follows_capacity_and_scale_down_balances(cluster: &Cluster) {
    cluster.ctl_ok(&["node", "update", "--label-add", "rack=a", "worker-1"]);
    cluster.ctl_ok(&["node", "update", "--label-add", "rack=b", "worker-2"]);
    cluster.ctl_ok(&["node", "update", "--label-add", "rack=b", "worker-3"]);
    cluster.ctl_ok(&[
        "service",
        "create",
        "--name",
        "web",
        "--replicas",
        "6",
        "--placement-pref",
        "spread=node.labels.rack",
        "web:1",
    ]);
    let counts = tasks_per_node(cluster, "web");
    assert!(counts.values().all(|count| *count == 2), "{counts:?}");
    cluster.ctl_ok(&["service", "scale", "web=3"]);
    let counts = tasks_per_node(cluster, "web");
    assert_eq!(counts.len(), 3, "{counts:?}");
    // Constraints support more operators. A node that no longer matches loses its task, and the reason is reported.
    cluster.ctl_ok(&["node", "update", "--label-add", "cores=16", "worker-1"]);
    cluster.ctl_ok(&["node", "update", "--label-add", "cores=4", "worker-2"]);
    cluster.ctl_ok(&[
        "service",
        "create",
        "--name",
        "big",
        "--constraint",
        "node.labels.cores >= 8",
        "--constraint",
        "node.labels.rack in (a, c)",
        "web:1",
    ]);
    assert_eq!(tasks_per_node(cluster, "big").keys().next().map(String::as_str), Some("worker-1"));
    cluster.ctl_ok(&["node", "update", "--label-add", "cores=2", "worker-1"]);
    until("the task is evicted with the reason", SHORT_TIMEOUT, || {
        let explained = cluster.ctl_ok(&["explain", "big"]);
        let has_reason = cluster.running("big").is_empty() && explained.contains("cores");
        if has_reason { Ok(()) } else { Err(explained) }
    });
}

/// A service preempts tasks of lower priority, unless the priorities are within ten of each other.
#[test]
fn higher_priority_preempts_only_beyond_the_margin() {
    let cluster = Cluster::without_images("preempt", 1, 1, |options| {
        options.worker_args = vec!["--generic-resource".into(), "seat=2".into()];
    });
    cluster.lab().load_image(&cluster_tests::install::web_archive()).expect("the image loads");
    let create = |name: &str, priority: &str| {
        cluster.ctl_ok(&[
            "service",
            "create",
            "--detach",
            "--name",
            name,
            "--priority",
            priority,
            "--generic-resource",
            "seat=1",
            "web:1",
        ]);
    };
    create("low", "10");
    create("mid", "50");
    cluster.wait_running("low", 1, SHORT_TIMEOUT);
    cluster.wait_running("mid", 1, SHORT_TIMEOUT);
    create("close", "55");
    until("the service `close` runs", SHORT_TIMEOUT, || {
        let tasks = cluster.tasks("close");
        match tasks.first() {
            Some(task) if task.observed == "running" => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    assert!(cluster.running("low").is_empty(), "the lowest priority is preempted");
    assert_eq!(cluster.running("mid").len(), 1, "a priority within ten is not preempted");
    let explained = cluster.ctl_ok(&["explain", "low"]);
    assert!(explained.contains("preempt"), "{explained}");
    cluster.ctl_ok(&["service", "rm", "close"]);
    cluster.wait_running("low", 1, SHORT_TIMEOUT);
}

/// A drain fails no request, however slowly the replacement starts. Tasks that fit on no other node stay until the
/// deadline.
fn drain_keeps_services_up_until_deadline(cluster: &Cluster) {
    cluster.ctl_ok(&[
        "service",
        "create",
        "--name",
        "late",
        "--publish",
        "81:80",
        "--env",
        "START_DELAY_MS=2000",
        "--health-http",
        "80/health",
        "--health-start-period",
        "20s",
        "web:1",
    ]);
    let node = cluster.wait_running("late", 1, SHORT_TIMEOUT)[0].node.clone();
    let addresses: Vec<_> = cluster.workers().into_iter().map(|(_, address)| address).collect();
    let traffic = TrafficGenerator::start(cluster, &addresses, 81);
    cluster.ctl_ok(&["node", "drain", &node]);
    for stats in traffic.stop() {
        assert!(stats.failed.is_empty(), "{stats:?}");
    }
    assert_ne!(cluster.running("late")[0].node, node);
    cluster.ctl_ok(&["node", "undrain", &node]);
    cluster.ctl_ok(&["service", "create", "--name", "web", "--replicas", "4", "web:1"]);
    cluster.wait_running("web", 4, SHORT_TIMEOUT);
    let before = tasks_per_node(cluster, "web").get("worker-1").copied().unwrap_or(0);
    let plan = cluster.json(&["node", "drain", "--dry-run", "worker-1"]);
    let steps = plan["steps"].as_array().cloned().unwrap_or_default();
    // The task of `late` may have moved to this node too.
    let is_web_step =
        |step: &Value| step["task"].as_str().is_some_and(|name| name.starts_with("web."));
    let moves = steps.iter().filter(|step| step["action"] == "move" && is_web_step(step));
    assert_eq!(moves.count(), before, "{plan}");
    assert_eq!(cluster.running("web").len(), 4, "a dry run changes nothing");
    cluster.ctl_ok(&["node", "drain", "--deadline", "1m", "worker-1"]);
    assert!(cluster.running("web").iter().all(|task| task.node != "worker-1"));
    cluster.wait_running("web", 4, SHORT_TIMEOUT);
    cluster.ctl_ok(&["node", "update", "--availability", "active", "worker-1"]);
    cluster.ctl_ok(&[
        "service",
        "create",
        "--name",
        "tied",
        "--replicas",
        "2",
        "--constraint",
        "node.hostname==worker-1",
        "web:1",
    ]);
    let stderr = cluster.ctl(&["node", "drain", "--detach", "worker-1"]).stderr;
    assert!(stderr.contains("tied.1 stays until another node can take it"), "{stderr}");
    until("the drain reports why it is waiting", SHORT_TIMEOUT, || {
        let node = cluster.ctl_ok(&["node", "inspect", "worker-1"]);
        if node.contains("tied.2 stays until") { Ok(()) } else { Err(node) }
    });
    assert_eq!(cluster.running("tied").len(), 2);
    cluster.ctl_ok(&["node", "drain", "--detach", "--deadline", "2s", "worker-1"]);
    until("the node is empty", SHORT_TIMEOUT, || {
        let left = cluster.running("tied").len();
        if left == 0 { Ok(()) } else { Err(format!("{left} left")) }
    });
    until("the pending tasks report the drain", SHORT_TIMEOUT, || {
        let explained = cluster.ctl_ok(&["explain", "tied"]);
        if explained.contains("drained") { Ok(()) } else { Err(explained) }
    });
    cluster.ctl_ok(&["node", "undrain", "worker-1"]);
    cluster.ctl_ok(&["service", "rm", "late", "web", "tied"]);
}
