//! Packets between tasks of networks with IPv6.

use std::io::{ErrorKind, Read};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::Path;

use super::world::{World, ask, at, hold, probe, refused, serve_at};
use crate::netns::{inside, machine, sh};

async fn serve(netns: &Path) {
    serve_at(netns, (Ipv6Addr::UNSPECIFIED, 80).into(), 0).await;
}

#[test]
fn tasks_reach_each_other_and_services_by_ipv6_too() {
    machine(|dir| async move {
        let mut world = World::new(&dir, 2).await;
        let a = world.task(1, "a", 2, &[1]).await;
        // Some run already when their network gets it.
        let prefix = world.give_ipv6().await;
        let b = world.task(2, "b", 3, &[1]).await;
        let stranger = world.task(2, "stranger", 4, &[2]).await;
        for netns in [&a, &b, &stranger] {
            serve(netns).await;
        }
        let ip = |ip: [u8; 4]| prefix.embed(ip.into());
        let [first, second] = [ip([10, 1, 1, 2]), ip([10, 1, 2, 3])];
        assert_eq!(ask(&a, second, 80).await.unwrap(), format!("{first} asked {second}\n"));
        // Nobody there, another network, nothing outside.
        refused(&a, ip([10, 1, 2, 99])).await;
        for elsewhere in [ip([10, 2, 2, 4]), "2001:db8::1".parse().unwrap()] {
            let error = probe(&a, elsewhere, 80).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::NetworkUnreachable, "{elsewhere}");
        }

        let service = Ipv4Addr::new(10, 1, 200, 1);
        world.services.insert(service, vec![[10, 1, 2, 3].into()]);
        world.apply().await;
        let seen = ask(&a, prefix.embed(service), 80).await.unwrap();
        assert_eq!(seen, format!("{first} asked {second}\n"));
        // Behind IPv4 it is the same service.
        assert_eq!(ask(&a, service, 80).await.unwrap(), "::ffff:10.1.1.2 asked ::ffff:10.1.2.3\n");

        // Whoever removes the rules stops it, and the next look brings it back.
        sh(&format!("nsenter --net={} nft flush ruleset", dir.join("r1").display()));
        assert!(probe(&a, second, 80).await.is_err());
        world.look().await;
        ask(&a, second, 80).await.unwrap();
    });
}

#[test]
fn a_task_cannot_have_the_ipv6_address_of_another() {
    machine(|dir| async move {
        let mut world = World::new(&dir, 1).await;
        let prefix = world.give_ipv6().await;
        let a = world.task(1, "a", 2, &[1]).await;
        let b = world.task(1, "b", 3, &[2]).await;
        serve(&b).await;
        let (own, other) = (prefix.embed([10, 2, 1, 9].into()), prefix.embed([10, 2, 1, 3].into()));
        let gateway = prefix.embed([169, 254, 1, 1].into());
        let forge = format!(
            "ip addr add {own}/128 dev eth0 nodad && \
             ip route add {other}/128 via {gateway} dev eth0 onlink src {own}"
        );
        inside(&a, move || sh(&forge)).await;
        assert!(probe(&a, other, 80).await.is_err());
    });
}

#[test]
fn nobody_waits_for_a_lost_node_by_ipv6() {
    machine(|dir| async move {
        let mut world = World::new(&dir, 2).await;
        let prefix = world.give_ipv6().await;
        let a = world.task(1, "a", 2, &[1]).await;
        let b = world.task(2, "b", 3, &[1]).await;
        serve(&b).await;
        let mut open = hold(&a, prefix.embed([10, 1, 2, 3].into()), 80).await;
        let mut wanted = world.wanted(0);
        wanted.nodes.remove("n2");
        at(&world.machines[0].netns, world.machines[0].router.want(wanted)).await.unwrap();
        let error = open.read(&mut [0]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionAborted);
    });
}
