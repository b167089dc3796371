//! Sets up the network namespaces of the clients and servers, and the network paths between them.

use std::fs::{self, File};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use cluster_lab::{Lab, LabOptions, NodeProcess};
use nix::ifaddrs::getifaddrs;
use nix::sched::{CloneFlags, unshare};
use xtask::cluster::LabCluster;

use super::super::docker;
use super::dns;
use super::report::PathKind;
use super::traffic::{self, NetNamespace, PORT};

/// The service whose task runs on the same node as the caller.
pub(super) const LOCAL_SERVICE: &str = "near";
/// The service whose task runs on another node.
const REMOTE_SERVICE: &str = "far";
const OTHER_WORKER: &str = "worker-2";
const ROUTER_NETNS_ARG: &str = "--net=/run/cluster/router";
const NETWORK: &str = "bench";
/// Host ports that forward to a server on the same node, and to a server on another node. Our published ports and
/// HAProxy use the same numbers.
const LOCAL_SERVER_PORT: u16 = 9001;
const REMOTE_SERVER_PORT: u16 = 9002;
/// A node that runs none of our tasks.
const PLAIN_NODE: &str = "manager-1";
const DOCKER_WORKER: &str = "worker-1";
/// Addresses of both ends of the veth pairs to the baseline containers.
const VETH_ADDRESSES: [[Ipv4Addr; 2]; 2] = [
    [Ipv4Addr::new(192, 0, 2, 1), Ipv4Addr::new(192, 0, 2, 2)],
    [Ipv4Addr::new(192, 0, 2, 5), Ipv4Addr::new(192, 0, 2, 6)],
];
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// A path to measure, from a client's network namespace to a server's address.
pub(super) struct NetworkPath {
    pub kind: PathKind,
    pub from: NetNamespace,
    pub to: SocketAddr,
}

impl NetworkPath {
    fn new(kind: PathKind, from: &NetNamespace, to: Ipv4Addr, port: u16) -> Self {
        Self { kind, from: from.clone(), to: (to, port).into() }
    }
}

/// Network namespaces of three tasks on one network: two on the first worker and one on the second.
pub(super) struct TaskNamespaces {
    pub caller: NetNamespace,
    local: NetNamespace,
    remote: NetNamespace,
}

pub(super) fn start_tasks(cluster: &LabCluster, archive: &Path) -> Result<TaskNamespaces> {
    cluster.lab.load_image(archive)?;
    cluster.ctl(&["network", "create", "--encrypted=false", NETWORK])?;
    let publish = |port: u16| format!("--publish={port}:{PORT}");
    Ok(TaskNamespaces {
        caller: start_task(cluster, "caller", "worker-1", &[])?,
        local: start_task(cluster, LOCAL_SERVICE, "worker-1", &[&publish(LOCAL_SERVER_PORT)])?,
        remote: start_task(cluster, REMOTE_SERVICE, OTHER_WORKER, &[&publish(REMOTE_SERVER_PORT)])?,
    })
}

/// Starts a service with one task, and returns the task's network namespace.
fn start_task(
    cluster: &LabCluster,
    name: &str,
    node: &str,
    flags: &[&str],
) -> Result<NetNamespace> {
    let before = web_processes(&cluster.lab, node)?;
    let constraint = format!("--constraint=node.hostname=={node}");
    let create = ["service", "create", "--detach", "--name", name, "--network", NETWORK];
    cluster.ctl(&[&create, flags, &[&constraint, "web:1"]].concat())?;
    wait_for_new_server(&cluster.lab, node, &before).with_context(|| format!("the task of {name}"))
}

/// Waits for a web server process that is not in `before`, and returns its network namespace.
fn wait_for_new_server(lab: &Lab, node: &str, before: &[NodeProcess]) -> Result<NetNamespace> {
    retry("a server to run", || {
        let servers = web_processes(lab, node)?;
        netns_of(servers.iter().find(|web| !before.contains(web)).context("no new process")?)
    })
}

