//! Published ports, and the client addresses that tasks see on them.

use std::io::Read;
use std::net::{IpAddr, TcpStream, UdpSocket};
use std::time::Duration;

use cluster_lab::ExecTarget;
use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::image::load_programs;
use cluster_tests::{Cluster, until};

const SOCKET_TIMEOUT: Duration = Duration::from_secs(3);

/// A Perl server that replies to each TCP or UDP client on port 7 with the client's address. It uses no modules,
/// because the image has none.
const MIRROR_SCRIPT: &str = r#"
sub shown { my (undef, $port, $ip) = unpack("S n a4", shift); join(".", unpack("C4", $ip)) . ":$port" }
my $own = pack("S n a4 x8", 2, 7, "\0" x 4);
if (fork) {
    socket(S, 2, 1, 6); setsockopt(S, 1, 2, 1); bind(S, $own) or die $!; listen(S, 9);
    while (my $who = accept(C, S)) { syswrite(C, shown($who)); close(C) }
} else {
    socket(S, 2, 2, 17); bind(S, $own) or die $!;
    while (my $who = recv(S, my $said, 2000, 0)) { send(S, shown($who), 0, $who) }
}
"#;

/// Connects to the mirror over TCP. Returns the client's address as the mirror sees it, and the client's real address.
fn query_tcp(cluster: &Cluster, node: IpAddr, port: u16) -> Result<(String, String), String> {
    let exchange = move || -> std::io::Result<_> {
        let mut stream = TcpStream::connect_timeout(&(node, port).into(), SOCKET_TIMEOUT)?;
        stream.set_read_timeout(Some(SOCKET_TIMEOUT))?;
        let mut seen = String::new();
        stream.read_to_string(&mut seen)?;
        Ok((seen, stream.local_addr()?.to_string()))
    };
    as_client(cluster, exchange).map_err(|error| format!("{node}:{port}: {error}"))
}

fn query_udp(cluster: &Cluster, node: IpAddr, port: u16) -> Result<(String, String), String> {
    let exchange = move || -> std::io::Result<_> {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.connect((node, port))?;
        socket.set_read_timeout(Some(SOCKET_TIMEOUT))?;
        socket.send(b"who am I?")?;
        let mut seen = [0; 100];
        let length = socket.recv(&mut seen)?;
        let seen = String::from_utf8_lossy(&seen[..length]).into_owned();
        Ok((seen, socket.local_addr()?.to_string()))
    };
    as_client(cluster, exchange).map_err(|error| format!("{node}:{port}/udp: {error}"))
}

/// Runs `exchange` in the lab's client namespace, the only place from which the nodes are reachable.
fn as_client<T: Send + 'static>(
    cluster: &Cluster,
    exchange: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> Result<T, String> {
    let result =
        cluster.lab().in_netns(ExecTarget::Client, exchange).map_err(|error| error.to_string())?;
    result.map_err(|error| error.to_string())
}

/// Retries `request` until it succeeds, and returns the response.
fn first_response<T>(description: &str, request: impl Fn() -> Result<T, String>) -> T {
    let mut response = None;
    until(description, SHORT_TIMEOUT, || {
        response = Some(request()?);
        Ok::<_, String>(())
    });
    response.expect("a response after the wait")
}

/// All checks share one lab, and each uses its own ports.
#[test]
fn published_ports_serve_external_clients() {
    let cluster = Cluster::up("visitors", 1, 2);
    load_programs(cluster.lab(), "perl:1", &["/usr/bin/perl"]);
    task_sees_client_address_through_any_node(&cluster);
    connections_start_once_the_task_listens(&cluster);
    host_port_is_freed_after_unobserved_exit(&cluster);
    host_and_none_networks_work(&cluster);
}

fn task_sees_client_address_through_any_node(cluster: &Cluster) {
    let ports = ["--publish", "7:7", "--publish", "7:7/udp"];
    let masqueraded = ["--publish", "published=8,target=7,source=node"];
    let program = ["--entrypoint", "/usr/bin/perl", "perl:1", "-e", MIRROR_SCRIPT];
    let create = ["service", "create", "--name", "mirror"];
    cluster.ctl_ok(&[&create[..], &ports, &masqueraded, &program].concat());
    for (_, node) in cluster.workers() {
        let (seen, actual) = first_response("the mirror responds", || query_tcp(cluster, node, 7));
        assert_eq!(seen, actual, "by {node}");
        let (seen, actual) =
            first_response("the mirror responds over UDP", || query_udp(cluster, node, 7));
        assert_eq!(seen, actual, "by {node}, datagrams");
        let (seen, _) = first_response("the mirror responds", || query_tcp(cluster, node, 8));
        assert!(seen.starts_with("169.254.1.1:"), "{seen}");
    }
    let listed = cluster.ctl_ok(&["service", "ls"]);
    assert!(listed.contains("*:7->7/udp"), "{listed}");
    cluster.ctl_ok(&["service", "rm", "mirror"]);
}

