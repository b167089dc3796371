//! Tests of UDP traffic to a service. The kernel sends all datagrams of one socket to the same task while the flow is
//! active.

use std::net::{Ipv4Addr, UdpSocket};

use cluster_network::Router;

use super::harness::{RouterCluster, with_netns};
use crate::netns::{HANG_TIMEOUT, on_test_host, run_in_netns, sh};

#[test]
fn udp_flow_moves_when_its_task_is_removed() {
    on_test_host(|dir| async move {
        let mut cluster = RouterCluster::new(&dir, 1).await;
        let client = cluster.add_task(1, "client", 2, &[1]).await;
        let (a, b) =
            (cluster.add_task(1, "a", 3, &[1]).await, cluster.add_task(1, "b", 4, &[1]).await);
        let service = Ipv4Addr::new(10, 1, 200, 1);
        let bind = |netns| run_in_netns(netns, || UdpSocket::bind("0.0.0.0:9").unwrap());
        let (client, a, b) = (bind(&client).await, bind(&a).await, bind(&b).await);
        for (last_octet, socket) in [(3, &a), (4, &b), (3, &a)] {
            cluster.services.insert(service, vec![[10, 1, 1, last_octet].into()]);
            cluster.apply().await;
            client.send_to(b"hello", (service, 9)).unwrap();
            socket.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
            let (_, from) = socket.recv_from(&mut [0; 16]).expect("the datagram arrives");
            assert_eq!(from, ([10, 1, 1, 2], 9).into());
            if last_octet == 4 {
                // The next change must also move a flow that is older than the reloaded ruleset.
                sh(&format!("nsenter --net={} nft add table ip other", dir.join("r1").display()));
                cluster.apply().await;
            }
        }
    });
}

#[test]
fn udp_flow_moves_during_and_after_worker_restart() {
    on_test_host(|dir| async move {
        let mut cluster = RouterCluster::new(&dir, 1).await;
        let client = cluster.add_task(1, "client", 2, &[1]).await;
        let (a, b) =
            (cluster.add_task(1, "a", 3, &[1]).await, cluster.add_task(1, "b", 4, &[1]).await);
        let service = Ipv4Addr::new(10, 1, 200, 1);
        let bind = |netns| {
            run_in_netns(netns, || {
                let socket = UdpSocket::bind("0.0.0.0:9").unwrap();
                socket.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
                socket
            })
        };
        let (client, a, b) = (bind(&client).await, bind(&a).await, bind(&b).await);
        // The third round restarts the worker without any change, so the last one must move a flow that is older than the ruleset.
        for (last_octet, socket, restarts) in
            [(3, &a, true), (4, &b, true), (4, &b, true), (3, &a, false)]
        {
            if restarts {
                let netns = cluster.hosts[0].netns.clone();
                cluster.hosts[0].router =
                    with_netns(&netns, Router::ensure(cluster.config(1))).await.unwrap();
            }
            cluster.services.insert(service, vec![[10, 1, 1, last_octet].into()]);
            cluster.apply().await;
            client.send_to(b"hello", (service, 9)).unwrap();
            let (_, from) = socket.recv_from(&mut [0; 16]).expect("the datagram arrives");
            socket.send_to(b"hello", from).unwrap();
            let (_, from) = client.recv_from(&mut [0; 16]).expect("the response arrives");
            assert_eq!(from, (service, 9).into());
        }
    });
}