fn web_processes(lab: &Lab, node: &str) -> Result<Vec<NodeProcess>> {
    let is_web = |process: &NodeProcess| process.argv.first().is_some_and(|argv| argv == "/web");
    Ok(lab.processes(node)?.into_iter().filter(is_web).collect())
}

fn netns_of(process: &NodeProcess) -> Result<NetNamespace> {
    Ok(Arc::new(File::open(format!("/proc/{}/ns/net", process.pid))?))
}

/// Returns the network namespace of a lab node, or of the lab's client.
fn node_netns(lab: &Lab, name: &str) -> Result<NetNamespace> {
    Ok(Arc::new(lab.in_netns(name, || File::open("/proc/thread-self/ns/net"))??))
}

/// Returns the first non-loopback address in a network namespace.
fn netns_address(netns: &NetNamespace) -> Result<Ipv4Addr> {
    traffic::join_thread(traffic::spawn_in(netns, || {
        let mut addresses =
            getifaddrs()?.filter_map(|device| Some(device.address?.as_sockaddr_in()?.ip()));
        addresses.find(|ip| !ip.is_loopback()).context("the container has no address")
    }))
}

/// Returns the paths through our networks, and the direct path between the same nodes.
pub(super) fn cluster_paths(
    cluster: &LabCluster,
    tasks: &TaskNamespaces,
) -> Result<Vec<NetworkPath>> {
    let TaskNamespaces { caller, local: near, remote: far } = tasks;
    let (first, second) =
        (node_netns(&cluster.lab, "worker-1")?, node_netns(&cluster.lab, "worker-2")?);
    [near, far, &second].into_iter().try_for_each(traffic::serve)?;
    let local_vip = retry("DNS resolution", || dns::resolve(caller, LOCAL_SERVICE))?;
    let remote_vip = retry("DNS resolution", || dns::resolve(caller, REMOTE_SERVICE))?;
    retry("the direct path", || check_direct_path(&cluster.lab))?;
    let client = node_netns(&cluster.lab, "client")?;
    let (first_ip, second_ip) =
        (node_ip(&cluster.lab, "worker-1")?, node_ip(&cluster.lab, "worker-2")?);
    Ok(vec![
        NetworkPath::new(PathKind::LocalTask, caller, netns_address(near)?, PORT),
        NetworkPath::new(PathKind::LocalService, caller, local_vip, PORT),
        NetworkPath::new(PathKind::HostToHost, &first, second_ip, PORT),
        NetworkPath::new(PathKind::RemoteTask, caller, netns_address(far)?, PORT),
        // Once two tasks communicate through a service address, all their packets take the slow path. So this path uses
        // a different client.
        NetworkPath::new(PathKind::RemoteService, near, remote_vip, PORT),
        NetworkPath::new(PathKind::PublishedPortLocal, &client, first_ip, LOCAL_SERVER_PORT),
        NetworkPath::new(PathKind::PublishedPortRemote, &client, first_ip, REMOTE_SERVER_PORT),
    ])
}

/// Returns the path between two nodes whose workers use the tunnel.
pub(super) fn tunnel_path(tasks: &TaskNamespaces) -> Result<NetworkPath> {
    traffic::serve(&tasks.remote)?;
    Ok(NetworkPath::new(PathKind::Tunnel, &tasks.caller, netns_address(&tasks.remote)?, PORT))
}

/// Fails until the first worker has detected that the second accepts packets without a tunnel.
fn check_direct_path(lab: &Lab) -> Result<()> {
    let list = ["nsenter", ROUTER_NETNS_ARG, "nft", "list", "table", "netdev", "shortcuts"];
    let output = lab.exec_output("worker-1", &list)?;
    let node_entry = format!(" : {}", node_ip(lab, OTHER_WORKER)?);
    ensure!(
        String::from_utf8_lossy(&output.stdout).contains(&node_entry),
        "the direct path is not set up"
    );
    Ok(())
}

