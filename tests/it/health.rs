//! Behaviour that workers implement locally: probes, host ports, connection draining and self-fencing.

use std::time::{Duration, Instant};

use cluster_lab::ExecTarget;
use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::{Cluster, http, until};

/// The readiness probe controls traffic, the liveness probe restarts the task, and the image's HEALTHCHECK applies.
#[test]
fn readiness_gates_traffic_and_liveness_restarts() {
    let cluster = Cluster::up("health", 1, 2);
    cluster.ctl_ok(&[
        "service",
        "create",
        "--name",
        "web",
        "--publish",
        "80:80",
        "--health-http",
        "80/health",
        "--health-interval",
        "200ms",
        "--health-retries",
        "3",
        "--readiness-http",
        "80/ready",
        "--readiness-interval",
        "200ms",
        "--readiness-retries",
        "1",
        "web:1",
    ]);
    let before = cluster.wait_running("web", 1, SHORT_TIMEOUT);
    let address = cluster.address(&before[0].node);
    until("a response", SHORT_TIMEOUT, || cluster.get(address, 80, "/"));
    cluster.get(address, 80, "/unready").expect("the server accepts the request");
    until("no more traffic", SHORT_TIMEOUT, || match cluster.get(address, 80, "/") {
        Ok(_) => Err("still responds".to_owned()),
        Err(_) => Ok(()),
    });
    let still = cluster.running("web");
    assert_eq!(still[0].id, before[0].id, "readiness restarts nothing");
    let ps = cluster.ctl_ok(&["service", "ps", "web"]);
    assert!(ps.contains("not ready"), "{ps}");
    // The task gets no traffic, so it is made ready from inside its own network namespace.
    mark_ready(&cluster, &before[0].node);
    until("traffic again", SHORT_TIMEOUT, || cluster.get(address, 80, "/"));
    cluster.get(address, 80, "/unhealthy").expect("the server accepts the request");
    let (after, _) = until("a new task", SHORT_TIMEOUT, || {
        let running = cluster.running("web");
        let replaced = running.len() == 1 && running[0].id != before[0].id;
        if replaced { Ok(running) } else { Err(format!("{running:?}")) }
    });
    let dead = cluster.tasks("web").into_iter().find(|task| task.id == before[0].id);
    let dead = dead.expect("history");
    assert_eq!(dead.observed, "failed");
    assert!(dead.error.contains("unhealthy"), "{dead:?} {after:?}");

    // The image's own HEALTHCHECK applies.
    cluster.ctl_ok(&["service", "create", "--name", "own", "--publish", "81:80", "web:checked"]);
    let before = cluster.wait_running("own", 1, SHORT_TIMEOUT);
    let address = cluster.address(&before[0].node);
    until("the server accepts the request", SHORT_TIMEOUT, || {
        cluster.get(address, 81, "/unhealthy")
    });
    until("replaced", SHORT_TIMEOUT, || {
        let running = cluster.running("own");
        let replaced = running.len() == 1 && running[0].id != before[0].id;
        if replaced { Ok(()) } else { Err(format!("{:?}", cluster.tasks("own"))) }
    });
}

/// Makes the example server on `node` ready, with a request from inside its container's network namespace.
fn mark_ready(cluster: &Cluster, node: &str) {
    let processes = cluster.lab().processes(node).expect("processes");
    let server = processes
        .iter()
        .find(|process| process.argv.first().is_some_and(|program| program == "/web"))
        .expect("the server");
    let net = format!("--net=/proc/{}/ns/net", server.pid);
    let output = std::process::Command::new("nsenter")
        .args([net.as_str(), "--", "bash", "-c"])
        .arg("exec 3<>/dev/tcp/127.0.0.1/80; printf 'GET /readied HTTP/1.1\\r\\nHost: web\\r\\nConnection: close\\r\\n\\r\\n' >&3; cat <&3")
        .output()
        .expect("nsenter runs");
    assert!(String::from_utf8_lossy(&output.stdout).contains("200"), "{output:?}");
}

