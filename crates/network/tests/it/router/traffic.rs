//! Tests of traffic between tasks.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read};
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::time::{Duration, Instant};

use cluster_network::router::task_addresses;
use cluster_network::{Bridge, BridgeConfig, Router};
use socket2::{Domain, Socket, Type};
use tokio::io::AsyncReadExt;

use super::harness::{
    RouterCluster, add_switch_host, assert_refused, fetch, fetch_expecting_failure, is_alive,
    is_dead, open_echo_stream, serve_greeting, with_netns,
};
use crate::netns::{HANG_TIMEOUT, on_test_host, run_in_netns, sh};

#[test]
fn tasks_reach_only_their_own_network() {
    on_test_host(|dir| async move {
        let mut cluster = RouterCluster::new(&dir, 1).await;
        let a = cluster.add_task(1, "a", 2, &[1]).await;
        let b = cluster.add_task(1, "b", 3, &[1]).await;
        let outsider = cluster.add_task(1, "stranger", 4, &[2]).await;
        for netns in [&a, &b, &outsider] {
            serve_greeting(netns, 80, 0).await;
        }
        assert_eq!(fetch(&a, [10, 1, 1, 3], 80).await.unwrap(), "10.1.1.2 asked 10.1.1.3\n");
        for (from, to) in [(&a, [10, 2, 1, 4]), (&outsider, [10, 1, 1, 2])] {
            assert_refused(from, to).await;
        }
        // No task has this address.
        assert_refused(&a, [10, 1, 1, 99]).await;
        // The task spoofs an address of the other network.
        let forge = "ip addr add 10.2.1.9/32 dev eth0 && \
            ip route add 10.2.0.0/16 via 169.254.1.1 dev eth0 onlink src 10.2.1.9";
        run_in_netns(&a, move || sh(forge)).await;
        let error = fetch_expecting_failure(&a, [10, 2, 1, 4], 80).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TimedOut);
    });
}

#[test]
fn tasks_reach_each_other_across_hosts() {
    on_test_host(|dir| async move {
        let mut cluster = RouterCluster::new(&dir, 2).await;
        let a = cluster.add_task(1, "a", 2, &[1]).await;
        let b = cluster.add_task(2, "b", 3, &[1]).await;
        let outsider = cluster.add_task(2, "stranger", 4, &[2]).await;
        serve_greeting(&b, 80, 0).await;
        serve_greeting(&outsider, 80, 0).await;
        assert_eq!(fetch(&a, [10, 1, 2, 3], 80).await.unwrap(), "10.1.1.2 asked 10.1.2.3\n");
        assert_refused(&a, [10, 2, 2, 4]).await;
        assert_refused(&a, [10, 1, 2, 99]).await;
    });
}

#[test]
fn tunnel_works_over_an_ipv6_underlay() {
    on_test_host(|dir| async move {
        let mut cluster = RouterCluster::new(&dir, 2).await;
        cluster.use_ipv6_underlay();
        let a = cluster.add_task(1, "a", 2, &[1]).await;
        let b = cluster.add_task(2, "b", 3, &[1]).await;
        serve_greeting(&b, 80, 1 << 20).await;
        assert!(fetch(&a, [10, 1, 2, 3], 80).await.unwrap().len() > 1 << 20);
    });
}

#[test]
fn tunnel_works_with_a_secondary_advertised_address() {
    on_test_host(|dir| async move {
        let mut cluster = RouterCluster::new(&dir, 2).await;
        cluster.add_underlay_addresses(|number| [192, 0, 2, 100 + number].into());
        let a = cluster.add_task(1, "a", 2, &[1]).await;
        let b = cluster.add_task(2, "b", 3, &[1]).await;
        serve_greeting(&b, 80, 0).await;
        assert_eq!(fetch(&a, [10, 1, 2, 3], 80).await.unwrap(), "10.1.1.2 asked 10.1.2.3\n");
    });
}

