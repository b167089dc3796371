//! Global services, jobs and schedules on real containers.

use std::collections::BTreeSet;
use std::time::Duration;

use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::{Cluster, Task, until};

fn node_names(tasks: &[Task]) -> BTreeSet<String> {
    tasks.iter().map(|task| task.node.clone()).collect()
}

fn name_set(name_set: &[&str]) -> BTreeSet<String> {
    name_set.iter().map(|name| (*name).to_owned()).collect()
}

fn wait_running_on(cluster: &Cluster, service: &str, expected: &[&str]) -> Vec<Task> {
    until(&format!("{service} on {expected:?}"), SHORT_TIMEOUT, || {
        let running = cluster.running(service);
        let matches = running.len() == expected.len() && node_names(&running) == name_set(expected);
        if matches { Ok(running) } else { Err(format!("{running:?}")) }
    })
    .0
}

/// A global service has one task per node, including nodes that come up later. The task of a drained node is not
/// rescheduled.
#[test]
fn global_service_follows_node_changes() {
    let cluster = Cluster::up("global", 1, 3);
    cluster.lab().kill("worker-3").expect("power-off");
    until("worker-3 is down", SHORT_TIMEOUT, || {
        let output = cluster.ctl_ok(&["node", "inspect", "worker-3", "--output", "json"]);
        if output.contains("down") { Ok(()) } else { Err(output) }
    });
    cluster.ctl_ok(&["service", "create", "--mode", "global", "--name", "agent", "web:1"]);
    let first = wait_running_on(&cluster, "agent", &["worker-1", "worker-2"]);
    cluster.lab().start("worker-3").expect("power-on");
    wait_running_on(&cluster, "agent", &["worker-1", "worker-2", "worker-3"]);

    cluster.ctl_ok(&["node", "update", "--availability", "drain", "worker-2"]);
    wait_running_on(&cluster, "agent", &["worker-1", "worker-3"]);
    // A paused node keeps its task, and does not receive the update.
    cluster.ctl_ok(&["node", "update", "--availability", "pause", "worker-1"]);
    cluster.ctl_ok(&["service", "update", "--detach", "--image", "web:2", "agent"]);
    until("worker-3 has the update", SHORT_TIMEOUT, || {
        let tasks = cluster.json(&["service", "ps", "agent"]);
        let all = tasks.as_array().cloned().unwrap_or_default();
        let updated = all.iter().any(|task| {
            task["node"] == "worker-3"
                && task["image"] == "web:2"
                && task["observed_state"] == "running"
        });
        if updated { Ok(()) } else { Err(format!("{tasks}")) }
    });
    let kept = cluster.running("agent").into_iter().find(|task| task.node == "worker-1");
    let kept = kept.expect("the paused node keeps its task");
    assert!(first.iter().any(|task| task.id == kept.id), "{kept:?}");
    cluster.ctl_ok(&["node", "update", "--availability", "active", "worker-2"]);
    wait_running_on(&cluster, "agent", &["worker-1", "worker-2", "worker-3"]);
    cluster.ctl_fails(
        2,
        &["--replicas"],
        &["service", "create", "--mode", "global", "--replicas", "2", "--name", "no", "web:1"],
    );
}

