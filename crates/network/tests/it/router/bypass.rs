//! Tests of connections from ingress to a remote task that bypass the relay, with real routers and meshes.
//!
//! Host 1 serves routes, and the task `web` runs on host 2. The meshes reach each other on loopback, so a test can break
//! the tasks' network without breaking the relay. Networks 1 and 2 allow the bypass, and network 3 does not.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster_network::mesh::{MeshLimits, TaskStream};
use cluster_network::router::{BypassScope, BypassSubnet, GATEWAY};
use cluster_network::{Backend, ContainerDialer, Endpoints, Mesh, RoutedPort, Subnet};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use super::encryption::{open_capture, was_captured};
use super::harness::{RouterCluster, assert_refused};
use crate::mesh::harness::{MeshCluster, with_timeout};
use crate::netns::{HANG_TIMEOUT, on_test_host, run_in_netns, sh};

const TASK: &str = "web";
const PORT: u16 = 80;
const BOTH_NODES: [&str; 2] = ["n1", "n2"];

struct BypassCluster {
    routers: RouterCluster,
    meshes: MeshCluster,
    task_netns: PathBuf,
    task_ip: Ipv4Addr,
    listener: TcpListener,
}

impl BypassCluster {
    /// Starts the task in `network`. `backoff` is the meshes' basic back-off.
    async fn new(mut routers: RouterCluster, network: u8, backoff: Duration) -> Self {
        let task_netns = routers.add_task(2, TASK, 3, &[network]).await;
        let listener = listen(&task_netns, PORT).await;
        let mut meshes = MeshCluster::new(0).await;
        for (id, host) in BOTH_NODES.iter().zip(&routers.hosts) {
            let dialer = ContainerDialer::new(Subnet::DEFAULT, host.router.sockets());
            let limits = MeshLimits { backoff, ..MeshLimits::default() };
            meshes.add_worker_with_dialer((*id).to_owned(), limits, dialer).await;
        }
        let task_ip = Ipv4Addr::new(10, network, 2, 3);
        meshes.workers[1].mesh.register_container(TASK, task_ip);
        let mut cluster = Self { routers, meshes, task_netns, task_ip, listener };
        cluster.set_scope(&BOTH_NODES, &[0, 1]).await;
        cluster
    }

    async fn unencrypted(dir: &Path) -> Self {
        Self::new(RouterCluster::new(dir, 2).await, 2, Duration::from_millis(10)).await
    }

    /// Gives the routers, and the meshes with these indexes, a scope that contains `nodes`.
    async fn set_scope(&mut self, nodes: &[&str], meshes: &[usize]) {
        let subnets = self.routers.networks.iter().map(|(id, network)| BypassSubnet {
            subnet: network.subnets[0],
            encrypted: network.encrypted,
            allows_bypass: id != "3",
        });
        self.routers.bypass =
            BypassScope::new(subnets.collect(), nodes.iter().map(|id| (*id, true)));
        self.routers.apply().await;
        let backend = Backend {
            task_id: TASK.to_owned(),
            node_id: "n2".to_owned(),
            node_mesh_addr: self.mesh(1).mesh_addr(),
            target_port: PORT,
        };
        for &index in meshes {
            let endpoints = Endpoints {
                routed: vec![RoutedPort {
                    service_id: "s".to_owned(),
                    backends: vec![backend.clone()],
                }],
                serves_routes: index == 0,
                bypass: self.routers.bypass.clone(),
                ..Endpoints::default()
            };
            self.mesh(index).apply(Arc::new(endpoints)).await;
        }
    }

    fn mesh(&self, index: usize) -> &Mesh {
        &self.meshes.workers[index].mesh
    }

    /// Returns the numbers of established and of failed bypass connections.
    fn attempts(&self) -> (u64, u64) {
        let counters = self.mesh(0).counters();
        (counters.bypass_established.get(), counters.bypass_failed.get())
    }