fn node_ip(lab: &Lab, name: &str) -> Result<Ipv4Addr> {
    let node = lab.status()?.into_iter().find(|node| node.name == name);
    match node.with_context(|| format!("the lab has no {name}"))?.address {
        IpAddr::V4(address) => Ok(address),
        IpAddr::V6(_) => bail!("{name} has no IPv4 address"),
    }
}

/// Returns the baseline paths: containers on veth pairs of nodes that have none of our networks, static routes between
/// them, and HAProxy.
pub(super) fn baseline_paths(cluster: &LabCluster, has_haproxy: bool) -> Result<Vec<NetworkPath>> {
    let lab = &cluster.lab;
    let (plain, client) = (node_netns(lab, PLAIN_NODE)?, node_netns(lab, "client")?);
    let containers = [
        create_veth_container(&plain, VETH_ADDRESSES[0])?,
        create_veth_container(&client, VETH_ADDRESSES[1])?,
    ];
    traffic::serve(&containers[0])?;
    let ([_, to], [_, from]) = (VETH_ADDRESSES[0], VETH_ADDRESSES[1]);
    let (plain_ip, client_ip) = (node_ip(lab, PLAIN_NODE)?, netns_address(&client)?);
    run_shell(&plain, format!("ip route add {from} via {client_ip}"))?;
    run_shell(&client, format!("ip route add {to} via {plain_ip}"))?;
    let mut paths = vec![
        NetworkPath::new(PathKind::Veth, &plain, to, PORT),
        NetworkPath::new(PathKind::StaticRoutes, &containers[1], to, PORT),
    ];
    if has_haproxy {
        start_haproxy(lab, to, node_ip(lab, "worker-2")?)?;
        paths.push(NetworkPath::new(PathKind::HaproxyLocal, &client, plain_ip, LOCAL_SERVER_PORT));
        paths.push(NetworkPath::new(
            PathKind::HaproxyRemote,
            &client,
            plain_ip,
            REMOTE_SERVER_PORT,
        ));
    }
    Ok(paths)
}

/// Creates a network namespace that is connected to `host` by a veth pair and uses it as the default gateway.
fn create_veth_container(
    host: &NetNamespace,
    [host_ip, container_ip]: [Ipv4Addr; 2],
) -> Result<NetNamespace> {
    let container = thread::spawn(|| {
        unshare(CloneFlags::CLONE_NEWNET)?;
        Ok(Arc::new(File::open("/proc/thread-self/ns/net")?))
    });
    let container: NetNamespace = traffic::join_thread(container)?;
    let netns_path = format!("/proc/{}/fd/{}", std::process::id(), container.as_raw_fd());
    run_shell(
        host,
        format!(
            "ip link add plain type veth peer name behind && ip link set behind netns {netns_path} &&
             ip address add {host_ip}/30 dev plain && ip link set plain up &&
             echo 1 > /proc/sys/net/ipv4/ip_forward"
        ),
    )?;
    let up = format!("ip address add {container_ip}/30 dev behind && ip link set behind up");
    run_shell(&container, format!("{up} && ip route add default via {host_ip}"))?;
    Ok(container)
}

fn run_shell(netns: &NetNamespace, script: String) -> Result<()> {
    traffic::join_thread(traffic::spawn_in(netns, move || {
        let status = Command::new("sh").args(["-c", &script]).status()?;
        ensure!(status.success(), "`{script}` failed ({status})");
        Ok(())
    }))
}

/// Starts HAProxy on the plain node. It terminates with the lab.
fn start_haproxy(lab: &Lab, local_server: Ipv4Addr, remote_server: Ipv4Addr) -> Result<()> {
    let config = lab.dir().join("haproxy.cfg");
    let listen = |port: u16, to: Ipv4Addr| {
        format!("listen port{port}\n bind :{port}\n server only {to}:{PORT}\n")
    };
    let text = format!(
        "defaults\n mode tcp\n timeout connect 5s\n timeout client 1m\n timeout server 1m\n{}{}",
        listen(LOCAL_SERVER_PORT, local_server),
        listen(REMOTE_SERVER_PORT, remote_server)
    );
    fs::write(&config, text).with_context(|| format!("writing {}", config.display()))?;
    let config = config.display().to_string();
    let mut command = lab.command(PLAIN_NODE, &["haproxy", "-db", "-f", &config])?;
    let mut child = command.stdin(Stdio::null()).spawn().context("starting HAProxy")?;
    thread::spawn(move || child.wait());
    Ok(())
}