/// The job runs at most two tasks at once and completes exactly seven, also across a leader failover.
#[test]
fn job_completes_exactly_the_requested_count() {
    let cluster = Cluster::up("job", 3, 2);
    cluster.ctl_ok(&[
        "service",
        "create",
        "--detach",
        "--mode",
        "replicated-job",
        "--replicas",
        "7",
        "--max-concurrent",
        "2",
        "--name",
        "seven",
        "--env",
        "EXIT_AFTER_MS=700",
        "web:1",
    ]);
    let mut killed = false;
    until("seven completions", Duration::from_secs(60), || {
        let output = cluster.ctl(&["service", "ps", "seven", "--output", "json"]);
        let Ok(tasks) = serde_json::from_str::<serde_json::Value>(&output.stdout) else {
            return Err(format!("{output:?}"));
        };
        let all = tasks.as_array().cloned().unwrap_or_default();
        let count = |state: &str| all.iter().filter(|t| t["observed_state"] == state).count();
        assert!(count("running") <= 2, "more than two at once: {tasks}");
        let complete = count("complete");
        assert!(complete <= 7, "overshot: {tasks}");
        if complete >= 2 && !killed {
            killed = true;
            let leader = cluster.leader();
            cluster.lab().kill(&leader).expect("power-off");
        }
        if complete == 7 { Ok(()) } else { Err(format!("{tasks}")) }
    });
    assert!(killed, "the leader was killed in the middle");
    let assert_complete = |expected: usize| {
        let tasks = cluster.tasks("seven");
        let slots: BTreeSet<u64> =
            tasks.iter().filter(|task| task.observed == "complete").map(|task| task.slot).collect();
        assert_eq!(slots.len(), expected, "{tasks:#?}");
    };
    assert_complete(7);
    // A forced update runs the job again.
    cluster.ctl_ok(&["service", "update", "--force", "seven"]);
    assert_complete(7);
    // Failed tasks are retried according to the restart policy, and a job that cannot succeed reports an error.
    let output = cluster.ctl(&[
        "service",
        "create",
        "--mode",
        "replicated-job",
        "--name",
        "never",
        "--env",
        "EXIT_AFTER_MS=50",
        "--env",
        "EXIT_CODE=3",
        "--restart-max-attempts",
        "1",
        "web:1",
    ]);
    assert_eq!(output.code, 1, "{output:?}");
    // A job is terminated after its maximum run duration, and removed after its TTL.
    cluster.ctl_ok(&[
        "service",
        "create",
        "--detach",
        "--mode",
        "replicated-job",
        "--name",
        "long",
        "--max-run-duration",
        "1s",
        "--ttl-after-finished",
        "1s",
        "web:1",
    ]);
    until("the long job is gone", SHORT_TIMEOUT, || {
        let services = cluster.ctl_ok(&["service", "ls"]);
        if services.contains("long") { Err(services) } else { Ok(()) }
    });
}

/// A scheduled launch happens exactly once, although the leader dies just before it is due.
#[test]
fn schedule_launches_once_across_leader_failover() {
    let cluster = Cluster::up("cron", 3, 1);
    cluster.ctl_fails(
        1,
        &["--schedule", "minute"],
        &["service", "create", "--schedule", "61 * * * *", "--name", "bad", "web:1"],
    );
    cluster.ctl_ok(&[
        "service",
        "create",
        "--schedule",
        "* * * * *",
        "--name",
        "tick",
        "--env",
        "EXIT_AFTER_MS=100",
        "web:1",
    ]);
    let launched = |cluster: &Cluster| -> Vec<String> {
        let output = cluster.ctl(&["service", "ls", "--output", "json"]);
        let services: serde_json::Value = serde_json::from_str(&output.stdout).unwrap_or_default();
        let all = services.as_array().cloned().unwrap_or_default();
        all.iter()
            .filter_map(|service| service["name"].as_str().map(str::to_owned))
            .filter(|name| name.starts_with("tick-"))
            .collect()
    };
    // Kill the leader three seconds before the full minute.
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("a date");
    let second = now.as_secs() % 60;
    let wait = if second < 57 { 57 - second } else { 117 - second };
    std::thread::sleep(Duration::from_secs(wait));
    let before = launched(&cluster).len();
    let leader = cluster.leader();
    cluster.lab().kill(&leader).expect("power-off");
    until("the launch", SHORT_TIMEOUT, || {
        let names = launched(&cluster);
        if names.len() == before + 1 { Ok(()) } else { Err(format!("{names:?}")) }
    });
    std::thread::sleep(Duration::from_secs(5));
    assert_eq!(launched(&cluster).len(), before + 1, "launched once");
    cluster.ctl_ok(&["service", "rm", "tick"]);
    until("the launches are removed with the service", SHORT_TIMEOUT, || {
        let names = launched(&cluster);
        if names.is_empty() { Ok(()) } else { Err(format!("{names:?}")) }
    });
}