    /// Connects as ingress does, and returns both ends after a message has passed.
    async fn connect(&self) -> (TaskStream, TcpStream) {
        let socket = &self.meshes.workers[0].ingress_socket;
        let connect = async {
            loop {
                match TaskStream::connect(socket, TASK, PORT).await {
                    // While routers are updated, this thread is in their namespaces, where the meshes' checks fail.
                    Err(error) if error.kind() == std::io::ErrorKind::HostUnreachable => {
                        sleep(Duration::from_millis(10)).await;
                    }
                    connected => return connected.unwrap(),
                }
            }
        };
        let mut client = with_timeout(connect).await;
        client.write_all(b"request").await.unwrap();
        loop {
            let (mut server, source) = with_timeout(self.listener.accept()).await.unwrap();
            assert_eq!(source.ip(), GATEWAY);
            // An attempt that timed out on a busy machine may have reached the task without data.
            if with_timeout(server.read_exact(&mut [0; 7])).await.is_ok() {
                return (client, server);
            }
        }
    }

    /// Connects until a connection bypasses the relay. An attempt may time out on a busy machine.
    async fn connect_bypass(&self) -> (TaskStream, TcpStream) {
        let started = Instant::now();
        loop {
            let before = self.attempts().0;
            let ends = self.connect().await;
            if self.attempts().0 > before {
                return ends;
            }
            assert!(started.elapsed() < HANG_TIMEOUT, "attempts: {:?}", self.attempts());
            sleep(Duration::from_millis(50)).await;
        }
    }

    fn ingress_address(&self, network: u8) -> Ipv4Addr {
        self.routers.bypass.source_address("n1", "n2", Ipv4Addr::new(10, network, 2, 3)).unwrap()
    }

    /// Connects from the router of host 1 without asking a mesh.
    async fn connect_raw(
        &self,
        source: Ipv4Addr,
        to: SocketAddrV4,
        limit: Duration,
    ) -> io::Result<TcpStream> {
        let socket = self.routers.hosts[0].router.sockets().ingress_socket(source).await?;
        timeout(limit, socket.connect(to.into())).await?
    }

    async fn assert_unreachable(&self, source: Ipv4Addr, to: SocketAddrV4) {
        let result = self.connect_raw(source, to, Duration::from_millis(500)).await;
        assert!(result.is_err(), "{source} reached {to}");
    }

    fn in_task_router(&self, command: &str) {
        sh(&format!("nsenter --net={} {command}", self.routers.dir.join("r2").display()));
    }

    /// Drops the VXLAN packets for host 2.
    fn block_tunnel(&self) {
        let host = self.routers.hosts[1].netns.display();
        let rules = "table ip block { chain c { type filter hook input priority 0; udp dport 7102 drop; }; }";
        sh(&format!("nsenter --net={host} nft '{rules}'"));
    }
}

async fn listen(netns: &Path, port: u16) -> TcpListener {
    let bind = move || std::net::TcpListener::bind((Ipv4Addr::UNSPECIFIED, port));
    let listener = run_in_netns(netns, bind).await.unwrap();
    listener.set_nonblocking(true).unwrap();
    TcpListener::from_std(listener).unwrap()
}

/// Sends a large response, closes the task's end, and checks that all of it arrives.
async fn assert_response_arrives(client: &mut TaskStream, mut server: TcpStream, text: &str) {
    let response = text.repeat(100_000);
    let sent = response.clone();
    tokio::spawn(async move { server.write_all(sent.as_bytes()).await });
    let mut received = String::new();
    with_timeout(client.read_to_string(&mut received)).await.unwrap();
    assert!(received == response, "{} of {} bytes", received.len(), response.len());
}

async fn assert_aborted(stream: &mut (impl AsyncRead + Unpin)) {
    with_timeout(stream.read_to_end(&mut Vec::new())).await.unwrap_err();
}

#[test]
fn bypass_connection_is_counted_until_ingress_closes_it() {
    on_test_host(|dir| async move {
        let cluster = BypassCluster::unencrypted(&dir).await;
        let (mut client, server) = cluster.connect_bypass().await;
        // The connection outlives a reload of the rules.
        cluster.in_task_router("nft flush ruleset");
        cluster.routers.resync().await;
        let mut capture = open_capture();
        assert_response_arrives(&mut client, server, "plain").await;
        assert!(was_captured(&mut capture, "plainplain"), "the relay would have encrypted it");
        assert_eq!(cluster.mesh(1).open_connections(TASK), 1);
        drop(client);
        with_timeout(cluster.mesh(1).wait_requests_drained(TASK)).await;
        with_timeout(cluster.mesh(0).wait_drained(TASK)).await;
    });
}