/// Starts a separate lab that runs Docker. Returns the path over Docker's bridge, and the path over its overlay network
/// if that works on this host.
pub(super) fn docker_paths(
    name: &str,
    bin_dir: &Path,
    archive: &Path,
) -> Result<(NetworkPath, Result<NetworkPath>)> {
    let mut options = LabOptions { managers: 1, workers: 1, ..LabOptions::new(name, bin_dir) };
    // Pass `PATH` on, so that the nodes find the same Docker binaries as this process.
    options.env.extend(std::env::var("PATH").map(|path| ("PATH".to_owned(), path)));
    Lab::remove_in(&options.labs_dir, name)?;
    let lab = Lab::up_hosts_only(&options, |machine| docker::daemon_argv(name, machine))?;
    for node in [PLAIN_NODE, DOCKER_WORKER] {
        retry("dockerd to respond", || docker::run_cli(&lab, node, &["info"]))?;
        let archive = archive.display().to_string();
        docker::run_cli(&lab, node, &["load", "--quiet", "--input", &archive])?;
    }
    let (from, _) = start_container(&lab, PLAIN_NODE, "bridge")?;
    let (to, ip) = start_container(&lab, PLAIN_NODE, "bridge")?;
    traffic::serve(&to)?;
    Ok((NetworkPath::new(PathKind::DockerBridge, &from, ip, PORT), docker_overlay_path(&lab)))
}

/// Returns the path between containers on two nodes of a swarm.
fn docker_overlay_path(lab: &Lab) -> Result<NetworkPath> {
    let manager_ip = node_ip(lab, PLAIN_NODE)?.to_string();
    docker::run_cli(lab, PLAIN_NODE, &["swarm", "init", "--advertise-addr", &manager_ip])?;
    let token = docker::run_cli(lab, PLAIN_NODE, &["swarm", "join-token", "--quiet", "worker"])?;
    docker::run_cli(
        lab,
        DOCKER_WORKER,
        &["swarm", "join", "--token", &token, &format!("{manager_ip}:2377")],
    )?;
    let create = ["network", "create", "--driver", "overlay", "--attachable", NETWORK];
    docker::run_cli(lab, PLAIN_NODE, &create)?;
    let (from, _) = start_container(lab, PLAIN_NODE, NETWORK)?;
    let (to, ip) = start_container(lab, DOCKER_WORKER, NETWORK)?;
    traffic::serve(&to)?;
    retry("a response", || traffic::probe(&from, (ip, PORT).into()))?;
    Ok(NetworkPath::new(PathKind::DockerOverlay, &from, ip, PORT))
}

/// Starts a Docker container, and returns its network namespace and its address on `network`.
fn start_container(lab: &Lab, node: &str, network: &str) -> Result<(NetNamespace, Ipv4Addr)> {
    let before = web_processes(lab, node)?;
    let id = docker::run_cli(lab, node, &["run", "--detach", "--network", network, "web:1"])?;
    let netns = wait_for_new_server(lab, node, &before)?;
    let address = format!("{{{{(index .NetworkSettings.Networks \"{network}\").IPAddress}}}}");
    let address = docker::run_cli(lab, node, &["inspect", "--format", &address, &id])?;
    Ok((netns, address.parse().with_context(|| format!("address `{address}`"))?))
}

/// Retries `attempt` until it succeeds or the timeout expires.
pub fn retry<T>(description: &str, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let started = Instant::now();
    loop {
        match attempt() {
            Err(error) if started.elapsed() > RETRY_TIMEOUT => {
                return Err(error.context(format!("waiting for {description}")));
            }
            Err(_) => thread::sleep(RETRY_INTERVAL),
            result => return result,
        }
    }
}
