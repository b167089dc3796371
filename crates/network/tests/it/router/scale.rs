//! Tests of one node's router in a large cluster.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use cluster_network::router::{DesiredRouterState, RouterNode};

use super::harness::{RouterCluster, fetch, serve_greeting, with_netns};
use crate::netns::on_test_host;

const NODES: u32 = 2000;
const SERVICES: u32 = 2000;

fn address(base: [u8; 4], index: u32) -> Ipv4Addr {
    Ipv4Addr::from(u32::from_be_bytes(base) + index)
}

/// Adds many nodes and services, all in network 1.
fn with_large_cluster(mut desired: DesiredRouterState) -> DesiredRouterState {
    let subnets = vec!["10.0.0.0/9".parse().unwrap()];
    desired.networks.get_mut("1").unwrap().subnets = subnets;
    desired.networks.remove("2");
    desired.networks.remove("3");
    for index in 0..NODES {
        let block = format!("{}/28", address([10, 64, 0, 0], index * 16)).parse().unwrap();
        let underlay_ip = address([198, 18, 0, 0], index).into();
        let node = RouterNode { underlay_ip, mtu: 1500, blocks: vec![block], public_key: None };
        desired.nodes.insert(format!("far{index}"), node);
    }
    for index in 0..SERVICES {
        let task = |n| address([10, 64, 0, 0], index * 16 + 2 + n);
        desired.services.insert(address([10, 32, 0, 0], index), [task(0), task(1)].into());
    }
    desired
}

#[test]
fn incremental_change_is_cheap_in_a_large_cluster() {
    on_test_host(|dir| async move {
        let mut cluster = RouterCluster::new(&dir, 1).await;
        let a = cluster.add_task(1, "a", 2, &[1]).await;
        let b = cluster.add_task(1, "b", 3, &[1]).await;
        serve_greeting(&b, 80, 0).await;
        let (netns, router) = (&cluster.hosts[0].netns, &cluster.hosts[0].router);
        let service: Ipv4Addr = [10, 1, 200, 1].into();
        let mut desired = with_large_cluster(cluster.desired_state(0));
        let start = Instant::now();
        with_netns(netns, router.apply(desired.clone())).await.unwrap();
        let full_apply = start.elapsed();
        let mut incremental = Duration::MAX;
        for round in 0..6 {
            let tasks = if round % 2 == 0 { [[10, 1, 1, 3].into()].into() } else { [].into() };
            desired.services.insert(service, tasks);
            let start = Instant::now();
            with_netns(netns, router.apply(desired.clone())).await.unwrap();
            incremental = incremental.min(start.elapsed());
            assert_eq!(fetch(&a, service, 80).await.is_ok(), round % 2 == 0);
        }
        println!("everything {full_apply:?}, one change {incremental:?}");
        assert!(incremental * 5 < full_apply);
    });
}
