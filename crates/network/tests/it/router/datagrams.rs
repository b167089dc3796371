//! Datagrams to a service. The kernel leads all from one socket to one task, for as long as they keep coming.

use std::net::{Ipv4Addr, UdpSocket};

use cluster_network::Router;

use super::world::{World, at};
use crate::netns::{HANG_TIMEOUT, inside, machine};

#[test]
fn datagrams_go_to_another_task_when_theirs_leaves() {
    machine(|dir| async move {
        let mut world = World::new(&dir, 1).await;
        let client = world.task(1, "client", 2, &[1]).await;
        let (a, b) = (world.task(1, "a", 3, &[1]).await, world.task(1, "b", 4, &[1]).await);
        let service = Ipv4Addr::new(10, 1, 200, 1);
        let bind = |netns| inside(netns, || UdpSocket::bind("0.0.0.0:9").unwrap());
        let (client, a, b) = (bind(&client).await, bind(&a).await, bind(&b).await);
        for (last, socket) in [(3, &a), (4, &b), (3, &a)] {
            world.services.insert(service, vec![[10, 1, 1, last].into()]);
            world.apply().await;
            client.send_to(b"hello", (service, 9)).unwrap();
            socket.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
            let (_, from) = socket.recv_from(&mut [0; 16]).expect("a datagram");
            assert_eq!(from, ([10, 1, 1, 2], 9).into());
        }
    });
}

#[test]
fn datagrams_follow_a_task_that_was_replaced_while_nobody_looked() {
    machine(|dir| async move {
        let mut world = World::new(&dir, 1).await;
        let client = world.task(1, "client", 2, &[1]).await;
        let (a, b) = (world.task(1, "a", 3, &[1]).await, world.task(1, "b", 4, &[1]).await);
        let service = Ipv4Addr::new(10, 1, 200, 1);
        let bind = |netns| {
            inside(netns, || {
                let socket = UdpSocket::bind("0.0.0.0:9").unwrap();
                socket.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
                socket
            })
        };
        let (client, a, b) = (bind(&client).await, bind(&a).await, bind(&b).await);
        // The last time nothing has changed.
        for (last, socket) in [(3, &a), (4, &b), (4, &b)] {
            let netns = world.machines[0].netns.clone();
            world.machines[0].router = at(&netns, Router::ensure(world.config(1))).await.unwrap();
            world.services.insert(service, vec![[10, 1, 1, last].into()]);
            world.apply().await;
            client.send_to(b"hello", (service, 9)).unwrap();
            let (_, from) = socket.recv_from(&mut [0; 16]).expect("a datagram");
            socket.send_to(b"hello", from).unwrap();
            let (_, from) = client.recv_from(&mut [0; 16]).expect("an answer");
            assert_eq!(from, (service, 9).into());
        }
    });
}
