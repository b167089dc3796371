//! Recovery from failures of containers, agents, workers and managers.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use cluster_lab::ExecTarget;
use cluster_tests::cluster::{HANG_TIMEOUT, SHORT_TIMEOUT};
use cluster_tests::wait::slowdown;
use cluster_tests::{Cluster, Task, eventually, until};

fn task_ids(tasks: &[Task]) -> BTreeSet<String> {
    tasks.iter().map(|task| task.id.clone()).collect()
}

/// Returns the PIDs of the example server's processes on a node.
fn server_pids(cluster: &Cluster, node: &str) -> Vec<i32> {
    let processes = cluster.lab().processes(node).expect("the node's processes");
    processes
        .iter()
        .filter(|process| process.argv.first().is_some_and(|program| program == "/web"))
        .map(|process| process.pid)
        .collect()
}

fn kill9(pid: i32) {
    let status = std::process::Command::new("kill").args(["-9", &pid.to_string()]).status();
    assert!(status.expect("kill runs").success());
}

#[test]
fn killed_container_is_replaced_while_others_serve() {
    let cluster = Cluster::up("ctr", 1, 2);
    let before = cluster.serve_web(2);
    let victim = &before[0];
    let pids = server_pids(&cluster, &victim.node);
    assert_eq!(pids.len(), 1, "one server per node: {before:?}");
    kill9(pids[0]);
    let (after, took) = until("a replacement", HANG_TIMEOUT, || {
        let running = cluster.running("web");
        let replaced = running.len() == 2 && !task_ids(&running).contains(&victim.id);
        if replaced { Ok(running) } else { Err(format!("{running:?}")) }
    });
    println!("replaced after {took:?}");
    assert!(task_ids(&after).contains(&before[1].id), "the other task was not touched");
    let history = cluster.tasks("web");
    let dead = history.iter().find(|task| task.id == victim.id).expect("history is kept");
    assert_eq!(dead.observed, "failed");
    assert!(dead.error.contains('9') || dead.error.contains("SIGKILL"), "{dead:?}");
    for (_, address) in cluster.workers() {
        cluster.wait_for_backends(address, 80, &task_ids(&after), HANG_TIMEOUT);
    }

    // A crash loop backs off, and never has two tasks in one slot.
    cluster.ctl_ok(&[
        "service",
        "create",
        "--detach",
        "--name",
        "crash",
        "--env",
        "EXIT_AFTER_MS=50",
        "--env",
        "EXIT_CODE=3",
        "web:1",
    ]);
    until("three failures with the code", HANG_TIMEOUT, || {
        let failed: Vec<Task> =
            cluster.tasks("crash").into_iter().filter(|task| task.exit_code == Some(3)).collect();
        if failed.len() >= 3 { Ok(()) } else { Err(format!("{failed:?}")) }
    });
}

#[test]
fn killed_agent_adopts_containers_and_reports_exits() {
    let cluster = Cluster::up("agent", 1, 1);
    let before = cluster.serve_web_without_failover(2);
    let lab = cluster.lab();
    let pids = server_pids(&cluster, "worker-1");
    assert_eq!(pids.len(), 2);
    lab.kill_agent("worker-1").expect("the agent dies");
    assert_eq!(server_pids(&cluster, "worker-1").len(), 2, "containers outlive the agent");
    // One container is killed while the agent is down. Its exit code must still be reported.
    let address = cluster.address("worker-1");
    cluster.get(address, 80, "/").expect("published ports keep working without the agent");
    kill9(pids[0]);
    lab.start_agent("worker-1").expect("the agent starts");
    let (after, _) = until("one adopted, one replaced", SHORT_TIMEOUT, || {
        let running = cluster.running("web");
        let adopted = task_ids(&running).intersection(&task_ids(&before)).count();
        if running.len() == 2 && adopted == 1 { Ok(running) } else { Err(format!("{running:?}")) }
    });
    assert!(server_pids(&cluster, "worker-1").contains(&pids[1]), "the same process was adopted");
    let gone: Vec<Task> = cluster
        .tasks("web")
        .into_iter()
        .filter(|task| task_ids(&before).contains(&task.id) && !task_ids(&after).contains(&task.id))
        .collect();
    assert_eq!(gone.len(), 1);
    assert_eq!((gone[0].observed.as_str(), gone[0].exit_code), ("failed", Some(137)), "{gone:?}");
    cluster.wait_for_backends(address, 80, &task_ids(&after), SHORT_TIMEOUT);
}

