//! Packets between tasks.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read};
use std::net::{Ipv4Addr, UdpSocket};
use std::time::{Duration, Instant};

use cluster_network::router::addresses;
use cluster_network::{Bridge, BridgeConfig, Router};
use tokio::io::AsyncReadExt;

use super::world::{World, ask, at, cable, hold, is_alive, is_dead, probe, refused, serve};
use crate::netns::{HANG_TIMEOUT, inside, machine, sh};

#[test]
fn tasks_of_one_network_reach_each_other_and_nobody_else() {
    machine(|dir| async move {
        let mut world = World::new(&dir, 1).await;
        let a = world.task(1, "a", 2, &[1]).await;
        let b = world.task(1, "b", 3, &[1]).await;
        let stranger = world.task(1, "stranger", 4, &[2]).await;
        for netns in [&a, &b, &stranger] {
            serve(netns, 80, 0).await;
        }
        assert_eq!(ask(&a, [10, 1, 1, 3], 80).await.unwrap(), "10.1.1.2 asked 10.1.1.3\n");
        for (from, to) in [(&a, [10, 2, 1, 4]), (&stranger, [10, 1, 1, 2])] {
            refused(from, to).await;
        }
        // An address that no task has.
        refused(&a, [10, 1, 1, 99]).await;
        // A task that gives itself an address of the other network.
        let forge = "ip addr add 10.2.1.9/32 dev eth0 && \
            ip route add 10.2.0.0/16 via 169.254.1.1 dev eth0 onlink src 10.2.1.9";
        inside(&a, move || sh(forge)).await;
        let error = probe(&a, [10, 2, 1, 4], 80).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TimedOut);
    });
}

#[test]
fn tasks_reach_each_other_across_machines() {
    machine(|dir| async move {
        let mut world = World::new(&dir, 2).await;
        let a = world.task(1, "a", 2, &[1]).await;
        let b = world.task(2, "b", 3, &[1]).await;
        let stranger = world.task(2, "stranger", 4, &[2]).await;
        serve(&b, 80, 0).await;
        serve(&stranger, 80, 0).await;
        assert_eq!(ask(&a, [10, 1, 2, 3], 80).await.unwrap(), "10.1.1.2 asked 10.1.2.3\n");
        refused(&a, [10, 2, 2, 4]).await;
        refused(&a, [10, 1, 2, 99]).await;
    });
}

#[test]
fn machines_may_meet_over_ipv6() {
    machine(|dir| async move {
        let mut world = World::new(&dir, 2).await;
        world.meet_over_ipv6();
        let a = world.task(1, "a", 2, &[1]).await;
        let b = world.task(2, "b", 3, &[1]).await;
        serve(&b, 80, 1 << 20).await;
        assert!(ask(&a, [10, 1, 2, 3], 80).await.unwrap().len() > 1 << 20);
    });
}

#[test]
fn machines_may_be_known_by_another_address_than_they_send_from() {
    machine(|dir| async move {
        let mut world = World::new(&dir, 2).await;
        world.meet_at(|number| [192, 0, 2, 100 + number].into());
        let a = world.task(1, "a", 2, &[1]).await;
        let b = world.task(2, "b", 3, &[1]).await;
        serve(&b, 80, 0).await;
        assert_eq!(ask(&a, [10, 1, 2, 3], 80).await.unwrap(), "10.1.1.2 asked 10.1.2.3\n");
    });
}

#[test]
fn containers_of_the_bridge_go_on_beside_the_router() {
    machine(|dir| async move {
        let mut world = World::new(&dir, 1).await;
        let outside = cable(&dir, "outside", 99);
        serve(&outside, 80, 0).await;
        let netns = world.machines[0].netns.clone();
        let bridge = at(&netns, Bridge::ensure(BridgeConfig::new(dir.join("bridged")))).await;
        let bridge = bridge.unwrap();
        let old = at(&netns, bridge.attach("old")).await.unwrap().netns;
        let task = world.task(1, "a", 2, &[1]).await;
        for _ in 0..2 {
            for from in [&old, &task] {
                let seen = ask(from, [192, 0, 2, 99], 80).await.unwrap();
                assert_eq!(seen, "192.0.2.1 asked 192.0.2.99\n");
            }
            sh(&format!("nsenter --net={} nft flush ruleset", netns.display()));
            at(&netns, bridge.look()).await;
            world.look().await;
        }
    });
}

