//! Tests of traffic between tasks in dual-stack networks.

use std::io::{ErrorKind, Read};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::Path;

use super::harness::{
    RouterCluster, assert_refused, fetch, fetch_expecting_failure, open_echo_stream,
    serve_greeting_at, with_netns,
};
use crate::netns::{on_test_host, run_in_netns, sh};

async fn serve(netns: &Path) {
    serve_greeting_at(netns, (Ipv6Addr::UNSPECIFIED, 80).into(), 0).await;
}

#[test]
fn tasks_and_services_are_reachable_over_ipv6() {
    on_test_host(|dir| async move {
        let mut cluster = RouterCluster::new(&dir, 2).await;
        let a = cluster.add_task(1, "a", 2, &[1]).await;
        // One task is already running when IPv6 is enabled on its network.
        let prefix = cluster.enable_ipv6().await;
        let b = cluster.add_task(2, "b", 3, &[1]).await;
        let outsider = cluster.add_task(2, "stranger", 4, &[2]).await;
        for netns in [&a, &b, &outsider] {
            serve(netns).await;
        }
        let ip = |ip: [u8; 4]| prefix.embed(ip.into());
        let [ip_a, ip_b] = [ip([10, 1, 1, 2]), ip([10, 1, 2, 3])];
        assert_eq!(fetch(&a, ip_b, 80).await.unwrap(), format!("{ip_a} asked {ip_b}\n"));
        // An unassigned address, another network and an external address must all fail.
        assert_refused(&a, ip([10, 1, 2, 99])).await;
        for unreachable_ip in [ip([10, 2, 2, 4]), "2001:db8::1".parse().unwrap()] {
            let error = fetch_expecting_failure(&a, unreachable_ip, 80).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::NetworkUnreachable, "{unreachable_ip}");
        }

        let service = Ipv4Addr::new(10, 1, 200, 1);
        cluster.services.insert(service, vec![[10, 1, 2, 3].into()]);
        cluster.apply().await;
        let response = fetch(&a, prefix.embed(service), 80).await.unwrap();
        assert_eq!(response, format!("{ip_a} asked {ip_b}\n"));
        // The IPv4 address reaches the same service.
        assert_eq!(
            fetch(&a, service, 80).await.unwrap(),
            "::ffff:10.1.1.2 asked ::ffff:10.1.2.3\n"
        );

        // Flushing the rules blocks the traffic, and the next resync restores it.
        sh(&format!("nsenter --net={} nft flush ruleset", dir.join("r1").display()));
        assert!(fetch_expecting_failure(&a, ip_b, 80).await.is_err());
        cluster.resync().await;
        fetch(&a, ip_b, 80).await.unwrap();
    });
}

#[test]
fn spoofed_ipv6_source_is_blocked() {
    on_test_host(|dir| async move {
        let mut cluster = RouterCluster::new(&dir, 1).await;
        let prefix = cluster.enable_ipv6().await;
        let a = cluster.add_task(1, "a", 2, &[1]).await;
        let b = cluster.add_task(1, "b", 3, &[2]).await;
        serve(&b).await;
        let (spoofed, target) =
            (prefix.embed([10, 2, 1, 9].into()), prefix.embed([10, 2, 1, 3].into()));
        let gateway = prefix.embed([169, 254, 1, 1].into());
        let forge = format!(
            "ip addr add {spoofed}/128 dev eth0 nodad && \
             ip route add {target}/128 via {gateway} dev eth0 onlink src {spoofed}"
        );
        run_in_netns(&a, move || sh(&forge)).await;
        assert!(fetch_expecting_failure(&a, target, 80).await.is_err());
    });
}

#[test]
fn ipv6_connection_to_lost_node_is_aborted() {
    on_test_host(|dir| async move {
        let mut cluster = RouterCluster::new(&dir, 2).await;
        let prefix = cluster.enable_ipv6().await;
        let a = cluster.add_task(1, "a", 2, &[1]).await;
        let b = cluster.add_task(2, "b", 3, &[1]).await;
        serve(&b).await;
        let mut stream = open_echo_stream(&a, prefix.embed([10, 1, 2, 3].into()), 80).await;
        let mut desired = cluster.desired_state(0);
        desired.nodes.remove("n2");
        with_netns(&cluster.hosts[0].netns, cluster.hosts[0].router.apply(desired)).await.unwrap();
        let error = stream.read(&mut [0]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionAborted);
    });
}
