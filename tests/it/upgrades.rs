//! Restarts every daemon of a cluster in turn, as an upgrade does, while writes and requests continue.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cluster_lab::{ExecTarget, NodeRole, NodeState};
use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::released::{DAEMONS, link_binaries};
use cluster_tests::traffic::TrafficStats;
use cluster_tests::{Cluster, CommandOutput, Task, TrafficGenerator, install, until};

/// The start time of each example server process, by node and PID.
pub type ServerProcesses = BTreeMap<(String, i32), String>;

pub fn server_processes(cluster: &Cluster) -> ServerProcesses {
    let mut found = ServerProcesses::new();
    for (node, _) in cluster.workers() {
        for process in cluster.lab().processes(&node).expect("the node's processes") {
            if process.argv.first().is_some_and(|program| program == "/web") {
                found.insert((node.clone(), process.pid), start_time(process.pid));
            }
        }
    }
    found
}

/// Returns the kernel's start time of a process. Together with the PID, it identifies the process uniquely.
fn start_time(pid: i32) -> String {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("the process exists");
    let fields = stat.rsplit_once(')').expect("a stat line").1;
    fields.split_ascii_whitespace().nth(19).expect("a start time").to_owned()
}

pub fn running_nodes(cluster: &Cluster, role: NodeRole) -> Vec<String> {
    let status = cluster.lab().status().expect("the lab's status");
    let with_role = status.into_iter().filter(|node| node.role == role);
    with_role.filter(|node| node.state == NodeState::Running).map(|node| node.name).collect()
}

/// Stops a node's daemon gracefully, waits for it to exit, and starts it again.
pub fn restart_daemon(cluster: &Cluster, node: &str, program: &str) {
    let took = cluster.stop_agent(node, program);
    println!("{node}: {program} exited after {took:?}");
    cluster.lab().start_agent(node).expect("the agent starts");
}

/// Waits until `node ls` lists `count` nodes as reachable managers or ready nodes.
pub fn wait_for_healthy_nodes(cluster: &Cluster, count: usize) {
    until("all nodes are healthy", SHORT_TIMEOUT, || {
        let nodes = cluster.json(&["node", "ls"]);
        let all = nodes.as_array().cloned().unwrap_or_default();
        let healthy = all.iter().filter(|node| {
            matches!(node["manager_status"].as_str(), Some("leader" | "reachable"))
                || node["state"] == "ready"
        });
        if healthy.count() == count { Ok(()) } else { Err(format!("{nodes}")) }
    });
}