#[test]
fn bridge_containers_work_alongside_the_router() {
    on_test_host(|dir| async move {
        let mut cluster = RouterCluster::new(&dir, 1).await;
        let external = add_switch_host(&dir, "outside", 99);
        serve_greeting(&external, 80, 0).await;
        let netns = cluster.hosts[0].netns.clone();
        let bridge =
            with_netns(&netns, Bridge::ensure(BridgeConfig::new(dir.join("bridged")))).await;
        let bridge = bridge.unwrap();
        let bridged = with_netns(&netns, bridge.attach("old")).await.unwrap().netns;
        let task = cluster.add_task(1, "a", 2, &[1]).await;
        for _ in 0..2 {
            for from in [&bridged, &task] {
                let response = fetch(from, [192, 0, 2, 99], 80).await.unwrap();
                assert_eq!(response, "192.0.2.1 asked 192.0.2.99\n");
            }
            sh(&format!("nsenter --net={} nft flush ruleset", netns.display()));
            with_netns(&netns, bridge.reconcile()).await;
            cluster.resync().await;
        }
    });
}

#[test]
fn virtual_ip_balances_over_local_and_remote_tasks() {
    on_test_host(|dir| async move {
        let mut cluster = RouterCluster::new(&dir, 2).await;
        let a = cluster.add_task(1, "a", 2, &[1]).await;
        let b = cluster.add_task(2, "b", 3, &[1]).await;
        serve_greeting(&a, 80, 0).await;
        serve_greeting(&b, 80, 0).await;
        let service = Ipv4Addr::new(10, 1, 200, 1);
        cluster.services.insert(service, vec![[10, 1, 1, 2].into(), [10, 1, 2, 3].into()]);
        cluster.apply().await;
        let mut responses = BTreeSet::new();
        for _ in 0..40 {
            responses.insert(fetch(&a, service, 80).await.unwrap());
        }
        // A task that reaches itself through the service sees the router's address as the source.
        assert!(responses.contains("10.1.1.2 asked 10.1.2.3\n"), "{responses:?}");
        assert!(responses.contains("169.254.1.1 asked 10.1.1.2\n"), "{responses:?}");
        assert_eq!(responses.len(), 2);

        let [stream, other] = [(); 2].map(|()| open_echo_stream(&a, service, 80));
        let (mut stream, mut other) = (stream.await, other.await);
        cluster.services.insert(service, vec![[10, 1, 2, 3].into()]);
        cluster.apply().await;
        for _ in 0..20 {
            assert_eq!(fetch(&a, service, 80).await.unwrap(), "10.1.1.2 asked 10.1.2.3\n");
        }
        // Established connections continue, even if their task is no longer a backend.
        assert!(is_alive(&mut stream) && is_alive(&mut other));
        cluster.services.insert(service, Vec::new());
        cluster.apply().await;
        assert_refused(&a, service).await;
    });
}

