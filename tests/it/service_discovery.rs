//! Services reach each other by DNS name, on whichever nodes their tasks run.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use cluster_lab::ExecTarget;
use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::image::load_curl;
use cluster_tests::{Cluster, Task, install, until};

/// Arguments for an idle container in which tests run curl. It is stopped with SIGKILL, because its PID 1 ignores
/// SIGTERM and would use up the grace period.
pub const IDLE_CLIENT: [&str; 7] =
    ["--stop-signal", "KILL", "--entrypoint", "/busybox", "curl:1", "sleep", "1000000"];

const LEASE: Duration = Duration::from_secs(15);

/// Starts a cluster with a web service `db` without published ports, and a client task on each worker. Also returns the
/// client tasks.
fn start_cluster(name: &str) -> (Cluster, Vec<Task>) {
    // With a long lease, workers that are briefly unreachable on a busy host keep their tasks.
    let cluster = Cluster::without_images(name, 1, 2, |options| options.lease = Some(LEASE));
    cluster.lab().load_image(&install::web_archive()).expect("the image loads");
    load_curl(cluster.lab());
    cluster.ctl_ok(&["service", "create", "--name", "db", "--replicas", "2", "--detach", "web:1"]);
    let app = ["service", "create", "--name", "app", "--mode", "global"];
    cluster.ctl_ok(&[&app[..], &IDLE_CLIENT].concat());
    cluster.wait_running("db", 2, SHORT_TIMEOUT);
    let apps = cluster.wait_running("app", 2, SHORT_TIMEOUT);
    (cluster, apps)
}

/// All checks that only create and update services share one lab. Each leaves `db` with two replicas in the network
/// `default`.
#[test]
fn services_are_reachable_by_name_across_nodes() {
    let (cluster, apps) = start_cluster("names");
    name_resolves_on_every_node(&cluster, &apps);
    dnsrr_resolves_to_task_addresses(&cluster, &apps);
    networks_isolate_services(&cluster, &apps);
    encrypted_network_survives_worker_restarts(&cluster);
    update_fails_no_request_by_name(&cluster, &apps);
    dns_and_connections_survive_agent_outage(&cluster);
    network_check_explains_failures(&cluster);
}

#[test]
fn broken_paths_between_workers_are_reported_and_avoided() {
    let (cluster, apps) = start_cluster("broken-paths");
    let nft = |rules: &str| {
        let output = cluster.lab().exec_output("worker-2", &["nft", rules]).expect("nft runs");
        assert!(output.status.success(), "{output:?}");
    };
    let wait_for_warning = |text: &str, is_expected: bool| {
        until(&format!("the warning `{text}` is {is_expected}"), 3 * SHORT_TIMEOUT, || {
            let warnings = cluster.json(&["cluster", "info"])["warnings"].to_string();
            if warnings.contains(text) == is_expected { Ok(()) } else { Err(warnings) }
        });
    };
    // The rules see the packets before the direct path, which bypasses the packet filter.
    let drop_incoming = |condition: &str| {
        nft(&format!(
            "add table netdev test; add chain netdev test incoming {{ type filter hook ingress device eth0 \
             priority -1000; }}; flush chain netdev test incoming; add rule netdev test incoming {condition} drop"
        ));
    };
    drop_incoming(&format!("ip saddr != {}", cluster.address("manager-1")));
    wait_for_warning("worker-1 cannot reach worker-2", true);
    let app = apps.iter().find(|task| task.node == "worker-1").expect("a task");
    for _ in 0..10 {
        http_get(&cluster, app, "db").expect("the local replica answers");
    }

    drop_incoming("meta l4proto != tcp meta length > 1400");
    wait_for_warning("worker-1 loses full-sized packets to worker-2", true);

    nft("delete table netdev test");
    wait_for_warning("worker-2", false);
    name_resolves_on_every_node(&cluster, &apps);
}