#[test]
fn a_service_address_leads_to_its_tasks_wherever_they_are() {
    machine(|dir| async move {
        let mut world = World::new(&dir, 2).await;
        let a = world.task(1, "a", 2, &[1]).await;
        let b = world.task(2, "b", 3, &[1]).await;
        serve(&a, 80, 0).await;
        serve(&b, 80, 0).await;
        let service = Ipv4Addr::new(10, 1, 200, 1);
        world.services.insert(service, vec![[10, 1, 1, 2].into(), [10, 1, 2, 3].into()]);
        world.apply().await;
        let mut answers = BTreeSet::new();
        for _ in 0..40 {
            answers.insert(ask(&a, service, 80).await.unwrap());
        }
        // Itself it reaches through the router.
        assert!(answers.contains("10.1.1.2 asked 10.1.2.3\n"), "{answers:?}");
        assert!(answers.contains("169.254.1.1 asked 10.1.1.2\n"), "{answers:?}");
        assert_eq!(answers.len(), 2);

        let [open, other] = [(); 2].map(|()| hold(&a, service, 80));
        let (mut open, mut other) = (open.await, other.await);
        world.services.insert(service, vec![[10, 1, 2, 3].into()]);
        world.apply().await;
        for _ in 0..20 {
            assert_eq!(ask(&a, service, 80).await.unwrap(), "10.1.1.2 asked 10.1.2.3\n");
        }
        // Whatever they lead to: open connections go on.
        assert!(is_alive(&mut open) && is_alive(&mut other));
        world.services.insert(service, Vec::new());
        world.apply().await;
        refused(&a, service).await;
    });
}