#[test]
fn other_networks_are_relayed() {
    on_test_host(|dir| async move {
        let cluster =
            BypassCluster::new(RouterCluster::new(&dir, 2).await, 3, Duration::from_millis(10))
                .await;
        let mut capture = open_capture();
        let (mut client, server) = cluster.connect().await;
        assert_response_arrives(&mut client, server, "secret").await;
        assert!(!was_captured(&mut capture, "secretsecret"));
        assert_eq!(cluster.attempts(), (0, 0));
    });
}

#[test]
fn blocked_tunnel_falls_back_to_the_relay_and_backs_off() {
    on_test_host(|dir| async move {
        let cluster = BypassCluster::new(RouterCluster::new(&dir, 2).await, 2, HANG_TIMEOUT).await;
        cluster.block_tunnel();
        for _ in 0..3 {
            let (mut client, server) = cluster.connect().await;
            assert_response_arrives(&mut client, server, "relayed").await;
        }
        assert_eq!(cluster.attempts(), (0, 1));
    });
}

#[test]
fn open_connections_fail_when_the_tunnel_breaks() {
    on_test_host(|dir| async move {
        let cluster = BypassCluster::unencrypted(&dir).await;
        let (mut idle, mut idle_server) = cluster.connect_bypass().await;
        let (mut busy, mut busy_server) = cluster.connect_bypass().await;
        cluster.block_tunnel();
        busy.write_all(b"request").await.unwrap();
        assert_aborted(&mut busy).await;
        assert_aborted(&mut idle).await;
        drop((idle, busy));
        assert_aborted(&mut busy_server).await;
        assert_aborted(&mut idle_server).await;
    });
}

#[test]
fn closed_port_is_reported_as_refused() {
    on_test_host(|dir| async move {
        let BypassCluster { meshes, listener, routers: _routers, .. } =
            BypassCluster::unencrypted(&dir).await;
        drop(listener);
        let connect = TaskStream::connect(&meshes.workers[0].ingress_socket, TASK, PORT);
        assert_eq!(with_timeout(connect).await.unwrap_err().kind(), ErrorKind::ConnectionRefused);
    });
}

#[test]
fn removed_task_aborts_connections_unless_it_has_closed_them() {
    on_test_host(|dir| async move {
        let cluster = BypassCluster::unencrypted(&dir).await;
        let (mut unfinished, _server) = cluster.connect_bypass().await;
        let (mut finished, mut server) = cluster.connect_bypass().await;
        server.write_all(b"complete").await.unwrap();
        drop(server);
        cluster.mesh(1).unregister_container(TASK);
        assert_aborted(&mut unfinished).await;
        let mut response = String::new();
        with_timeout(finished.read_to_string(&mut response)).await.unwrap();
        assert_eq!(response, "complete");
    });
}

/// A node that the managers have declared lost may be alive without knowing it.
#[test]
fn ingress_of_a_lost_node_returns_to_the_relay() {
    on_test_host(|dir| async move {
        let mut cluster = BypassCluster::unencrypted(&dir).await;
        let (mut client, mut server) = cluster.connect_bypass().await;
        cluster.set_scope(&["n2"], &[1]).await;
        assert_aborted(&mut server).await;
        with_timeout(cluster.mesh(1).wait_requests_drained(TASK)).await;
        assert_aborted(&mut client).await;
        let before = cluster.attempts();
        let (mut client, server) = cluster.connect().await;
        assert_response_arrives(&mut client, server, "relayed").await;
        assert_eq!(cluster.attempts(), before);
    });
}

