//! Tests of the bridge against a real kernel.

use std::collections::HashSet;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::path::Path;
use std::time::Instant;

use cluster_network::bridge::BridgeError;
use cluster_network::{Bridge, BridgeAttachment, BridgeConfig, NetworkNotice};

use super::netns::{
    add_external_host, fetch_client_ip, on_test_host, run_in_netns, serve_client_ip, sh,
};

async fn ensure_bridge(dir: &Path) -> Bridge {
    Bridge::ensure(BridgeConfig::new(dir.join("netns"))).await.unwrap()
}

#[test]
fn containers_are_reachable_from_peers_and_host() {
    on_test_host(|dir| async move {
        let bridge = ensure_bridge(&dir).await;
        assert_eq!(*bridge.notices().borrow(), []);
        let a = bridge.attach("a").await.unwrap();
        let b = bridge.attach("b").await.unwrap();
        assert_eq!(a.ip, Ipv4Addr::new(10, 88, 0, 2));
        assert_eq!((a.gateway, a.prefix_len), (Ipv4Addr::new(10, 88, 0, 1), 16));
        serve_client_ip(&a, 80).await;
        let (ip, netns) = (a.ip, b.netns.clone());
        let from_b = run_in_netns(&netns, move || fetch_client_ip(ip, 80)).await.unwrap();
        assert_eq!(from_b, IpAddr::V4(b.ip));
        assert_eq!(fetch_client_ip(a.ip, 80).unwrap(), IpAddr::V4(a.gateway));
    });
}

#[test]
fn container_gets_standard_network_setup() {
    on_test_host(|dir| async move {
        let bridge = ensure_bridge(&dir).await;
        let a = bridge.attach("a").await.unwrap();
        let output = run_in_netns(&a.netns, || {
            let read = |key: &str| std::fs::read_to_string(format!("/proc/sys/net/{key}")).unwrap();
            let low_ports = read("ipv4/ip_unprivileged_port_start");
            assert_eq!(low_ports.trim(), "0");
            assert_eq!(read("ipv4/ping_group_range").trim(), "0\t2147483647");
            assert!(TcpListener::bind("127.0.0.1:0").is_ok(), "loopback is up");
            sh("ip -o addr; ip route; ip -o link show eth0")
        })
        .await;
        assert!(output.contains("10.88.0.2/16"), "{output}");
        assert!(output.contains("default via 10.88.0.1 dev eth0"), "{output}");
        assert!(output.contains("02:42:0a:58:00:02"), "{output}");
        assert!(!output.contains("fe80"), "{output}");
    });
}

#[test]
fn attach_and_detach_are_idempotent() {
    on_test_host(|dir| async move {
        let bridge = ensure_bridge(&dir).await;
        let first = bridge.attach("a").await.unwrap();
        assert_eq!(bridge.attach("a").await.unwrap(), first);
        assert_eq!(bridge.attachment("a"), Some(first.clone()));
        bridge.detach("a").await.unwrap();
        bridge.detach("a").await.unwrap();
        bridge.detach("never-there").await.unwrap();
        assert!(!first.netns.exists());
        assert!(!sh("ip -o link").contains(&first.host_device));
        let second = bridge.attach("a").await.unwrap();
        assert_ne!(second.ip, first.ip, "an address is not reused immediately");
        for id in ["", "../a", "a/b", "a b", &"x".repeat(65)] {
            assert!(matches!(bridge.attach(id).await, Err(BridgeError::InvalidId(_))), "{id}");
        }
    });
}

#[test]
fn recovery_adopts_live_containers_and_removes_leftovers() {
    on_test_host(|dir| async move {
        let bridge = ensure_bridge(&dir).await;
        let a = bridge.attach("a").await.unwrap();
        let b = bridge.attach("b").await.unwrap();
        let broken = bridge.attach("broken").await.unwrap();
        serve_client_ip(&a, 80).await;
        drop(bridge);
        // Simulate leftovers of crashes and manual changes: a file that pins nothing, a veth without a container, and a
        // namespace without a veth.
        std::fs::write(dir.join("netns/leftover"), "").unwrap();
        sh(&format!("ip link del {}", broken.host_device));
        sh("ip link del cluster0");

        let bridge = ensure_bridge(&dir).await;
        sh("ip link add cvloose type veth peer name other && ip link set cvloose master cluster0");
        assert_eq!(bridge.attachment("a"), Some(a.clone()));
        let live = HashSet::from(["a".to_owned(), "broken".to_owned(), "unknown".to_owned()]);
        let recovered = bridge.recover(&live).await.unwrap();
        assert_eq!(recovered.into_iter().collect::<Vec<_>>(), [("a".to_owned(), a.clone())]);
        assert_eq!(netns_files(&dir), ["a"]);
        let links = sh("ip -o link");
        assert!(!links.contains("cvloose") && !links.contains(&b.host_device), "{links}");
        assert!(fetch_client_ip(a.ip, 80).is_ok(), "an adopted container keeps its connections");

        let reattached = bridge.attach("broken").await.unwrap();
        assert!(![a.ip, b.ip].contains(&reattached.ip));
        assert_eq!(bridge.attach("a").await.unwrap(), a);
    });
}