#[test]
fn a_flushed_router_comes_back_by_itself() {
    machine(|dir| async move {
        let mut world = World::new(&dir, 1).await;
        let a = world.task(1, "a", 2, &[1]).await;
        let b = world.task(1, "b", 3, &[1]).await;
        serve(&b, 80, 0).await;
        let (netns, router) = (world.machines[0].netns.clone(), world.machines[0].router.clone());
        at(&netns, async {
            let keeping = tokio::spawn(async move { router.keep().await });
            tokio::time::sleep(Duration::from_millis(500)).await;
            sh(&format!("nsenter --net={} nft flush ruleset", dir.join("r1").display()));
            let flushed = Instant::now();
            let tables = format!("nsenter --net={} nft list tables", dir.join("r1").display());
            while !sh(&tables).contains("ip cluster") {
                assert!(flushed.elapsed() < HANG_TIMEOUT, "it stays away");
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            println!("back after {:?}", flushed.elapsed());
            assert!(ask(&a, [10, 1, 1, 3], 80).await.is_ok());
            keeping.abort();
        })
        .await;
    });
}

#[test]
fn connections_to_a_task_that_is_gone_end_at_once() {
    machine(|dir| async move {
        let mut world = World::new(&dir, 2).await;
        let a = world.task(1, "a", 2, &[1]).await;
        let b = world.task(2, "b", 3, &[1]).await;
        serve(&b, 80, 0).await;
        let service = Ipv4Addr::new(10, 1, 200, 1);
        world.services.insert(service, vec![[10, 1, 2, 3].into()]);
        world.apply().await;
        let mut open = hold(&a, service, 80).await;
        assert!(is_alive(&mut open));
        world.machines[1].tasks.clear();
        world.apply().await;
        let begin = Instant::now();
        while !is_dead(&mut open) {
            assert!(begin.elapsed() < HANG_TIMEOUT, "it hangs");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
}

#[test]
fn who_waits_for_a_lost_machine_gets_an_error() {
    machine(|dir| async move {
        let mut world = World::new(&dir, 2).await;
        let a = world.task(1, "a", 2, &[1]).await;
        let b = world.task(2, "b", 3, &[1]).await;
        serve(&b, 80, 0).await;
        let service = Ipv4Addr::new(10, 1, 200, 1);
        world.services.insert(service, vec![[10, 1, 2, 3].into()]);
        world.apply().await;
        let waiting = [hold(&a, service, 80).await, hold(&a, [10, 1, 2, 3], 80).await];
        sh("ip link set port2 down");
        world.machines.pop();
        world.apply().await;
        for mut stream in waiting {
            let error = stream.read(&mut [0]).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::ConnectionAborted);
        }
    });
}

#[test]
fn the_machine_reaches_its_tasks_through_the_router() {
    machine(|dir| async move {
        let mut world = World::new(&dir, 1).await;
        let a = world.task(1, "a", 2, &[1]).await;
        serve(&a, 80, 0).await;
        let router = world.machines[0].router.clone();
        let mut stream = router.door().connect(None, ([10, 1, 1, 2], 80).into()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        assert_eq!(answer, "169.254.1.1 asked 10.1.1.2\n");
        assert_eq!(addresses(&a).await.unwrap(), [Ipv4Addr::new(10, 1, 1, 2)]);
    });
}

#[test]
fn changes_of_a_service_cost_no_connection() {
    machine(|dir| async move {
        let mut world = World::new(&dir, 1).await;
        let a = world.task(1, "a", 2, &[1]).await;
        for (id, last) in [("b", 3), ("c", 4)] {
            let netns = world.task(1, id, last, &[1]).await;
            serve(&netns, 80, 0).await;
        }
        let service = Ipv4Addr::new(10, 1, 200, 1);
        let [b, c] = [3, 4].map(|last| Ipv4Addr::new(10, 1, 1, last));
        world.services.insert(service, vec![b]);
        world.apply().await;
        let over = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
        let is_over = over.clone();
        let asking = std::thread::spawn(move || {
            let (mut asked, mut failed) = (0, Vec::new());
            nix::sched::setns(
                std::fs::File::open(a).unwrap(),
                nix::sched::CloneFlags::CLONE_NEWNET,
            )
            .unwrap();
            while !is_over.load(std::sync::atomic::Ordering::Relaxed) {
                asked += 1;
                if let Err(error) = std::net::TcpStream::connect((service, 80)) {
                    failed.push(error.to_string());
                }
            }
            (asked, failed)
        });
        for tasks in [vec![b, c], vec![c], vec![b, c], vec![b]].iter().cycle().take(40) {
            world.services.insert(service, tasks.clone());
            world.apply().await;
        }
        over.store(true, std::sync::atomic::Ordering::Relaxed);
        let (asked, failed) = asking.join().unwrap();
        println!("{asked} connections");
        assert_eq!(failed, Vec::<String>::new(), "of {asked}");
    });
}

#[test]
fn a_task_sees_the_visitor_of_a_published_port() {
    machine(|dir| async move {
        let mut world = World::new(&dir, 1).await;
        // In a network without a way out too: answers go to the socket, not to the visitor.
        let a = world.task(1, "a", 2, &[3]).await;
        serve(&a, 80, 100_000).await;
        let router = world.machines[0].router.clone();
        let to = ([10, 3, 1, 2], 80).into();
        for visitor in ["198.51.100.7:4711", "198.51.100.7:4711", "10.3.1.99:80"] {
            let visitor = Some(visitor.parse().unwrap());
            let mut stream = router.door().connect(visitor, to).await.unwrap();
            let mut answer = String::new();
            stream.read_to_string(&mut answer).await.unwrap();
            let seen = answer.split(' ').next().unwrap().to_owned();
            println!("{visitor:?} is seen as {seen}");
            let is_known = visitor.is_some_and(|visitor| seen == visitor.ip().to_string());
            assert!(is_known || seen == "169.254.1.1", "{seen}");
            // A task may have that address, and would get the answers.
            assert!(seen != "10.3.1.99");
            assert_eq!(answer.lines().nth(1).map(str::len), Some(100_000));
        }
        let echo = inside(&a, || UdpSocket::bind("0.0.0.0:53").unwrap()).await;
        std::thread::spawn(move || {
            let mut datagram = [0; 100];
            while let Ok((_, from)) = echo.recv_from(&mut datagram) {
                let _ = echo.send_to(from.to_string().as_bytes(), from);
            }
        });
        let to = ([10, 3, 1, 2], 53).into();
        for visitor in ["198.51.100.7:4711", "198.51.100.8:4711"] {
            let socket = router.door().datagrams(Some(visitor.parse().unwrap()), to).await.unwrap();
            socket.send(b"who?").await.unwrap();
            let mut answer = [0; 100];
            let heard = tokio::time::timeout(HANG_TIMEOUT, socket.recv(&mut answer));
            let length = heard.await.unwrap().unwrap();
            assert_eq!(std::str::from_utf8(&answer[..length]), Ok(visitor));
        }
    });
}

#[test]
fn without_rules_nothing_passes_until_they_are_back() {
    machine(|dir| async move {
        let mut world = World::new(&dir, 2).await;
        let a = world.task(1, "a", 2, &[1]).await;
        let b = world.task(1, "b", 3, &[1]).await;
        let far = world.task(2, "far", 3, &[1]).await;
        serve(&b, 80, 0).await;
        serve(&far, 80, 0).await;
        let open = sh(&format!("nsenter --net={} ip route", dir.join("r1").display()));
        let idle = "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_established";
        assert_eq!(inside(&dir.join("r1"), move || sh(&format!("cat {idle}"))).await, "2147483\n");
        assert!(open.starts_with("unreachable default") && open.lines().count() == 1, "{open}");
        for flushed in ["r1", "m1"] {
            let path = dir.join(flushed);
            sh(&format!("nsenter --net={} nft flush ruleset", path.display()));
            if flushed == "r1" {
                for to in [[10, 1, 1, 3], [10, 1, 2, 3]] {
                    assert!(probe(&a, to, 80).await.is_err());
                }
            }
            world.look().await;
            for to in [[10, 1, 1, 3], [10, 1, 2, 3]] {
                assert!(ask(&a, to, 80).await.is_ok(), "{to:?} after {flushed}");
            }
        }
    });
}

#[test]
fn a_worker_that_comes_back_changes_nothing() {
    machine(|dir| async move {
        let mut world = World::new(&dir, 1).await;
        let a = world.task(1, "a", 2, &[1]).await;
        let b = world.task(1, "b", 3, &[1]).await;
        serve(&b, 80, 0).await;
        let mut open = hold(&a, [10, 1, 1, 3], 80).await;
        let devices = || sh(&format!("nsenter --net={} ip -o link", dir.join("r1").display()));
        let before = devices();
        let netns = world.machines[0].netns.clone();
        world.machines[0].router = at(&netns, Router::ensure(world.config(1))).await.unwrap();
        assert!(is_alive(&mut open));
        world.apply().await;
        assert!(is_alive(&mut open));
        assert_eq!(devices(), before);
    });
}

#[test]
fn a_router_that_somebody_deleted_comes_back() {
    machine(|dir| async move {
        let mut world = World::new(&dir, 1).await;
        let a = world.task(1, "a", 2, &[1]).await;
        let b = world.task(1, "b", 3, &[1]).await;
        serve(&b, 80, 0).await;
        let path = dir.join("r1").display().to_string();
        sh(&format!("umount {path} && rm {path}"));
        world.look().await;
        assert!(ask(&a, [10, 1, 1, 3], 80).await.is_ok());
        let devices = sh(&format!("nsenter --net={path} ip -o link"));
        for device in devices.split([' ', '@']).filter(|word| word.starts_with("task")) {
            sh(&format!("nsenter --net={path} ip link del {device}"));
        }
        assert!(probe(&a, [10, 1, 1, 3], 80).await.is_err());
        world.look().await;
        assert!(ask(&a, [10, 1, 1, 3], 80).await.is_ok());
    });
}

#[test]
fn a_narrow_machine_gets_packets_that_fit() {
    machine(|dir| async move {
        let mut world = World::new(&dir, 2).await;
        world.machines[1].mtu = 1280;
        let far = dir.join("m2").display().to_string();
        sh(&format!("nsenter --net={far} ip link set eth0 mtu 1280 && ip link set port2 mtu 1280"));
        let a = world.task(1, "a", 2, &[1]).await;
        let b = world.task(2, "b", 3, &[1]).await;
        serve(&a, 80, 1 << 20).await;
        serve(&b, 80, 1 << 20).await;
        assert!(ask(&a, [10, 1, 2, 3], 80).await.unwrap().len() > 1 << 20);
        assert!(ask(&b, [10, 1, 1, 2], 80).await.unwrap().len() > 1 << 20);
    });
}

#[test]
fn the_outside_is_reached_but_not_from_internal_networks() {
    machine(|dir| async move {
        let mut world = World::new(&dir, 1).await;
        let outside = cable(&dir, "outside", 99);
        serve(&outside, 80, 0).await;
        let a = world.task(1, "a", 2, &[1]).await;
        let internal = world.task(1, "internal", 3, &[3]).await;
        let both = world.task(1, "both", 4, &[3, 1]).await;
        assert_eq!(ask(&a, [192, 0, 2, 99], 80).await.unwrap(), "192.0.2.1 asked 192.0.2.99\n");
        assert!(ask(&both, [192, 0, 2, 99], 80).await.is_ok());
        refused(&internal, [192, 0, 2, 99]).await;

        // The machine's rules are flushed: nothing gets through, and nobody gets in.
        sh(&format!("nsenter --net={} nft flush ruleset", dir.join("m1").display()));
        assert!(probe(&a, [192, 0, 2, 99], 80).await.is_err());
        world.look().await;
        assert!(ask(&a, [192, 0, 2, 99], 80).await.is_ok());
        serve(&a, 80, 0).await;
        let route = "ip route add 10.0.0.0/8 via 192.0.2.1";
        sh(&format!("nsenter --net={} {route}", outside.display()));
        assert!(probe(&outside, [10, 1, 1, 2], 80).await.is_err());
    });
}

#[test]
fn strangers_cannot_speak_into_the_tunnel() {
    machine(|dir| async move {
        let mut world = World::new(&dir, 2).await;
        let a = world.task(1, "a", 2, &[1]).await;
        let b = world.task(2, "b", 3, &[1]).await;
        let heard = inside(&a, || UdpSocket::bind("0.0.0.0:9")).await.unwrap();
        heard.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
        // What the router of machine 2 would send, from wherever: VXLAN, Ethernet, IPv4, UDP.
        let inner = datagram([10, 1, 2, 3], [10, 1, 1, 2], 9, b"hello");
        let mut packet = vec![8, 0, 0, 0, 0, 0, 1, 0];
        packet.extend([2, 0x42, 169, 254, 1, 2, 2, 0, 0, 0, 0, 1, 8, 0]);
        packet.extend(inner);
        let mut answer = [0; 16];
        let member = dir.join("m2");
        // Not even a program or a task of a member.
        for from in [cable(&dir, "stranger", 98), member.clone(), b.clone()] {
            let packet = packet.clone();
            let send = move || UdpSocket::bind("0.0.0.0:0")?.send_to(&packet, "192.0.2.1:7102");
            let sent = inside(&from, send).await;
            assert!(heard.recv(&mut answer).is_err(), "{}: {sent:?}", from.display());
        }
        // Without the rules of both machines it would arrive.
        for machine in ["m1", "m2"] {
            sh(&format!("nsenter --net={} nft flush ruleset", dir.join(machine).display()));
        }
        let send = move || UdpSocket::bind("0.0.0.0:0")?.send_to(&packet, "192.0.2.1:7102");
        inside(&member, send).await.unwrap();
        assert!(heard.recv(&mut answer).is_ok());
    });
}

/// An IPv4 packet with a UDP datagram without its optional checksum.
fn datagram(from: [u8; 4], to: [u8; 4], port: u16, text: &[u8]) -> Vec<u8> {
    let length = |headers: usize| u16::try_from(headers + text.len()).unwrap().to_be_bytes();
    let mut packet =
        [&[0x45, 0][..], &length(28), &[0, 0, 0, 0, 64, 17, 0, 0], &from, &to].concat();
    let words = packet.chunks(2).map(|word| u32::from(u16::from_be_bytes([word[0], word[1]])));
    let sum: u32 = words.sum();
    let folded = u16::try_from((sum & 0xffff) + (sum >> 16)).unwrap();
    packet[10..12].copy_from_slice(&(!folded).to_be_bytes());
    packet.extend([&[0, 99][..], &port.to_be_bytes(), &length(8), &[0, 0], text].concat());
    packet
}