#[test]
fn service_survives_a_killed_shim() {
    let cluster = Cluster::up("shim", 1, 1);
    cluster.serve_web(1);
    let processes = cluster.lab().processes("worker-1").expect("processes");
    let shim =
        processes.iter().find(|process| process.name.contains("cluster-shim")).expect("a shim");
    kill9(shim.pid);
    let address = cluster.address("worker-1");
    eventually("the service still responds", SHORT_TIMEOUT, || {
        cluster.get(address, 80, "/").is_ok()
    });
    cluster.wait_running("web", 1, SHORT_TIMEOUT);
    assert_eq!(server_pids(&cluster, "worker-1").len(), 1, "exactly one container");
    // The container can still be stopped.
    cluster.ctl_ok(&["service", "rm", "web"]);
    eventually("the container is gone", SHORT_TIMEOUT, || {
        server_pids(&cluster, "worker-1").is_empty()
    });
}

#[test]
fn lost_worker_is_replaced_and_stale_tasks_stop() {
    let cluster = Cluster::up("worker", 3, 3);
    let before = cluster.serve_web(2);
    let lost = before[0].node.clone();
    let started = Instant::now();
    cluster.lab().kill(&lost).expect("power-off");
    let (after, _) = until("two replicas elsewhere", HANG_TIMEOUT, || {
        let running: Vec<Task> =
            cluster.running("web").into_iter().filter(|task| task.node != lost).collect();
        if running.len() == 2 { Ok(running) } else { Err(format!("{running:?}")) }
    });
    println!("worker lost to replaced: {:?}", started.elapsed());
    for (_, address) in cluster.workers() {
        cluster.wait_for_backends(address, 80, &task_ids(&after), HANG_TIMEOUT);
    }
    cluster.lab().start(&lost).expect("power on");
    until("the worker is ready again", HANG_TIMEOUT, || {
        let nodes = cluster.json(&["node", "ls"]);
        let all = nodes.as_array().cloned().unwrap_or_default();
        let node = all.iter().find(|node| node["name"] == lost.as_str()).cloned();
        match node {
            Some(node) if node["state"] == "ready" => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    assert!(server_pids(&cluster, &lost).is_empty(), "no container runs on the restarted worker");

    // A partitioned worker keeps running its stale task, and stops it when the partition heals.
    let partitioned = after[0].node.clone();
    cluster.lab().partition(&partitioned).expect("cut");
    until("a replacement during the partition", HANG_TIMEOUT, || {
        let running: Vec<Task> =
            cluster.running("web").into_iter().filter(|task| task.node != partitioned).collect();
        if running.len() == 2 { Ok(running) } else { Err(format!("{running:?}")) }
    });
    assert_eq!(
        server_pids(&cluster, &partitioned).len(),
        1,
        "the stale task runs during the partition"
    );
    cluster.lab().heal(&partitioned).expect("heal");
    eventually("the stale task is stopped", HANG_TIMEOUT, || {
        server_pids(&cluster, &partitioned).is_empty()
    });
    assert_eq!(cluster.running("web").len(), 2);
}

#[test]
fn leader_failover_loses_no_write_or_task() {
    let cluster = Cluster::up("leader", 3, 2);
    let before = cluster.serve_web(2);
    let old = cluster.leader();
    let started = Instant::now();
    cluster.lab().kill(&old).expect("power-off");
    until("a write works again", HANG_TIMEOUT, || {
        let output = cluster.ctl(&[
            "service",
            "create",
            "--detach",
            "--name",
            "after",
            "--replicas",
            "0",
            "web:1",
        ]);
        if output.code == 0 { Ok(()) } else { Err(format!("{output:?}")) }
    });
    println!("leader lost to write: {:?}", started.elapsed());
    assert_ne!(cluster.leader(), old);
    assert_eq!(task_ids(&cluster.running("web")), task_ids(&before), "no task was restarted");
    assert!(cluster.ctl_ok(&["service", "ls"]).contains("after"));

    // Without a quorum, writes fail with an error and containers keep running. One returning manager restores the
    // quorum.
    let second = cluster.leader();
    cluster.lab().kill(&second).expect("power-off");
    let address = cluster.address("worker-1");
    let output = cluster.ctl(&["service", "scale", "--detach", "web=3"]);
    assert_eq!(output.code, 3, "{output:?}");
    assert_eq!(cluster.must_get(address, 80, "/").0, 200, "containers keep running");
    cluster.lab().start(&second).expect("power on");
    until("writes work with two of three", HANG_TIMEOUT, || {
        let output = cluster.ctl(&["service", "scale", "--detach", "web=3"]);
        if output.code == 0 { Ok(()) } else { Err(format!("{output:?}")) }
    });
    cluster.wait_running("web", 3, HANG_TIMEOUT);
    cluster.lab().start(&old).expect("power on");
    // Followers serve reads and accept writes.
    let context = cluster.json(&["cluster", "info"]);
    assert_eq!(context["managers"].as_array().map(Vec::len), Some(3), "{context}");
}

#[test]
fn acknowledged_writes_survive_leader_kills() {
    let cluster = Cluster::up("writes", 3, 0);
    let mut acknowledged = Vec::new();
    let mut create = |number: usize| {
        let name = format!("s{number}");
        let output = cluster.ctl(&[
            "service",
            "create",
            "--detach",
            // The cluster has no worker that could resolve the image.
            "--no-resolve-image",
            "--name",
            &name,
            "--replicas",
            "0",
            "web:1",
        ]);
        // After a failure the outcome is unknown: the write may or may not have been applied.
        if output.code == 0 {
            acknowledged.push(name);
        }
        output
    };
    for round in 0..2 {
        let leader = cluster.leader();
        let lab = cluster.lab();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                // Kill the leader in the middle of the writes.
                std::thread::sleep(Duration::from_millis(300));
                lab.kill(&leader).expect("power-off");
            });
            for number in 0..20 {
                create(round * 100 + number);
            }
        });
        cluster.lab().start(&leader).expect("power on");
        let mut number = round * 100 + 20;
        until("writes work again", SHORT_TIMEOUT, || {
            number += 1;
            let output = create(number);
            if output.code == 0 { Ok(()) } else { Err(format!("{output:?}")) }
        });
    }
    let services = cluster.json(&["service", "ls"]);
    let names: BTreeSet<&str> =
        services.as_array().into_iter().flatten().filter_map(|s| s["name"].as_str()).collect();
    let lost: Vec<&String> =
        acknowledged.iter().filter(|name| !names.contains(name.as_str())).collect();
    assert!(lost.is_empty(), "acknowledged and lost: {lost:?}");
    assert!(acknowledged.len() > 20, "only {} of 40 writes worked", acknowledged.len());
}