fn connections_start_once_the_task_listens(cluster: &Cluster) {
    let late = format!("select(undef, undef, undef, 3); {MIRROR_SCRIPT}");
    let create = ["service", "create", "--name", "late", "--publish", "7:7", "--detach"];
    cluster
        .ctl_ok(&[&create[..], &["--entrypoint", "/usr/bin/perl", "perl:1", "-e", &late]].concat());
    until("the task reports the closed port", SHORT_TIMEOUT, || {
        let listed = cluster.ctl_ok(&["service", "ps", "late"]);
        if listed.contains("nothing listens on port 7 yet") { Ok(()) } else { Err(listed) }
    });
    let node = cluster.workers()[0].1;
    query_tcp(cluster, node, 7).expect_err("the task does not listen yet");
    first_response("the mirror responds", || query_tcp(cluster, node, 7));
    let listed = cluster.ctl_ok(&["service", "ps", "late"]);
    assert!(!listed.contains("nothing listens"), "{listed}");
}

fn host_port_is_freed_after_unobserved_exit(cluster: &Cluster) {
    let constraint = ["--constraint", "node.hostname==worker-1"];
    let port = ["--publish", "mode=host,published=8080,target=80"];
    cluster.ctl_ok(
        &[&["service", "create", "--name", "web"], &constraint[..], &port, &["web:1"]].concat(),
    );
    let before = cluster.wait_running("web", 1, SHORT_TIMEOUT);
    let worker = before[0].node.clone();
    let node = cluster.address(&worker);
    until("the port responds", SHORT_TIMEOUT, || cluster.get(node, 8080, "/"));
    let processes = cluster.lab().processes(&worker).expect("the node's processes");
    let server =
        processes.iter().find(|process| process.argv.first().is_some_and(|arg| arg == "/web"));
    cluster.lab().kill_agent(&worker).expect("the agent is killed");
    let server = nix::unistd::Pid::from_raw(server.expect("the server").pid);
    nix::sys::signal::kill(server, nix::sys::signal::Signal::SIGKILL)
        .expect("the server is killed");
    cluster.lab().start_agent(&worker).expect("the agent starts");
    until("another task has the port", SHORT_TIMEOUT, || {
        let current = cluster.running("web");
        let is_new = current.len() == 1 && current[0].id != before[0].id;
        if is_new && current[0].node == worker { Ok(()) } else { Err(format!("{current:?}")) }
    });
    until("the port responds", SHORT_TIMEOUT, || cluster.get(node, 8080, "/"));
}

fn host_and_none_networks_work(cluster: &Cluster) {
    let create = |name: &str, network: &str, port: &str| {
        let service =
            ["service", "create", "--name", name, "--mode", "global", "--network", network];
        let server = ["--entrypoint", "/busybox", "perl:1", "httpd", "-f", "-p", port, "-h", "/"];
        cluster.ctl_ok(&[&service[..], &server].concat());
    };
    create("near", "host", "8099");
    create("alone", "none", "8098");
    for (worker, node) in cluster.workers() {
        let response = first_response("the task responds on the node's address", || {
            cluster.get(node, 8099, "/busybox")
        });
        assert_eq!(response.0, 200, "{worker}");
        cluster.get(node, 8098, "/busybox").expect_err("the task without a network is unreachable");
    }
    let isolated = &cluster.running("alone")[0];
    let devices = cluster.ctl_ok(&["exec", &isolated.id, "/busybox", "cat", "/proc/net/dev"]);
    assert_eq!(devices.lines().count(), 3, "two header lines and the loopback device: {devices}");
    let wget = [
        "exec",
        isolated.id.as_str(),
        "/busybox",
        "wget",
        "-qO-",
        "http://127.0.0.1:8098/etc/hosts",
    ];
    assert!(cluster.ctl_ok(&wget).contains("localhost"));
    let publish = ["service", "create", "--network", "host", "--publish", "80:80", "web:1"];
    cluster.ctl_fails(2, &["--publish", "leave them out"], &publish);
    // The worker adopts these tasks after a restart.
    let before = cluster.running("near");
    let (worker, node) = cluster.workers().remove(0);
    cluster.lab().kill_agent(&worker).expect("the agent is killed");
    cluster.lab().start_agent(&worker).expect("the agent starts");
    until("the worker is back", SHORT_TIMEOUT, || cluster.get(node, 8099, "/busybox"));
    let ids = |tasks: &[cluster_tests::Task]| {
        tasks.iter().map(|task| task.id.clone()).collect::<std::collections::BTreeSet<_>>()
    };
    assert_eq!(ids(&cluster.running("near")), ids(&before));
}