#[test]
fn permit_admits_only_ingress_to_one_port() {
    on_test_host(|dir| async move {
        let mut cluster = BypassCluster::unencrypted(&dir).await;
        let local_task = cluster.routers.add_task(1, "local", 2, &[1]).await;
        let _listeners = (listen(&local_task, PORT).await, listen(&cluster.task_netns, 81).await);
        let (source, task) = (cluster.ingress_address(2), SocketAddrV4::new(cluster.task_ip, PORT));
        cluster.assert_unreachable(source, task).await;

        let sockets = cluster.routers.hosts[1].router.sockets();
        let permit = sockets.permit_ingress(source, task).await.unwrap();
        cluster.connect_raw(source, task, HANG_TIMEOUT).await.unwrap();
        cluster.assert_unreachable(source, SocketAddrV4::new(cluster.task_ip, 81)).await;
        cluster
            .assert_unreachable(source, SocketAddrV4::new(Ipv4Addr::new(10, 1, 1, 2), PORT))
            .await;
        // A task of another network can neither use the permit nor reach an ingress address.
        assert_refused(&local_task, cluster.task_ip).await;
        assert_refused(&local_task, source).await;
        assert_refused(&cluster.task_netns, source).await;
        drop(permit);
        cluster.assert_unreachable(source, task).await;
    });
}

#[test]
fn other_addresses_of_the_ingress_range_remain_usable() {
    on_test_host(|dir| async move {
        let cluster = BypassCluster::unencrypted(&dir).await;
        let (outside, host) = (Ipv4Addr::new(254, 0, 0, 7), &cluster.routers.hosts[1]);
        let task = SocketAddrV4::new(cluster.task_ip, PORT);
        let remote_ingress = cluster.ingress_address(2);
        let own_ingress = cluster.routers.bypass.blocks_of("n2").next().unwrap().network();
        for (client, seen) in
            [(outside, outside), (remote_ingress, GATEWAY), (own_ingress, GATEWAY)]
        {
            let (sockets, client) = (host.router.sockets(), SocketAddrV4::new(client, 4711));
            let _stream = with_timeout(sockets.connect(Some(client), task.into())).await.unwrap();
            assert_eq!(with_timeout(cluster.listener.accept()).await.unwrap().1.ip(), seen);
        }

        sh(&format!("nsenter --net={} ip address add {outside}/32 dev lo", host.netns.display()));
        let _server = listen(&host.netns, PORT).await;
        let connect =
            move || std::net::TcpStream::connect_timeout(&(outside, PORT).into(), HANG_TIMEOUT);
        run_in_netns(&cluster.task_netns, connect).await.unwrap();
    });
}

#[test]
fn encrypted_bypass_never_shows_plaintext() {
    on_test_host(|dir| async move {
        let routers = RouterCluster::with_encryption(&dir, 2).await;
        let cluster = BypassCluster::new(routers, 1, Duration::from_millis(10)).await;
        let (mut client, server) = cluster.connect_bypass().await;
        let (_client, mut later_server) = cluster.connect_bypass().await;
        // The namespace of the host also has the packets that leave the router by its default route.
        let mut capture = run_in_netns(&cluster.routers.hosts[1].netns, open_capture).await;
        assert_response_arrives(&mut client, server, "secret").await;
        assert!(!was_captured(&mut capture, "secretsecret"));

        let task = SocketAddrV4::new(cluster.task_ip, PORT);
        let sockets = cluster.routers.hosts[1].router.sockets();
        let _permit = sockets.permit_ingress(cluster.ingress_address(1), task).await.unwrap();
        cluster.assert_unreachable(cluster.ingress_address(2), task).await;

        // The route to the ingress address is deleted with the device, so the task's packets match the default route.
        cluster.in_task_router("ip link delete wireguard");
        later_server.write_all(b"secretsecret").await.unwrap();
        sleep(Duration::from_secs(2)).await;
        assert!(!was_captured(&mut capture, "secretsecret"));

        // The capture does see the packets that a task sends by the default route.
        let send = || std::net::UdpSocket::bind("0.0.0.0:0")?.send_to(b"outward", "192.0.2.1:9");
        run_in_netns(&cluster.task_netns, send).await.unwrap();
        assert!(was_captured(&mut capture, "outward"));
    });
}