/// A health check that hangs is killed together with its children. A task that starts slowly is not killed.
#[test]
fn hung_check_is_killed_and_slow_start_tolerated() {
    let cluster = Cluster::up("hang", 1, 1);
    cluster.ctl_ok(&[
        "service",
        "create",
        "--detach",
        "--name",
        "hang",
        "--health-cmd",
        // The exec form is needed because the image has no shell.
        r#"["/web", "hang"]"#,
        "--health-interval",
        "200ms",
        "--health-timeout",
        "300ms",
        "--health-retries",
        "6",
        "--restart-condition",
        "none",
        "web:1",
    ]);
    // While the container runs, only the processes of the current check may exist.
    let started = std::time::Instant::now();
    let mut max_hanging = 0;
    while started.elapsed() < Duration::from_millis(1500) {
        let processes = cluster.lab().processes("worker-1").unwrap_or_default();
        let hanging =
            processes.iter().filter(|process| process.argv.iter().any(|arg| arg == "hang"));
        let hanging = hanging.count();
        assert!(hanging <= 4, "{hanging} processes of checks are left: {processes:?}");
        max_hanging = max_hanging.max(hanging);
        std::thread::sleep(Duration::from_millis(20));
    }
    assert!(max_hanging > 0, "the check never ran");
    until("the task fails", SHORT_TIMEOUT, || {
        let tasks = cluster.tasks("hang");
        match tasks.first() {
            Some(task) if task.observed == "failed" => Ok(()),
            _ => Err(format!("{tasks:?}")),
        }
    });
    until("no hanging process", SHORT_TIMEOUT, || {
        let processes = cluster.lab().processes("worker-1").expect("processes");
        let left = processes.iter().filter(|process| process.argv.iter().any(|arg| arg == "hang"));
        if left.count() == 0 { Ok(()) } else { Err(format!("{processes:?}")) }
    });
    cluster.ctl_ok(&[
        "service",
        "create",
        "--name",
        "slow",
        "--env",
        "START_DELAY_MS=4000",
        "--health-http",
        "80/health",
        "--health-interval",
        "200ms",
        "--health-retries",
        "2",
        "--startup-http",
        "80/health",
        "--startup-interval",
        "200ms",
        "--startup-retries",
        "100",
        "web:1",
    ]);
    assert_eq!(cluster.tasks("slow").len(), 1, "the task was restarted");
}

#[test]
fn host_port_serves_only_the_local_task() {
    let cluster = Cluster::up("hostport", 1, 2);
    cluster.ctl_ok(&[
        "service",
        "create",
        "--detach",
        "--name",
        "web",
        "--replicas",
        "3",
        "--publish",
        "mode=host,published=8080,target=80",
        "web:1",
    ]);
    let running = cluster.wait_running("web", 2, SHORT_TIMEOUT);
    assert_ne!(running[0].node, running[1].node);
    for task in &running {
        let address = cluster.address(&task.node);
        let (body, _) =
            until("the node's own task", SHORT_TIMEOUT, || cluster.get(address, 8080, "/"));
        assert!(body.1.contains(&task.id), "{body:?}");
    }
    until("the third task reports the port conflict", SHORT_TIMEOUT, || {
        let tasks = cluster.tasks("web");
        let is_pending =
            tasks.iter().any(|task| task.node.is_empty() && task.message.contains("8080"));
        if is_pending { Ok(()) } else { Err(format!("{tasks:?}")) }
    });
    let explained = cluster.ctl_ok(&["explain", "web"]);
    assert!(explained.contains("8080"), "{explained}");
}

/// A request in flight completes although its task is being stopped, within the drain timeout.
#[test]
fn in_flight_requests_finish_before_the_stop_signal() {
    let cluster = Cluster::up("drainconn", 1, 2);
    cluster.ctl_ok(&[
        "service",
        "create",
        "--name",
        "web",
        "--publish",
        "80:80",
        "--drain-timeout",
        "10s",
        "--stop-grace-period",
        "1s",
        "--env",
        "IGNORE_TERM=1",
        "web:1",
    ]);
    let before = cluster.wait_running("web", 1, SHORT_TIMEOUT);
    let address = cluster.address(&before[0].node);
    until("a response", SHORT_TIMEOUT, || cluster.get(address, 80, "/"));
    let slow = cluster.lab().in_netns(ExecTarget::Client, move || {
        std::thread::spawn(move || {
            (http::get_with_timeout(address, 80, "/slow?ms=3000", SHORT_TIMEOUT), Instant::now())
        })
    });
    let slow = slow.expect("inside the lab");
    std::thread::sleep(Duration::from_millis(500));
    cluster.ctl_ok(&["service", "scale", "--detach", "web=0"]);
    let (response, _) = slow.join().expect("the request ends");
    let (status, body) = response.expect("the response is complete");
    assert_eq!(status, 200, "{body}");
    until("the task is gone", SHORT_TIMEOUT, || {
        let tasks = cluster.tasks("web");
        let alive = tasks.iter().filter(|task| task.observed == "running").count();
        if alive == 0 { Ok(()) } else { Err(format!("{tasks:?}")) }
    });
}