#[test]
fn flushed_router_ruleset_is_restored_automatically() {
    on_test_host(|dir| async move {
        let mut cluster = RouterCluster::new(&dir, 1).await;
        let a = cluster.add_task(1, "a", 2, &[1]).await;
        let b = cluster.add_task(1, "b", 3, &[1]).await;
        serve_greeting(&b, 80, 0).await;
        let (netns, router) = (cluster.hosts[0].netns.clone(), cluster.hosts[0].router.clone());
        with_netns(&netns, async {
            let maintenance = tokio::spawn(async move { router.maintain().await });
            tokio::time::sleep(Duration::from_millis(500)).await;
            sh(&format!("nsenter --net={} nft flush ruleset", dir.join("r1").display()));
            let flushed_at = Instant::now();
            let list_tables = format!("nsenter --net={} nft list tables", dir.join("r1").display());
            while !sh(&list_tables).contains("ip cluster") {
                assert!(flushed_at.elapsed() < HANG_TIMEOUT, "the ruleset was not restored");
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            println!("back after {:?}", flushed_at.elapsed());
            assert!(fetch(&a, [10, 1, 1, 3], 80).await.is_ok());
            maintenance.abort();
        })
        .await;
    });
}

#[test]
fn connections_to_a_removed_task_fail_promptly() {
    on_test_host(|dir| async move {
        let mut cluster = RouterCluster::new(&dir, 2).await;
        let a = cluster.add_task(1, "a", 2, &[1]).await;
        let b = cluster.add_task(2, "b", 3, &[1]).await;
        serve_greeting(&b, 80, 0).await;
        let service = Ipv4Addr::new(10, 1, 200, 1);
        cluster.services.insert(service, vec![[10, 1, 2, 3].into()]);
        cluster.apply().await;
        let mut stream = open_echo_stream(&a, service, 80).await;
        assert!(is_alive(&mut stream));
        cluster.hosts[1].tasks.clear();
        cluster.apply().await;
        let start = Instant::now();
        while !is_dead(&mut stream) {
            assert!(start.elapsed() < HANG_TIMEOUT, "the connection hangs");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
}

#[test]
fn connections_to_a_lost_host_are_aborted() {
    on_test_host(|dir| async move {
        let mut cluster = RouterCluster::new(&dir, 2).await;
        let a = cluster.add_task(1, "a", 2, &[1]).await;
        let b = cluster.add_task(2, "b", 3, &[1]).await;
        serve_greeting(&b, 80, 0).await;
        let service = Ipv4Addr::new(10, 1, 200, 1);
        cluster.services.insert(service, vec![[10, 1, 2, 3].into()]);
        cluster.apply().await;
        let streams = [
            open_echo_stream(&a, service, 80).await,
            open_echo_stream(&a, [10, 1, 2, 3], 80).await,
        ];
        sh("ip link set port2 down");
        // These connections begin before the loss is known.
        let handshakes = with_netns(&a, async {
            [service, [10, 1, 2, 3].into()].map(|ip| {
                let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
                socket.set_nonblocking(true).unwrap();
                let error = socket.connect(&SocketAddrV4::new(ip, 80).into()).unwrap_err();
                assert_eq!(error.raw_os_error(), Some(libc::EINPROGRESS));
                socket
            })
        })
        .await;
        cluster.hosts.pop();
        cluster.apply().await;
        for mut stream in streams {
            let error = stream.read(&mut [0]).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::ConnectionAborted);
        }
        for socket in handshakes {
            assert!(socket.take_error().unwrap().is_some(), "the handshake still waits");
        }
    });
}

#[test]
fn host_reaches_its_tasks_through_router_sockets() {
    on_test_host(|dir| async move {
        let mut cluster = RouterCluster::new(&dir, 1).await;
        let a = cluster.add_task(1, "a", 2, &[1]).await;
        serve_greeting(&a, 80, 0).await;
        let router = cluster.hosts[0].router.clone();
        let mut stream = router.sockets().connect(None, ([10, 1, 1, 2], 80).into()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        assert_eq!(response, "169.254.1.1 asked 10.1.1.2\n");
        assert_eq!(task_addresses(&a).await.unwrap(), [Ipv4Addr::new(10, 1, 1, 2)]);
    });
}

#[test]
fn backend_changes_drop_no_connection() {
    on_test_host(|dir| async move {
        let mut cluster = RouterCluster::new(&dir, 1).await;
        let a = cluster.add_task(1, "a", 2, &[1]).await;
        for (id, last_octet) in [("b", 3), ("c", 4)] {
            let netns = cluster.add_task(1, id, last_octet, &[1]).await;
            serve_greeting(&netns, 80, 0).await;
        }
        let service = Ipv4Addr::new(10, 1, 200, 1);
        let [b, c] = [3, 4].map(|last_octet| Ipv4Addr::new(10, 1, 1, last_octet));
        cluster.services.insert(service, vec![b]);
        cluster.apply().await;
        let stop = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
        let should_stop = stop.clone();
        let client_thread = std::thread::spawn(move || {
            let (mut attempts, mut failed) = (0, Vec::new());
            nix::sched::setns(
                std::fs::File::open(a).unwrap(),
                nix::sched::CloneFlags::CLONE_NEWNET,
            )
            .unwrap();
            while !should_stop.load(std::sync::atomic::Ordering::Relaxed) {
                attempts += 1;
                if let Err(error) = std::net::TcpStream::connect((service, 80)) {
                    failed.push(error.to_string());
                }
            }
            (attempts, failed)
        });
        for tasks in [vec![b, c], vec![c], vec![b, c], vec![b]].iter().cycle().take(40) {
            cluster.services.insert(service, tasks.clone());
            cluster.apply().await;
        }
        stop.store(true, std::sync::atomic::Ordering::Relaxed);
        let (attempts, failed) = client_thread.join().unwrap();
        println!("{attempts} connections");
        assert_eq!(failed, Vec::<String>::new(), "out of {attempts} attempts");
    });
}

#[test]
fn published_port_preserves_the_client_address() {
    on_test_host(|dir| async move {
        let mut cluster = RouterCluster::new(&dir, 1).await;
        // This also works in an internal network, because replies go to the local socket and not to the client.
        let a = cluster.add_task(1, "a", 2, &[3]).await;
        serve_greeting(&a, 80, 100_000).await;
        let router = cluster.hosts[0].router.clone();
        let to = ([10, 3, 1, 2], 80).into();
        for client in ["198.51.100.7:4711", "198.51.100.7:4711", "10.3.1.99:80"] {
            let client = Some(client.parse().unwrap());
            let mut stream = router.sockets().connect(client, to).await.unwrap();
            let mut response = String::new();
            stream.read_to_string(&mut response).await.unwrap();
            let source = response.split(' ').next().unwrap().to_owned();
            println!("{client:?} is seen as {source}");
            let is_preserved = client.is_some_and(|client| source == client.ip().to_string());
            assert!(is_preserved || source == "169.254.1.1", "{source}");
            // The client address 10.3.1.99 is not preserved: a task may have it, and would receive the replies.
            assert!(source != "10.3.1.99");
            assert_eq!(response.lines().nth(1).map(str::len), Some(100_000));
        }
        let echo = run_in_netns(&a, || UdpSocket::bind("0.0.0.0:53").unwrap()).await;
        std::thread::spawn(move || {
            let mut datagram = [0; 100];
            while let Ok((_, from)) = echo.recv_from(&mut datagram) {
                let _ = echo.send_to(from.to_string().as_bytes(), from);
            }
        });
        let to = ([10, 3, 1, 2], 53).into();
        for client in ["198.51.100.7:4711", "198.51.100.8:4711"] {
            let socket =
                router.sockets().connect_udp(Some(client.parse().unwrap()), to).await.unwrap();
            socket.send(b"who?").await.unwrap();
            let mut response = [0; 100];
            let receive = tokio::time::timeout(HANG_TIMEOUT, socket.recv(&mut response));
            let length = receive.await.unwrap().unwrap();
            assert_eq!(std::str::from_utf8(&response[..length]), Ok(client));
        }
    });
}

#[test]
fn traffic_is_blocked_until_flushed_rules_are_restored() {
    on_test_host(|dir| async move {
        let mut cluster = RouterCluster::new(&dir, 2).await;
        let a = cluster.add_task(1, "a", 2, &[1]).await;
        let b = cluster.add_task(1, "b", 3, &[1]).await;
        let remote = cluster.add_task(2, "far", 3, &[1]).await;
        serve_greeting(&b, 80, 0).await;
        serve_greeting(&remote, 80, 0).await;
        let main_routes = sh(&format!("nsenter --net={} ip route", dir.join("r1").display()));
        let idle_timeout_path = "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_established";
        assert_eq!(
            run_in_netns(&dir.join("r1"), move || sh(&format!("cat {idle_timeout_path}"))).await,
            "2147483\n"
        );
        assert!(
            main_routes.starts_with("unreachable default") && main_routes.lines().count() == 1,
            "{main_routes}"
        );
        for netns_name in ["r1", "m1"] {
            let path = dir.join(netns_name);
            sh(&format!("nsenter --net={} nft flush ruleset", path.display()));
            if netns_name == "r1" {
                for to in [[10, 1, 1, 3], [10, 1, 2, 3]] {
                    assert!(fetch_expecting_failure(&a, to, 80).await.is_err());
                }
            }
            cluster.resync().await;
            for to in [[10, 1, 1, 3], [10, 1, 2, 3]] {
                assert!(fetch(&a, to, 80).await.is_ok(), "{to:?} after {netns_name}");
            }
        }
    });
}

#[test]
fn worker_restart_keeps_devices_and_connections() {
    on_test_host(|dir| async move {
        let mut cluster = RouterCluster::new(&dir, 1).await;
        let a = cluster.add_task(1, "a", 2, &[1]).await;
        let b = cluster.add_task(1, "b", 3, &[1]).await;
        serve_greeting(&b, 80, 0).await;
        let mut stream = open_echo_stream(&a, [10, 1, 1, 3], 80).await;
        // The kernel updates a link's operational state in the background, so the list omits it.
        let list_devices = "ip -o link | sed -E 's/NO-CARRIER,| state [A-Z]+//g'";
        let devices = || sh(&format!("nsenter --net={} {list_devices}", dir.join("r1").display()));
        let before = devices();
        assert_eq!(before.matches(": task").count(), 2, "{before}");
        let netns = cluster.hosts[0].netns.clone();
        cluster.hosts[0].router =
            with_netns(&netns, Router::ensure(cluster.config(1))).await.unwrap();
        assert!(is_alive(&mut stream));
        cluster.apply().await;
        assert!(is_alive(&mut stream));
        assert_eq!(devices(), before);
    });
}

#[test]
fn deleted_namespace_file_and_veths_are_recreated() {
    on_test_host(|dir| async move {
        let mut cluster = RouterCluster::new(&dir, 1).await;
        let a = cluster.add_task(1, "a", 2, &[1]).await;
        let b = cluster.add_task(1, "b", 3, &[1]).await;
        serve_greeting(&b, 80, 0).await;
        let path = dir.join("r1").display().to_string();
        sh(&format!("umount {path} && rm {path}"));
        cluster.resync().await;
        assert!(fetch(&a, [10, 1, 1, 3], 80).await.is_ok());
        let devices = sh(&format!("nsenter --net={path} ip -o link"));
        for device in devices.split([' ', '@']).filter(|word| word.starts_with("task")) {
            sh(&format!("nsenter --net={path} ip link del {device}"));
        }
        assert!(fetch_expecting_failure(&a, [10, 1, 1, 3], 80).await.is_err());
        cluster.resync().await;
        assert!(fetch(&a, [10, 1, 1, 3], 80).await.is_ok());
    });
}

#[test]
fn large_transfers_work_with_different_host_mtus() {
    on_test_host(|dir| async move {
        let mut cluster = RouterCluster::new(&dir, 2).await;
        cluster.hosts[1].mtu = 1280;
        let remote = dir.join("m2").display().to_string();
        sh(&format!(
            "nsenter --net={remote} ip link set eth0 mtu 1280 && ip link set port2 mtu 1280"
        ));
        let a = cluster.add_task(1, "a", 2, &[1]).await;
        let b = cluster.add_task(2, "b", 3, &[1]).await;
        serve_greeting(&a, 80, 1 << 20).await;
        serve_greeting(&b, 80, 1 << 20).await;
        assert!(fetch(&a, [10, 1, 2, 3], 80).await.unwrap().len() > 1 << 20);
        assert!(fetch(&b, [10, 1, 1, 2], 80).await.unwrap().len() > 1 << 20);
    });
}

#[test]
fn external_hosts_are_reachable_except_from_internal_networks() {
    on_test_host(|dir| async move {
        let mut cluster = RouterCluster::new(&dir, 1).await;
        let external = add_switch_host(&dir, "outside", 99);
        serve_greeting(&external, 80, 0).await;
        let a = cluster.add_task(1, "a", 2, &[1]).await;
        let internal = cluster.add_task(1, "internal", 3, &[3]).await;
        let both = cluster.add_task(1, "both", 4, &[3, 1]).await;
        assert_eq!(fetch(&a, [192, 0, 2, 99], 80).await.unwrap(), "192.0.2.1 asked 192.0.2.99\n");
        assert!(fetch(&both, [192, 0, 2, 99], 80).await.is_ok());
        assert_refused(&internal, [192, 0, 2, 99]).await;

        // Flushing the host's rules blocks outbound traffic until the resync. Inbound traffic stays blocked afterwards.
        sh(&format!("nsenter --net={} nft flush ruleset", dir.join("m1").display()));
        assert!(fetch_expecting_failure(&a, [192, 0, 2, 99], 80).await.is_err());
        cluster.resync().await;
        assert!(fetch(&a, [192, 0, 2, 99], 80).await.is_ok());
        serve_greeting(&a, 80, 0).await;
        let route = "ip route add 10.0.0.0/8 via 192.0.2.1";
        sh(&format!("nsenter --net={} {route}", external.display()));
        assert!(fetch_expecting_failure(&external, [10, 1, 1, 2], 80).await.is_err());
    });
}

#[test]
fn tunnel_rejects_injected_packets() {
    on_test_host(|dir| async move {
        let mut cluster = RouterCluster::new(&dir, 2).await;
        let a = cluster.add_task(1, "a", 2, &[1]).await;
        let b = cluster.add_task(2, "b", 3, &[1]).await;
        let receiver = run_in_netns(&a, || UdpSocket::bind("0.0.0.0:9")).await.unwrap();
        receiver.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
        // Forge the packet that the router of host 2 would send: VXLAN, Ethernet, IPv4 and UDP.
        let inner = udp_packet([10, 1, 2, 3], [10, 1, 1, 2], 9, b"hello");
        let mut packet = vec![8, 0, 0, 0, 0, 0, 1, 0];
        packet.extend([2, 0x42, 169, 254, 1, 2, 2, 0, 0, 0, 0, 1, 8, 0]);
        packet.extend(inner);
        let mut response = [0; 16];
        let member_host = dir.join("m2");
        // The packet is dropped if an external host sends it, and even if a process or a task on a cluster member does.
        let stranger = add_switch_host(&dir, "stranger", 98);
        for from in [stranger.clone(), member_host.clone(), b.clone()] {
            let packet = packet.clone();
            let send = move || UdpSocket::bind("0.0.0.0:0")?.send_to(&packet, "192.0.2.1:7102");
            let sent = run_in_netns(&from, send).await;
            assert!(receiver.recv(&mut response).is_err(), "{}: {sent:?}", from.display());
        }
        // In a large cluster, the sender's host may not know the receiver's.
        let mut partial = cluster.desired_state(1);
        partial.node_addresses = partial.nodes.values().map(|node| node.underlay_ip).collect();
        partial.nodes.retain(|id, _| *id == partial.node);
        with_netns(&member_host, cluster.hosts[1].router.apply(partial)).await.unwrap();
        for from in [&member_host, &b] {
            let packet = packet.clone();
            let send = move || UdpSocket::bind("0.0.0.0:0")?.send_to(&packet, "192.0.2.1:7102");
            let sent = run_in_netns(from, send).await;
            assert!(receiver.recv(&mut response).is_err(), "{}: {sent:?}", from.display());
        }
        // The same port of a host outside the cluster stays reachable.
        let outside = run_in_netns(&stranger, || UdpSocket::bind("0.0.0.0:7102")).await.unwrap();
        outside.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
        for from in [&member_host, &b] {
            let send = || UdpSocket::bind("0.0.0.0:0")?.send_to(b"hello", "192.0.2.98:7102");
            run_in_netns(from, send).await.unwrap();
            assert!(outside.recv(&mut response).is_ok(), "{}", from.display());
        }
        // The packet arrives once the rules of both hosts are flushed.
        for host in ["m1", "m2"] {
            sh(&format!("nsenter --net={} nft flush ruleset", dir.join(host).display()));
        }
        let send = move || UdpSocket::bind("0.0.0.0:0")?.send_to(&packet, "192.0.2.1:7102");
        run_in_netns(&member_host, send).await.unwrap();
        assert!(receiver.recv(&mut response).is_ok());
    });
}

/// Builds an IPv4 packet with a UDP datagram, omitting the optional UDP checksum.
fn udp_packet(from: [u8; 4], to: [u8; 4], port: u16, payload: &[u8]) -> Vec<u8> {
    let length = |headers: usize| u16::try_from(headers + payload.len()).unwrap().to_be_bytes();
    let mut packet =
        [&[0x45, 0][..], &length(28), &[0, 0, 0, 0, 64, 17, 0, 0], &from, &to].concat();
    let words = packet.chunks(2).map(|word| u32::from(u16::from_be_bytes([word[0], word[1]])));
    let sum: u32 = words.sum();
    let folded = u16::try_from((sum & 0xffff) + (sum >> 16)).unwrap();
    packet[10..12].copy_from_slice(&(!folded).to_be_bytes());
    packet.extend([&[0, 99][..], &port.to_be_bytes(), &length(8), &[0, 0], payload].concat());
    packet
}
