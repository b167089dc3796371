//! Unreachable nodes: the disconnect policies `wait` and `stop-after`, and storms, in which many nodes become
//! unreachable at once.

use std::time::{Duration, Instant};

use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::{Cluster, Task, until};

fn server_count(cluster: &Cluster, node: &str) -> usize {
    let processes = cluster.lab().processes(node).unwrap_or_default();
    processes
        .iter()
        .filter(|process| process.argv.first().is_some_and(|program| program == "/web"))
        .count()
}

fn create_service(cluster: &Cluster, name: &str, flags: &[&str]) -> Task {
    let mut args = vec!["service", "create", "--name", name];
    args.extend(flags);
    args.push("web:1");
    cluster.ctl_ok(&args);
    cluster.wait_running(name, 1, SHORT_TIMEOUT)[0].clone()
}

fn wait_for_node_state(cluster: &Cluster, node: &str, state: &str) {
    until(&format!("{node} is {state}"), SHORT_TIMEOUT, || {
        let nodes = cluster.json(&["node", "ls"]);
        let all = nodes.as_array().cloned().unwrap_or_default();
        let matches = all.iter().any(|row| row["name"] == node && row["state"] == state);
        if matches { Ok(()) } else { Err(format!("{nodes}")) }
    });
}

/// With `--on-disconnect wait`, two instances of a task never run at once.
#[test]
fn wait_policy_never_runs_a_task_twice() {
    let cluster = Cluster::up("wait", 1, 2);
    let task = create_service(&cluster, "web", &["--on-disconnect", "wait"]);
    cluster.lab().partition(&task.node).expect("cut");
    wait_for_node_state(&cluster, &task.node, "down");
    std::thread::sleep(Duration::from_secs(3));
    let other = if task.node == "worker-1" { "worker-2" } else { "worker-1" };
    assert_eq!(server_count(&cluster, &task.node), 1, "the task keeps running");
    assert_eq!(server_count(&cluster, other), 0, "no replacement runs");
    let ps = cluster.ctl_ok(&["service", "ps", "--no-trunc", "web"]);
    assert!(ps.contains("wait"), "the task reports that it is waiting: {ps}");
    cluster.lab().heal(&task.node).expect("heal");
    wait_for_node_state(&cluster, &task.node, "ready");
    until("the same task runs", SHORT_TIMEOUT, || {
        let running = cluster.running("web");
        let same = running.len() == 1 && running[0].id == task.id;
        if same { Ok(()) } else { Err(format!("{running:?}")) }
    });
    // The task is rescheduled only when an operator removes the node.
    cluster.lab().kill(&task.node).expect("power-off");
    wait_for_node_state(&cluster, &task.node, "down");
    cluster.ctl_ok(&["node", "rm", "--force", &task.node]);
    until("the task runs on the other node", SHORT_TIMEOUT, || {
        let running = cluster.running("web");
        let moved = running.len() == 1 && running[0].node == other;
        if moved { Ok(()) } else { Err(format!("{:?}", cluster.tasks("web"))) }
    });
}

/// The replacement starts only after the partitioned worker has stopped its task.
#[test]
fn fenced_task_stops_before_its_replacement_starts() {
    let cluster = Cluster::up("fence", 1, 2);
    let task = create_service(
        &cluster,
        "web",
        &["--on-disconnect", "stop-after=4s", "--stop-grace-period", "1s"],
    );
    let other = if task.node == "worker-1" { "worker-2" } else { "worker-1" };
    let partitioned_at = Instant::now();
    cluster.lab().partition(&task.node).expect("cut");
    let mut stopped = None;
    let mut replaced = None;
    while replaced.is_none() && partitioned_at.elapsed() < Duration::from_secs(40) {
        let (old, new) = (server_count(&cluster, &task.node), server_count(&cluster, other));
        assert!(old + new <= 1, "two copies after {:?}", partitioned_at.elapsed());
        if old == 0 && stopped.is_none() {
            stopped = Some(partitioned_at.elapsed());
        }
        if new == 1 {
            replaced = Some(partitioned_at.elapsed());
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    println!("stopped after {stopped:?}, replaced after {replaced:?}");
    let stopped = stopped.expect("the worker stopped the task");
    assert!(stopped > Duration::from_secs(2), "{stopped:?}");
    assert!(replaced.expect("the task was replaced") > stopped);
    cluster.lab().heal(&task.node).expect("heal");
    wait_for_node_state(&cluster, &task.node, "ready");
    assert_eq!(server_count(&cluster, &task.node), 0);
}

/// When most nodes become unreachable at once, no task is rescheduled, and `cluster info` reports the storm.
#[test]
fn storm_reschedules_nothing_and_resolves_itself() {
    let cluster = Cluster::up("storm", 1, 5);
    cluster.ctl_ok(&["service", "create", "--name", "web", "--replicas", "5", "web:1"]);
    let before = cluster.wait_running("web", 5, SHORT_TIMEOUT);
    let partitioned = ["worker-1", "worker-2", "worker-3"];
    for node in partitioned {
        cluster.lab().partition(node).expect("cut");
    }
    for node in partitioned {
        wait_for_node_state(&cluster, node, "down");
    }
    std::thread::sleep(Duration::from_secs(2));
    assert_eq!(
        server_count(&cluster, "worker-4") + server_count(&cluster, "worker-5"),
        2,
        "nothing moved"
    );
    let info = cluster.ctl_ok(&["cluster", "info"]);
    assert!(info.contains("silent"), "{info}");
    for node in partitioned {
        cluster.lab().heal(node).expect("heal");
    }
    for node in partitioned {
        wait_for_node_state(&cluster, node, "ready");
    }
    let after = cluster.wait_running("web", 5, SHORT_TIMEOUT);
    for task in &after {
        assert!(before.iter().any(|old| old.id == task.id), "{task:?} was moved needlessly");
    }
}
