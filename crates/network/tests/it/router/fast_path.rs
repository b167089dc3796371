//! Tests that established connections use the fast path, which bypasses the router's IP stack, and survive changes to
//! it.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::time::{Duration, Instant};

use cluster_network::Router;
use socket2::{Domain, Socket, Type};

use super::harness::{
    RouterCluster, assert_refused, is_alive, is_dead, open_echo_stream, serve_greeting, with_netns,
};
use crate::netns::{HANG_TIMEOUT, on_test_host, run_in_netns, sh};

/// Returns the number of packets that left a host's router through the fast path.
fn fast_path_packets(cluster: &RouterCluster, host: u8) -> u64 {
    let router_netns = cluster.dir.join(format!("r{host}"));
    let output = sh(&format!(
        "nsenter --net={} cat /sys/class/net/shortcut/statistics/tx_packets || \
         nsenter --net={} ip -s link show shortcut | tail -1 | awk '{{print $2}}'",
        router_netns.display(),
        router_netns.display()
    ));
    output.trim().lines().last().unwrap().parse().unwrap()
}

const SERVICE_IP: Ipv4Addr = Ipv4Addr::new(10, 1, 200, 1);
const TASK_IP: Ipv4Addr = Ipv4Addr::new(10, 1, 2, 3);

/// Creates two hosts with one task each. The second task is also the backend of a service.
async fn two_host_cluster(dir: &Path) -> (RouterCluster, std::path::PathBuf, std::path::PathBuf) {
    add_tasks(RouterCluster::new(dir, 2).await).await
}

async fn add_tasks(
    mut cluster: RouterCluster,
) -> (RouterCluster, std::path::PathBuf, std::path::PathBuf) {
    let a = cluster.add_task(1, "a", 2, &[1]).await;
    let b = cluster.add_task(2, "b", 3, &[1]).await;
    cluster.services.insert(SERVICE_IP, vec![TASK_IP]);
    cluster.apply().await;
    serve_greeting(&b, 80, 0).await;
    (cluster, a, b)
}

#[test]
fn established_connections_use_fast_path_in_both_directions() {
    on_test_host(|dir| async move {
        let (cluster, a, _) = two_host_cluster(&dir).await;
        let mut stream = open_echo_stream(&a, TASK_IP, 80).await;
        let before = [1, 2].map(|host| fast_path_packets(&cluster, host));
        for _ in 0..50 {
            assert!(is_alive(&mut stream));
        }
        let after = [1, 2].map(|host| fast_path_packets(&cluster, host));
        assert!(after[0] >= before[0] + 50 && after[1] >= before[1] + 50, "{before:?} {after:?}");
    });
}

/// The `nft` wrapper in this test rejects chains with an egress hook, as Linux 5.15 does.
#[test]
fn missing_egress_hook_falls_back_to_slow_path() {
    on_test_host(|dir| async move {
        let path = dir.display();
        let wrapper = format!(
            "#!/bin/sh\nrules=$(cat)\ncase $rules in *'hook egress'*) exit 1;; esac\n\
             printf '%s\\n' \"$rules\" | {path}/real \"$@\"\n"
        );
        std::fs::write(dir.join("script"), wrapper).unwrap();
        sh(&format!(
            "nft=$(command -v nft) && cp $nft {path}/real && install {path}/script {path}/wrapper && \
             mount --bind {path}/wrapper $nft"
        ));
        let (_cluster, a, _) = two_host_cluster(&dir).await;
        let mut streams =
            [open_echo_stream(&a, TASK_IP, 80).await, open_echo_stream(&a, SERVICE_IP, 80).await];
        assert!(streams.iter_mut().all(is_alive));
        let output = sh(&format!("nsenter --net={path}/r1 sh -c 'nft list tables && ip -o link'"));
        assert!(output.contains("table ip cluster") && !output.contains("shortcut"), "{output}");
    });
}