fn netns_files(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir.join("netns")).unwrap();
    let mut names: Vec<_> =
        entries.map(|e| e.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

#[test]
fn manually_removed_namespace_is_recreated() {
    on_test_host(|dir| async move {
        let bridge = ensure_bridge(&dir).await;
        let a = bridge.attach("a").await.unwrap();
        sh(&format!("umount {0} && rm {0}", a.netns.display()));
        let reattached = bridge.attach("a").await.unwrap();
        serve_client_ip(&reattached, 80).await;
        assert!(fetch_client_ip(reattached.ip, 80).is_ok());
    });
}

#[test]
fn outbound_is_masqueraded_and_inbound_is_blocked() {
    on_test_host(|dir| async move {
        let bridge = ensure_bridge(&dir).await;
        let external_netns = add_external_host(&bridge, &dir, 2).await;
        let a = bridge.attach("a").await.unwrap();
        serve_client_ip(&a, 80).await;
        let external = BridgeAttachment {
            netns: external_netns.clone(),
            ip: Ipv4Addr::new(192, 0, 2, 2),
            ..a.clone()
        };
        serve_client_ip(&external, 8080).await;
        let (external_ip, container_ip) = (external.ip, a.ip);
        let source_ip =
            run_in_netns(&a.netns, move || fetch_client_ip(external_ip, 8080)).await.unwrap();
        assert_eq!(source_ip, IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)));
        let error = run_in_netns(&external_netns, move || fetch_client_ip(container_ip, 80))
            .await
            .unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TimedOut);
        // The same connection succeeds without the bridge's rules, which proves that they blocked it.
        sh("nft flush ruleset");
        assert!(
            run_in_netns(&external_netns, move || fetch_client_ip(container_ip, 80)).await.is_ok()
        );
        bridge.reconcile().await;
        assert!(
            run_in_netns(&external_netns, move || fetch_client_ip(container_ip, 80)).await.is_err()
        );
    });
}

#[test]
fn link_local_iscsi_is_blocked_only_with_the_setting() {
    on_test_host(|dir| async move {
        let bridge = ensure_bridge(&dir).await;
        let netns = add_external_host(&bridge, &dir, 2).await;
        let ip = Ipv4Addr::new(169, 254, 0, 2);
        sh(&format!("nsenter --net={} ip addr add {ip}/32 dev far2", netns.display()));
        sh(&format!("ip route add {ip} via 192.0.2.2"));
        let container = bridge.attach("a").await.unwrap();
        let target = BridgeAttachment { netns, ip, ..container.clone() };
        serve_client_ip(&target, 3260).await;
        serve_client_ip(&target, 80).await;
        let connect = |port| run_in_netns(&container.netns, move || fetch_client_ip(ip, port));
        connect(3260).await.unwrap();
        let config = BridgeConfig { blocks_iscsi: true, ..bridge.config().clone() };
        drop(bridge);
        let _bridge = Bridge::ensure(config).await.unwrap();
        assert_eq!(connect(3260).await.unwrap_err().kind(), ErrorKind::TimedOut);
        connect(80).await.unwrap();
    });
}

#[test]
fn bridge_works_without_nft_and_reports_it() {
    on_test_host(|dir| async move {
        sh("for nft in $(command -v nft) /usr/sbin/nft; do mount --bind /dev/null $nft; done");
        let bridge = ensure_bridge(&dir).await;
        assert!(matches!(bridge.notices().borrow()[..], [NetworkNotice::NoNftables { .. }]));
        let a = bridge.attach("a").await.unwrap();
        serve_client_ip(&a, 80).await;
        assert!(fetch_client_ip(a.ip, 80).is_ok());
    });
}

#[test]
fn name_and_subnet_conflicts_are_reported() {
    on_test_host(|dir| async move {
        let mut config = BridgeConfig::new(dir.join("netns"));
        sh("ip link add cluster0 type veth peer name peer0");
        let error = Bridge::ensure(config.clone()).await.unwrap_err();
        assert!(matches!(error, BridgeError::NameTaken(name) if name == "cluster0"));
        config.bridge_name = "cluster1".to_owned();
        sh("ip addr add 10.88.3.1/24 dev peer0 && ip link set peer0 up");
        let error = Bridge::ensure(config.clone()).await.unwrap_err();
        assert!(
            matches!(&error, BridgeError::SubnetTaken { device, .. } if device == "peer0"),
            "{error}"
        );
        config.subnet = "10.99.0.0/24".parse().unwrap();
        Bridge::ensure(config).await.unwrap();
    });
}

#[test]
fn concurrent_attaches_get_unique_addresses_and_destroy_cleans_up() {
    on_test_host(|dir| async move {
        let bridge = ensure_bridge(&dir).await;
        let ids: Vec<String> = (0..60).map(|n| format!("container-{n}")).collect();
        let start = Instant::now();
        let attaching = ids.iter().map(|id| bridge.attach(id));
        let attached = futures::future::join_all(attaching).await;
        println!("60 attached in {:?}", start.elapsed());
        let ips: HashSet<_> = attached.into_iter().map(|a| a.unwrap().ip).collect();
        assert_eq!(ips.len(), 60);
        bridge.destroy().await.unwrap();
        assert_eq!(netns_files(&dir), Vec::<String>::new());
        assert_eq!(sh("ip -o link").lines().count(), 1);
        assert_eq!(sh("nft list tables"), "");
    });
}