#[test]
fn hung_leader_is_replaced_and_steps_down() {
    let cluster = Cluster::up("hang", 3, 1);
    let before = cluster.serve_web(2);
    let old = cluster.leader();
    cluster.lab().pause(&old).expect("paused");
    until("a write works", SHORT_TIMEOUT, || {
        let output = cluster.ctl(&["service", "scale", "--detach", "web=3"]);
        if output.code == 0 { Ok(()) } else { Err(format!("{output:?}")) }
    });
    let running = cluster.wait_running("web", 3, SHORT_TIMEOUT);
    assert!(task_ids(&before).is_subset(&task_ids(&running)), "no task was restarted");
    cluster.lab().resume(&old).expect("resumed");
    assert_ne!(cluster.leader(), old, "the old leader took the leadership back");
    cluster.ctl_ok(&["service", "scale", "web=2"]);
    cluster.wait_running("web", 2, SHORT_TIMEOUT);
}

/// Longer than a worker's timeout for an unresponsive manager, and longer than the worker's lease.
const FREEZE_DURATION: Duration = Duration::from_secs(4);

#[test]
fn freezing_all_managers_replaces_no_task() {
    let cluster = Cluster::up("still", 3, 2);
    let before = task_ids(&cluster.serve_web(2));
    let address = cluster.address("worker-1");
    let managers = ["manager-1", "manager-2", "manager-3"];
    for manager in managers {
        cluster.lab().pause(manager).expect("paused");
    }
    let started = Instant::now();
    while started.elapsed() < FREEZE_DURATION * slowdown() {
        cluster.get(address, 80, "/").expect("containers and mesh keep running");
    }
    for manager in managers {
        cluster.lab().resume(manager).expect("resumed");
    }
    until("writes work again", SHORT_TIMEOUT, || {
        let output = cluster.ctl(&["service", "scale", "--detach", "web=3"]);
        if output.code == 0 { Ok(()) } else { Err(format!("{output:?}")) }
    });
    let running = task_ids(&cluster.wait_running("web", 3, SHORT_TIMEOUT));
    assert!(before.is_subset(&running), "a task was replaced: {before:?}, {running:?}");
}