/// Runs a command in a task. Returns its stdout, or a description of the failure.
/// The managers treat this lab like a cluster of hundreds of workers.
#[test]
fn large_cluster_serves_with_partial_endpoints() {
    let cluster = Cluster::without_images("partial", 1, 2, |options| {
        options.lease = Some(LEASE);
        options.manager_args = vec!["--full-endpoints-max-nodes=0".to_owned()];
    });
    cluster.lab().load_image(&install::web_archive()).expect("the image loads");
    load_curl(cluster.lab());
    // The second worker has no task, and therefore only three of the backends until it has a client.
    let create = ["service", "create", "--name", "db", "--replicas", "5", "--publish", "8080:80"];
    cluster.ctl_ok(&[&create[..], &["--constraint", "node.hostname==worker-1", "web:1"]].concat());
    let tasks = cluster.wait_running("db", 5, SHORT_TIMEOUT);
    let second = cluster.address("worker-2");
    assert_eq!(cluster.must_get(second, 8080, "/").0, 200);
    let ids = tasks.into_iter().map(|task| task.id).collect();
    cluster.wait_for_backends(second, 8080, &ids, SHORT_TIMEOUT);
    cluster.ctl_ok(&["service", "scale", "db=2"]);

    // Its first task in the network makes it receive the network's other tasks.
    let app = ["service", "create", "--name", "app", "--mode", "global"];
    cluster.ctl_ok(&[&app[..], &IDLE_CLIENT].concat());
    let apps = cluster.wait_running("app", 2, SHORT_TIMEOUT);
    for app in &apps {
        http_get(&cluster, app, "db").expect("the first request succeeds");
    }
    networks_isolate_services(&cluster, &apps);
    encrypted_network_survives_worker_restarts(&cluster);

    // The workers resume their endpoints with a restarted manager, and receive its changes.
    cluster.lab().kill_agent("manager-1").expect("the manager is killed");
    cluster.lab().start_agent("manager-1").expect("the manager starts");
    cluster.leader();
    until("the workers have sessions again", SHORT_TIMEOUT, || {
        apps.iter().try_for_each(|app| http_get(&cluster, app, "db").map(drop))
    });
    update_fails_no_request_by_name(&cluster, &apps);
    let ids =
        cluster.wait_running("db", 2, SHORT_TIMEOUT).into_iter().map(|task| task.id).collect();
    cluster.wait_for_backends(second, 8080, &ids, SHORT_TIMEOUT);
}

fn exec_in(cluster: &Cluster, task: &Task, args: &[&str]) -> Result<String, String> {
    let output = cluster.ctl(&[&["exec", task.id.as_str()], args].concat());
    if output.code == 0 { Ok(output.stdout) } else { Err(format!("{output:?}")) }
}

/// Sends an HTTP request from `task` to the host `name`, and returns the response body.
fn http_get(cluster: &Cluster, task: &Task, name: &str) -> Result<String, String> {
    let url = format!("http://{name}/");
    exec_in(cluster, task, &["/usr/bin/curl", "--silent", "--show-error", "--max-time", "3", &url])
}

fn name_resolves_on_every_node(cluster: &Cluster, apps: &[Task]) {
    for app in apps {
        let mut slots = BTreeSet::new();
        until("both replicas respond as db", SHORT_TIMEOUT, || {
            slots.insert(http_get(cluster, app, "db")?);
            if slots.len() == 2 { Ok(()) } else { Err(format!("{slots:?}")) }
        });
        // A single task is addressed by its slot.
        let first = http_get(cluster, app, "db-1").expect("slot 1");
        assert!(slots.contains(&first), "{first}");
        let unknown = http_get(cluster, app, "dbx").expect_err("there is no such name");
        assert!(unknown.contains("Could not resolve host"), "{unknown}");
    }
}