/// Creates services in a loop with the `clusterctl` in `bin_dir`, until `stop` is set.
pub fn write_until_stopped(
    cluster: &Cluster,
    bin_dir: &Path,
    prefix: &str,
    stop: &AtomicBool,
    done: &Mutex<Vec<(String, CommandOutput)>>,
) {
    for number in 0.. {
        if stop.load(Ordering::Acquire) {
            return;
        }
        let name = format!("{prefix}{number}");
        let args = ["service", "create", "--detach", "--name", &name, "--replicas", "0", "web:1"];
        let context = cluster.lab().client_context_file();
        let output = cluster.ctl_of_build(bin_dir, ExecTarget::Client, &context, &args);
        done.lock().expect("not poisoned").push((name, output));
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Describes each failed request, with its address and time.
pub fn failed_requests(all_stats: &[TrafficStats]) -> Vec<String> {
    let all = all_stats.iter().flat_map(|stats| {
        stats.failed.iter().map(|(at, error)| format!("{} after {at:?}: {error}", stats.address))
    });
    all.collect()
}

#[test]
fn rolling_restart_fails_no_write_and_restarts_no_container() {
    let cluster = Cluster::up("roll", 3, 3);
    let tasks = cluster.serve_web(3);
    let workers = cluster.workers();
    for (_, address) in &workers {
        until("a response", SHORT_TIMEOUT, || cluster.get(*address, 80, "/"));
    }
    let before = server_processes(&cluster);
    assert_eq!(before.len(), 3, "{before:?}");

    let (stop, done) = (AtomicBool::new(false), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        // Stop the writers even if an assertion below fails.
        let _stop = StopOnDrop(&stop);
        for prefix in ["a", "b"] {
            let (cluster, stop, done) = (&cluster, &stop, &done);
            scope.spawn(move || {
                write_until_stopped(cluster, &install::bin_dir(), prefix, stop, done)
            });
        }
        let addresses: Vec<_> = workers.iter().map(|(_, address)| *address).collect();
        let traffic = TrafficGenerator::start(&cluster, &addresses, 80);
        for manager in running_nodes(&cluster, NodeRole::Manager) {
            restart_daemon(&cluster, &manager, "cluster-manager");
            wait_for_healthy_nodes(&cluster, 6);
        }
        assert_eq!(
            failed_requests(&traffic.stop()),
            Vec::<String>::new(),
            "while managers restarted"
        );
        for (worker, address) in &workers {
            let others: Vec<_> =
                addresses.iter().copied().filter(|other| other != address).collect();
            let traffic = TrafficGenerator::start(&cluster, &others, 80);
            restart_daemon(&cluster, worker, "cluster-worker");
            wait_for_healthy_nodes(&cluster, 6);
            until("the restarted worker responds", SHORT_TIMEOUT, || {
                cluster.get(*address, 80, "/")
            });
            let failed = failed_requests(&traffic.stop());
            assert_eq!(failed, Vec::<String>::new(), "while {worker} restarted");
        }
    });

    assert_all_written(&cluster, &done.into_inner().expect("not poisoned"));
    assert_eq!(server_processes(&cluster), before, "a container was restarted");
    assert_eq!(task_ids(&cluster.running("web")), task_ids(&tasks), "a task was replaced");
}

/// Returns the PIDs of a worker's traffic processes, which serve its published ports.
fn traffic_pids(cluster: &Cluster, worker: &str) -> Vec<i32> {
    let processes = cluster.lab().processes(worker).expect("the node's processes").into_iter();
    let is_traffic = |argv: &[String]| argv.get(1).is_some_and(|verb| verb == "traffic");
    processes.filter(|process| is_traffic(&process.argv)).map(|process| process.pid).collect()
}

#[test]
fn worker_upgrade_hands_over_ports_and_keeps_connections() {
    let bin_links = install::lab_base().join("newer-programs");
    link_binaries(&bin_links, &DAEMONS, &install::bin_dir());
    let cluster =
        Cluster::without_images("newer", 1, 1, |options| options.bin_dir = bin_links.clone());
    cluster.lab().load_image(&install::web_archive()).expect("the image loads");
    cluster.serve_web(1);
    let (worker, address) = cluster.workers().remove(0);
    until("a response", SHORT_TIMEOUT, || cluster.get(address, 80, "/"));
    let [old] = traffic_pids(&cluster, &worker)[..] else { panic!("one process has the ports") };

    // Send half of a request now, and the rest after the upgrade.
    let open = move || -> std::io::Result<TcpStream> {
        let mut stream = TcpStream::connect((address, 80))?;
        stream.write_all(b"GET / HTTP/1.1\r\nHost: web\r\n")?;
        Ok(stream)
    };
    let opened = cluster.lab().in_netns(ExecTarget::Client, open).expect("a thread in the lab");
    let mut connection = opened.expect("a connection");
    let traffic = TrafficGenerator::start(&cluster, &[address], 80);
    // Link to fresh copies of the same binaries, as a package upgrade would install them.
    let newer = bin_links.join("newer");
    std::fs::create_dir_all(&newer).expect("a directory");
    for program in ["cluster-worker", "cluster-shim"] {
        std::fs::copy(install::bin_dir().join(program), newer.join(program)).expect("a copy");
        link_binaries(&bin_links, &[program], &newer);
    }
    restart_daemon(&cluster, &worker, "cluster-worker");
    until("the new process starts while the old one keeps its connection", SHORT_TIMEOUT, || {
        let pids = traffic_pids(&cluster, &worker);
        if pids.len() == 2 && pids.contains(&old) { Ok(()) } else { Err(format!("{pids:?}")) }
    });
    assert_eq!(failed_requests(&traffic.stop()), Vec::<String>::new());

    connection.write_all(b"Connection: close\r\n\r\n").expect("the connection is open");
    let mut response = String::new();
    connection.read_to_string(&mut response).expect("a response");
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    drop(connection);
    until("the old process exits after its last connection", SHORT_TIMEOUT, || {
        let pids = traffic_pids(&cluster, &worker);
        if pids.len() == 1 && pids[0] != old { Ok(()) } else { Err(format!("{pids:?}")) }
    });
    until("a response", SHORT_TIMEOUT, || cluster.get(address, 80, "/"));

    // A worker that dies during a handover leaves behind a traffic process whose socket has been renamed.
    let orphaned = traffic_pids(&cluster, &worker);
    cluster.lab().kill_agent(&worker).expect("the agent is killed");
    let processes = cluster.lab().processes(&worker).expect("the node's processes");
    let process = processes
        .iter()
        .find(|process| process.pid == orphaned[0])
        .expect("the traffic process survives");
    let socket = process.argv[2].clone();
    let renamed = socket.replace("traffic.sock", "traffic-1.sock");
    assert!(cluster.lab().exec(worker.as_str(), &["mv", &socket, &renamed]).expect("mv").success());
    cluster.lab().start_agent(&worker).expect("the agent starts");
    until("the restarted worker completes the handover", SHORT_TIMEOUT, || {
        let pids = traffic_pids(&cluster, &worker);
        if pids.len() == 1 && pids != orphaned { Ok(()) } else { Err(format!("{pids:?}")) }
    });
    until("a response", SHORT_TIMEOUT, || cluster.get(address, 80, "/"));
}

/// Asserts that no write failed and that all created services exist.
pub fn assert_all_written(cluster: &Cluster, done: &[(String, CommandOutput)]) {
    let failed: Vec<_> = done.iter().filter(|(_, output)| output.code != 0).collect();
    assert!(failed.is_empty(), "{} of {} writes failed: {failed:#?}", failed.len(), done.len());
    // The number of writes depends on the machine's speed. The writers run for the whole upgrade in any case.
    assert!(!done.is_empty(), "no write was made");
    let services = cluster.json(&["service", "ls"]);
    let names: Vec<&str> =
        services.as_array().into_iter().flatten().filter_map(|s| s["name"].as_str()).collect();
    let lost: Vec<&String> =
        done.iter().map(|(name, _)| name).filter(|name| !names.contains(&name.as_str())).collect();
    assert!(lost.is_empty(), "acknowledged and lost: {lost:?}");
    println!("{} writes, none failed", done.len());
}

pub fn task_ids(tasks: &[Task]) -> BTreeSet<String> {
    tasks.iter().map(|task| task.id.clone()).collect()
}

/// Sets the stop flag when it is dropped.
pub struct StopOnDrop<'a>(pub &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Release);
    }
}