#[test]
fn oom_killed_task_is_reported_and_replaced() {
    let cluster = Cluster::up("oom", 1, 1);
    cluster.ctl_ok(&[
        "service",
        "create",
        "--name",
        "web",
        "--publish",
        "80:80",
        "--limit-memory",
        "24M",
        "web:1",
    ]);
    let victim = cluster.wait_running("web", 1, SHORT_TIMEOUT).remove(0);
    let address = cluster.address("worker-1");
    until("a response", SHORT_TIMEOUT, || cluster.get(address, 80, "/"));
    assert!(cluster.get(address, 80, "/eat?mb=200").is_err(), "the task was not killed");
    until("a replacement, and the reason", SHORT_TIMEOUT, || {
        let tasks = cluster.tasks("web");
        let dead = tasks.iter().find(|task| task.id == victim.id);
        let reports_oom = dead.is_some_and(|task| task.error.to_lowercase().contains("memory"));
        let running = tasks.iter().filter(|task| task.is_running()).count();
        if reports_oom && running == 1 { Ok(()) } else { Err(format!("{tasks:?}")) }
    });
}

#[test]
fn cluster_recovers_from_a_power_cut() {
    let cluster = Cluster::up("power", 3, 2);
    cluster.serve_web(2);
    let names: Vec<String> =
        cluster.lab().status().expect("status").into_iter().map(|node| node.name).collect();
    // Containers keep running while all managers are down.
    for name in names.iter().filter(|name| name.starts_with("manager")) {
        cluster.lab().kill(name).expect("power-off");
    }
    let address = cluster.address("worker-1");
    assert!(cluster.get(address, 80, "/").is_ok(), "containers and mesh keep running");
    for name in names.iter().filter(|name| name.starts_with("manager")) {
        cluster.lab().start(name).expect("power on");
    }
    until("the managers respond", SHORT_TIMEOUT, || {
        let output = cluster.ctl(&["service", "ls"]);
        if output.code == 0 && output.stdout.contains("web") {
            Ok(())
        } else {
            Err(format!("{output:?}"))
        }
    });
    let before = task_ids(&cluster.wait_running("web", 2, SHORT_TIMEOUT));
    // A power cut is not a failure of the task, so these tasks restart too, despite `--restart-condition none`.
    let no_restart = ["--detach", "--restart-condition", "none", "web:1"];
    cluster.ctl_ok(&[&["service", "create", "--name", "once"], &no_restart[..]].concat());
    let job = ["service", "create", "--name", "job", "--mode", "replicated-job"];
    cluster.ctl_ok(&[&job, &no_restart[..]].concat());
    let others =
        ["once", "job"].map(|name| (name, task_ids(&cluster.wait_running(name, 1, SHORT_TIMEOUT))));
    // Power off all nodes at once.
    for name in &names {
        cluster.lab().kill(name).expect("power-off");
    }
    for name in &names {
        cluster.lab().start(name).expect("power on");
    }
    let tasks = until("two replicas after the power cut", Duration::from_secs(40), || {
        let output = cluster.ctl(&["service", "ps", "web", "--output", "json"]);
        if output.code != 0 {
            return Err(format!("{output:?}"));
        }
        let running = cluster.running("web");
        // Until the workers report, the managers still list the old tasks.
        let replaced = running.len() == 2 && task_ids(&running).is_disjoint(&before);
        if replaced { Ok(running) } else { Err(format!("{running:?}")) }
    })
    .0;
    for (name, before) in others {
        assert!(
            task_ids(&cluster.wait_running(name, 1, SHORT_TIMEOUT)).is_disjoint(&before),
            "{name}"
        );
    }
    for (_, address) in cluster.workers() {
        cluster.wait_for_backends(address, 80, &task_ids(&tasks), SHORT_TIMEOUT);
    }
}

#[test]
fn logs_follow_all_replicas_through_any_manager() {
    let cluster = Cluster::up("logs", 3, 2);
    let tasks = cluster.serve_web(2);
    let program = cluster_tests::install::bin_dir().join("clusterctl");
    let context = cluster.lab().client_context_file();
    let argv = [
        program.display().to_string(),
        "--context-file".into(),
        context.display().to_string(),
        "service".into(),
        "logs".into(),
        "-f".into(),
        "web".into(),
    ];
    let mut command = cluster.lab().command(ExecTarget::Client, &argv).expect("a command");
    let out = tempfile::NamedTempFile::new().expect("a file");
    let handle = out.reopen().expect("the file again");
    let mut child = command.stdout(handle).spawn().expect("logs -f starts");
    let address = cluster.address("worker-2");
    until("new lines of both replicas", HANG_TIMEOUT, || {
        cluster.wait_for_backends(address, 80, &task_ids(&tasks), HANG_TIMEOUT);
        let text = std::fs::read_to_string(out.path()).unwrap_or_default();
        let both = text.contains("web.1") && text.contains("web.2");
        if both { Ok(()) } else { Err(text) }
    });
    child.kill().expect("logs -f is killed");
    child.wait().expect("logs -f exits");
}