/// Waits until both hosts use the direct (untunnelled) path, or until both stop if `is_direct` is false. Each host
/// probes on its own schedule, and these routers act on the result only during `apply`.
async fn wait_for_direct(cluster: &RouterCluster, is_direct: bool) {
    let uses_direct_path = |(host, peer): (u8, u8)| {
        let output = sh(&format!(
            "nsenter --net={} nft list map netdev shortcuts cl_direct_1 || true",
            cluster.dir.join(format!("r{host}")).display()
        ));
        output.contains(&format!("192.0.2.{peer}"))
    };
    let started = Instant::now();
    while started.elapsed() < HANG_TIMEOUT {
        cluster.apply().await;
        if [(1, 2), (2, 1)].map(uses_direct_path) == [is_direct; 2] {
            // Apply once more, because reachability may have changed between setting the routes and opening the fast
            // path.
            return cluster.apply().await;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("direct path state not reached: {is_direct}");
}

#[test]
fn direct_path_fails_over_to_tunnel_and_back() {
    on_test_host(|dir| async move {
        let (cluster, a, _) = add_tasks(RouterCluster::with_direct_path(&dir, 2).await).await;
        let mut streams =
            [open_echo_stream(&a, TASK_IP, 80).await, open_echo_stream(&a, SERVICE_IP, 80).await];
        wait_for_direct(&cluster, true).await;
        let before = fast_path_packets(&cluster, 1);
        for _ in 0..50 {
            assert!(streams.iter_mut().all(is_alive));
        }
        assert!(fast_path_packets(&cluster, 1) < before + 10, "packets still use the tunnel");
        // From now on the switch passes only packets with the hosts' own addresses, as a cloud network does.
        sh("nft 'table bridge t { chain c { type filter hook forward priority 0; \
            ip saddr 10.0.0.0/8 drop; }; }'");
        wait_for_direct(&cluster, false).await;
        assert!(streams.iter_mut().all(is_alive), "over the tunnel");
        sh("nft delete table bridge t");
        wait_for_direct(&cluster, true).await;
        assert!(streams.iter_mut().all(is_alive), "back on the direct path");
    });
}

/// A client may use the same source port for a connection to a service and for a connection to one of its tasks.
#[test]
fn shared_source_port_breaks_neither_connection() {
    on_test_host(|dir| async move {
        let (_cluster, a, _) = two_host_cluster(&dir).await;
        let streams = run_in_netns(&a, || {
            [SERVICE_IP, TASK_IP].map(|to| {
                let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
                socket.set_reuse_address(true).unwrap();
                socket.bind(&SocketAddr::from(([0, 0, 0, 0], 40000)).into()).unwrap();
                socket.connect(&SocketAddr::from((to, 80)).into()).unwrap();
                socket.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
                TcpStream::from(socket)
            })
        });
        for mut stream in streams.await {
            assert!(is_alive(&mut stream), "{:?}", stream.peer_addr());
        }
    });
}

#[test]
fn server_first_protocol_works_through_a_service() {
    on_test_host(|dir| async move {
        let (_cluster, a, b) = two_host_cluster(&dir).await;
        let listener = run_in_netns(&b, || TcpListener::bind("0.0.0.0:25")).await.unwrap();
        std::thread::spawn(move || {
            for client in listener.incoming() {
                client.unwrap().write_all(b"220 ready").unwrap();
            }
        });
        for _ in 0..100 {
            let greeted = run_in_netns(&a, || {
                let mut stream = TcpStream::connect((SERVICE_IP, 25))?;
                stream.set_read_timeout(Some(HANG_TIMEOUT))?;
                let mut greeting = [0; 9];
                stream.read_exact(&mut greeting).map(|()| greeting)
            });
            assert_eq!(greeted.await.unwrap(), *b"220 ready");
        }
    });
}

#[test]
fn worker_restart_breaks_no_connection() {
    on_test_host(|dir| async move {
        let (mut cluster, a, b) = two_host_cluster(&dir).await;
        serve_greeting(&a, 80, 0).await;
        let mut streams =
            [open_echo_stream(&a, TASK_IP, 80).await, open_echo_stream(&a, SERVICE_IP, 80).await];
        for host in [1, 2, 1, 2] {
            let index = usize::from(host) - 1;
            let netns = cluster.hosts[index].netns.clone();
            let config = cluster.config(host);
            cluster.hosts[index].router = with_netns(&netns, Router::ensure(config)).await.unwrap();
            assert!(streams.iter_mut().all(is_alive), "before the first apply");
            with_netns(&netns, cluster.hosts[index].router.apply(cluster.desired_state(index)))
                .await
                .unwrap();
            assert!(streams.iter_mut().all(is_alive), "on the slow path");
            with_netns(&netns, cluster.hosts[index].router.open_fast_path()).await.unwrap();
            assert!(streams.iter_mut().all(is_alive), "on the fast path");
        }
        let mut reverse = open_echo_stream(&b, [10, 1, 1, 2], 80).await;
        assert!(is_alive(&mut reverse));
    });
}

#[test]
fn fast_path_closes_when_task_or_node_is_removed() {
    on_test_host(|dir| async move {
        let (mut cluster, a, b) = two_host_cluster(&dir).await;
        let c = cluster.add_task(2, "c", 4, &[1]).await;
        serve_greeting(&c, 80, 0).await;
        let mut stream = open_echo_stream(&a, TASK_IP, 80).await;
        let mut other = open_echo_stream(&a, [10, 1, 2, 4], 80).await;
        cluster.hosts[1].tasks.remove("b");
        cluster.apply().await;
        assert!(is_dead(&mut stream), "the removed task is still reachable");
        assert_refused(&a, TASK_IP).await;
        assert!(is_alive(&mut other), "the remaining task is unreachable");
        drop(b);
        // Remove the whole node.
        let mut desired = cluster.desired_state(0);
        desired.nodes.remove("n2");
        with_netns(&cluster.hosts[0].netns, cluster.hosts[0].router.apply(desired)).await.unwrap();
        assert!(is_dead(&mut other));
        assert_refused(&a, [10, 1, 2, 4]).await;
    });
}

#[test]
fn datagrams_of_every_size_arrive() {
    on_test_host(|dir| async move {
        let (cluster, a, b) = two_host_cluster(&dir).await;
        let server = run_in_netns(&b, || UdpSocket::bind("0.0.0.0:53")).await.unwrap();
        std::thread::spawn(move || {
            let mut bytes = vec![0; 65536];
            while let Ok((length, from)) = server.recv_from(&mut bytes) {
                server.send_to(&bytes[..length], from).unwrap();
            }
        });
        for to in [TASK_IP, SERVICE_IP] {
            let before = fast_path_packets(&cluster, 1);
            let echoed = run_in_netns(&a, move || {
                let socket = UdpSocket::bind("0.0.0.0:0")?;
                socket.connect((to, 53))?;
                let mut lost = 0;
                for size in [0, 1, 1000, 1422, 1423, 1472, 1473, 2000, 2900, 9000, 60000] {
                    let mut bytes = vec![0; 65536];
                    let length = loop {
                        let may_be_lost = size > 1422 && lost < 1;
                        let timeout =
                            if may_be_lost { Duration::from_secs(1) } else { HANG_TIMEOUT };
                        socket.set_read_timeout(Some(timeout))?;
                        socket.send(&vec![7; size])?;
                        match socket.recv(&mut bytes) {
                            // Each end loses one packet to path MTU discovery.
                            Err(error) if error.raw_os_error() == Some(libc::EMSGSIZE) => {}
                            Err(_) if may_be_lost => lost += 1,
                            received => break received?,
                        }
                    };
                    assert_eq!(length, size, "to {to}");
                }
                Ok::<(), std::io::Error>(())
            });
            echoed.await.unwrap();
            assert_eq!(fast_path_packets(&cluster, 1) > before, to == TASK_IP);
        }
    });
}