/// This check must run last, because it moves `db` to another network.
fn network_check_explains_failures(cluster: &Cluster) {
    let check = |to: &str| {
        let output = cluster.ctl(&["network", "check", "app", to]);
        if output.code == 0 { Ok(output.stdout) } else { Err(output.stderr) }
    };
    let report = until("the check succeeds", SHORT_TIMEOUT, || check("db:80")).0;
    assert!(
        report.contains("db.1") && report.contains("db.2") && !report.contains("refuses"),
        "{report}"
    );
    let closed_port = check("db:81").expect_err("the port is closed");
    assert!(closed_port.contains("nothing listens on port 81 of db."), "{closed_port}");
    check("db").expect("without a port, only the route is checked");

    cluster.ctl_ok(&["network", "create", "back"]);
    cluster.ctl_ok(&[
        "service",
        "update",
        "--network-add",
        "back",
        "--network-rm",
        "default",
        "db",
    ]);
    until("the check suggests the missing network", SHORT_TIMEOUT, || match check("db") {
        Err(error) if error.contains("--network-add back app") => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

fn dnsrr_resolves_to_task_addresses(cluster: &Cluster, apps: &[Task]) {
    cluster.ctl_ok(&["service", "update", "--endpoint-mode", "dnsrr", "db"]);
    let task_addresses = |service: &str| -> BTreeSet<String> {
        let tasks = cluster.json(&["service", "ps", service]);
        let tasks = tasks.as_array().expect("tasks").iter();
        let running = tasks.filter(|task| task["observed_state"] == "running");
        running.map(|task| task["address"].as_str().unwrap_or_default().to_owned()).collect()
    };
    let resolve = |name: &str| {
        let stdout = exec_in(cluster, &apps[0], &["/usr/bin/getent", "ahostsv4", name])?;
        Ok::<_, String>(
            stdout.lines().map(|line| line.split(' ').next().unwrap_or("").to_owned()).collect(),
        )
    };
    for name in ["db", "tasks.db"] {
        until("the name resolves to both tasks", SHORT_TIMEOUT, || {
            let resolved: BTreeSet<String> = resolve(name)?;
            if resolved == task_addresses("db") {
                Ok(())
            } else {
                Err(format!("{resolved:?}, not {:?}", task_addresses("db")))
            }
        });
    }
    cluster.ctl_ok(&["service", "update", "--endpoint-mode", "vip", "db"]);
}

/// Sends sequential requests from a task to `db`. The returned output ends with the number of failures.
fn send_requests(cluster: &Cluster, task: &Task, requests: u32) -> Result<String, String> {
    // curl's error messages are printed before the count.
    let request = "/usr/bin/curl -sS --max-time 3 -o /dev/null http://db/ 2>&1 || { failed=$((failed+1)); read up _ < /proc/uptime; echo at $up; }";
    let script = format!(
        "failed=0; for i in $(/busybox seq {requests}); do {request}; done; echo failed $failed"
    );
    exec_in(cluster, task, &["/busybox", "sh", "-c", &script])
}

fn update_fails_no_request_by_name(cluster: &Cluster, apps: &[Task]) {
    until("db responds", SHORT_TIMEOUT, || http_get(cluster, &apps[0], "db"));
    std::thread::scope(|scope| {
        let senders: Vec<_> =
            apps.iter().map(|app| scope.spawn(|| send_requests(cluster, app, 400))).collect();
        cluster.ctl_ok(&["service", "update", "--force", "db"]);
        cluster.ctl_ok(&["service", "scale", "db=4"]);
        cluster.ctl_ok(&["service", "scale", "db=1"]);
        for sender in senders {
            let report = sender.join().expect("a thread");
            assert_eq!(report.as_deref(), Ok("failed 0\n"), "{}", cluster.log_tails());
        }
    });
    cluster.ctl_ok(&["service", "scale", "db=2"]);
}

/// A script that sends requests to `db` forever, and logs the number of responses and every failure.
const REQUEST_LOOP: &str = "n=0; while :; do \
    if /usr/bin/curl -s --max-time 3 -o /dev/null http://db/; then n=$((n+1)); else echo failed after $n; fi; \
    [ $((n%20)) = 0 ] && echo answered $n; done";

fn dns_and_connections_survive_agent_outage(cluster: &Cluster) {
    cluster.ctl_ok(&["service", "update", "--publish-add", "80:80", "db"]);
    let create = ["service", "create", "--name", "caller", "--mode", "global", "--entrypoint"];
    cluster.ctl_ok(&[&create[..], &["/busybox", "curl:1", "sh", "-c", REQUEST_LOOP]].concat());
    let response_count = || {
        let logs = cluster.ctl_ok(&["service", "logs", "caller"]);
        assert!(!logs.contains("failed"), "{logs}");
        let counts = logs.lines().filter_map(|line| line.rsplit_once(" answered ")?.1.parse().ok());
        counts.max().unwrap_or(0)
    };
    let wait_for_responses = |minimum: u64| {
        until("more responses", SHORT_TIMEOUT, || match response_count() {
            count if count >= minimum => Ok(()),
            count => Err(format!("{count} of {minimum}")),
        });
    };
    wait_for_responses(20);
    let before = cluster.running("db");
    let workers = cluster.workers();
    let node = workers[0].1;
    let as_client = |connect: Box<dyn FnOnce() -> std::io::Result<TcpStream> + Send>| {
        cluster
            .lab()
            .in_netns(ExecTarget::Client, connect)
            .expect("a thread")
            .expect("a connection")
    };
    // This request is started before the agents are killed, and completed after they are back.
    let mut connection = as_client(Box::new(move || {
        let mut stream = TcpStream::connect((node, 80))?;
        stream.write_all(b"GET / HTTP/1.1\r\nHost: db\r\n")?;
        Ok(stream)
    }));
    for (worker, _) in &workers {
        cluster.lab().kill_agent(worker).expect("the agent is killed");
    }
    // The outage stays well within the lease, after which the tasks would be replaced.
    for _ in 0..30 {
        let response = cluster.get(node, 80, "/").expect("published ports keep working");
        assert_eq!(response.0, 200);
    }
    for (worker, _) in &workers {
        cluster.lab().start_agent(worker).expect("the agent starts");
    }
    until("the workers are back", SHORT_TIMEOUT, || {
        let output = cluster.ctl(&["exec", "caller", "/busybox", "true"]);
        if output.code == 0 { Ok(()) } else { Err(format!("{output:?}")) }
    });
    wait_for_responses(response_count() + 40);
    connection.write_all(b"Connection: close\r\n\r\n").expect("the connection is open");
    let mut response = String::new();
    connection.read_to_string(&mut response).expect("a response");
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    let ids = |tasks: &[Task]| tasks.iter().map(|task| task.id.clone()).collect::<BTreeSet<_>>();
    assert_eq!(ids(&cluster.running("db")), ids(&before), "no task was replaced");
}

fn networks_isolate_services(cluster: &Cluster, apps: &[Task]) {
    cluster.ctl_ok(&["network", "create", "--subnet", "10.240.7.0/24", "--ipv6", "back"]);
    cluster.ctl_fails(
        1,
        &["10.240.7.0/25", "network back"],
        &["network", "create", "--subnet", "10.240.7.0/25", "x"],
    );
    let create_vault =
        ["service", "create", "--name", "vault", "--network", "back,alias=safe", "web:1"];
    cluster.ctl_ok(&create_vault);
    let gate = ["service", "create", "--name", "gate", "--network", "default", "--network", "back"];
    cluster.ctl_ok(&[&gate[..], &["--dns-search", "corp.example"], &IDLE_CLIENT].concat());
    let gate = &cluster.wait_running("gate", 1, SHORT_TIMEOUT)[0];
    for name in ["vault", "safe", "db", "db.corp.example"] {
        until("the gate reaches both networks", SHORT_TIMEOUT, || http_get(cluster, gate, name));
    }
    let by_ipv6 = ["/usr/bin/curl", "-6", "--silent", "--show-error", "http://vault/"];
    exec_in(cluster, gate, &by_ipv6).expect("the network has IPv6");
    let address = cluster.json(&["service", "ps", "vault"])[0]["address"].clone();
    let address = address.as_str().expect("an address").to_owned();
    assert!(address.starts_with("10.240.7."), "{address}");
    for app in apps {
        let unknown =
            http_get(cluster, app, "vault").expect_err("the service is in another network");
        assert!(unknown.contains("Could not resolve host"), "{unknown}");
        let started = std::time::Instant::now();
        http_get(cluster, app, &address).expect_err("its address is unreachable too");
        assert!(
            started.elapsed().as_secs() < 2,
            "the connection timed out instead of being refused"
        );
    }
    cluster.ctl_fails(1, &["E0114", "vault"], &["network", "rm", "back"]);
    cluster.ctl_fails(
        1,
        &["E0102", "front"],
        &["service", "create", "--network", "front", "web:1"],
    );
    cluster.ctl_ok(&["service", "rm", "vault", "gate"]);
    until("the network is free", SHORT_TIMEOUT, || {
        let output = cluster.ctl(&["network", "rm", "back"]);
        if output.code == 0 { Ok(()) } else { Err(format!("{output:?}")) }
    });
}

/// Creates an encrypted network with a server `vault` and a client task on each worker. Returns the client tasks.
fn create_encrypted_clients(cluster: &Cluster) -> Vec<Task> {
    cluster.ctl_ok(&["network", "create", "--encrypted", "secret"]);
    let network = cluster.json(&["network", "inspect", "secret"]);
    assert_eq!(network["encrypted"], true, "{network}");
    let vault = ["service", "create", "--name", "vault", "--mode", "global", "--network", "secret"];
    cluster.ctl_ok(&[&vault[..], &["web:1"]].concat());
    let create_client =
        ["service", "create", "--name", "guard", "--mode", "global", "--network", "secret"];
    cluster.ctl_ok(&[&create_client[..], &IDLE_CLIENT].concat());
    cluster.wait_running("guard", 2, SHORT_TIMEOUT)
}

fn wait_reach_all_tasks(cluster: &Cluster, clients: &[Task], when: &str) {
    for client in clients {
        let mut responses = BTreeSet::new();
        until(&format!("both tasks respond as vault {when}"), SHORT_TIMEOUT, || {
            responses.insert(http_get(cluster, client, "vault")?);
            if responses.len() == 2 { Ok(()) } else { Err(format!("{responses:?}")) }
        });
    }
}

fn encrypted_network_survives_worker_restarts(cluster: &Cluster) {
    let clients = create_encrypted_clients(cluster);
    wait_reach_all_tasks(cluster, &clients, "at first");
    for (worker, _) in cluster.workers() {
        cluster.lab().kill_agent(&worker).expect("the agent is killed");
        cluster.lab().start_agent(&worker).expect("the agent starts");
    }
    wait_reach_all_tasks(cluster, &clients, "after the restart");
    cluster.ctl_ok(&["service", "rm", "vault", "guard"]);
}

/// A script that moves the node behind a NAT gateway. The gateway takes over the node's address, forwards no
/// unsolicited traffic, and randomizes source ports.
const NAT_SCRIPT: &str = r#"
set -e
gate=/run/gate
touch $gate
unshare --net=$gate true
there() { nsenter --net=$gate "$@"; }
ip link set eth0 netns $gate
there ip link add inner type veth peer name eth0 netns $$
there ip address add "$1/24" dev eth0
there ip address add 192.168.50.1/24 dev inner
there ip link set eth0 up
there ip link set inner up
there sh -c 'echo 1 > /proc/sys/net/ipv4/ip_forward'
there nft 'add table gate; add chain gate out { type nat hook postrouting priority 100; }
           add rule gate out oifname eth0 masquerade random'
ip address add 192.168.50.2/24 dev eth0
ip link set eth0 up
ip route add default via 192.168.50.1
"#;

#[test]
fn encrypted_network_reaches_worker_behind_nat() {
    // As the manual describes, such a worker advertises its public address.
    let cluster = Cluster::without_images("names-translated", 1, 2, |options| {
        options.workers_with_advertise = vec!["worker-2".to_owned()];
    });
    cluster.lab().load_image(&install::web_archive()).expect("the image loads");
    load_curl(cluster.lab());
    let address = cluster.address("worker-2").to_string();
    let setup_nat = ["sh", "-c", NAT_SCRIPT, "sh", &address];
    let output =
        cluster.lab().exec_output(ExecTarget::Node("worker-2"), &setup_nat).expect("a gateway");
    assert!(output.status.success(), "{output:?}");
    cluster.lab().kill_agent("worker-2").expect("the agent is killed");
    cluster.lab().start_agent("worker-2").expect("the agent starts");
    wait_reach_all_tasks(&cluster, &create_encrypted_clients(&cluster), "through the gateway");
}
