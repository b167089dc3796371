//! Networks whose packets are encrypted between machines: by the kernel, or by `wireguard-go` where it cannot.

use std::io::{ErrorKind, Read};
use std::net::{Ipv4Addr, Ipv6Addr, UdpSocket};
use std::path::Path;
use std::time::{Duration, Instant};

use socket2::{Domain, Protocol, Socket, Type};

use super::world::{World, ask, at, probe, refused, serve, serve_at};
use crate::netns::{HANG_TIMEOUT, inside, machine, sh};

/// What the server says, once the way to it is open: the program looks at its device each second.
async fn answer(from: &Path, ip: [u8; 4]) -> String {
    let begin = Instant::now();
    loop {
        match ask(from, ip, 80).await {
            Ok(answer) => return answer,
            Err(error) => assert!(begin.elapsed() < HANG_TIMEOUT, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Hears all packets between the machines.
fn wire() -> Socket {
    const ALL: u16 = 3;
    let all = Protocol::from(i32::from(ALL.to_be()));
    let socket = Socket::new(Domain::PACKET, Type::RAW, Some(all)).unwrap();
    socket.set_nonblocking(true).unwrap();
    socket
}

/// Whether a packet since the last time had these words in it.
fn was_heard(wire: &mut Socket, words: &str) -> bool {
    let mut packet = vec![0; 64 << 10];
    let mut is_heard = false;
    while let Ok(length) = wire.read(&mut packet) {
        is_heard |= packet[..length].windows(words.len()).any(|part| part == words.as_bytes());
    }
    is_heard
}

#[test]
fn nobody_on_the_way_reads_packets_of_an_encrypted_network() {
    machine(|dir| async move {
        let mut world = World::encrypting(&dir, 2).await;
        let a = world.task(1, "a", 2, &[1, 2]).await;
        let b = world.task(2, "b", 3, &[1, 2]).await;
        serve(&b, 80, 100_000).await;
        let mut wire = wire();
        let secret = answer(&a, [10, 1, 2, 3]).await;
        assert!(secret.starts_with("10.1.1.2 asked 10.1.2.3\n") && secret.len() > 100_000);
        assert!(!was_heard(&mut wire, "asked"));
        // The other network is clear.
        answer(&a, [10, 2, 2, 3]).await;
        assert!(was_heard(&mut wire, "10.2.1.2 asked"));
        refused(&a, [10, 1, 2, 99]).await;
    });
}

#[test]
fn a_clear_packet_with_an_address_of_an_encrypted_network_is_refused() {
    machine(|dir| async move {
        let mut world = World::encrypting(&dir, 2).await;
        let a = world.task(1, "a", 2, &[1]).await;
        let b = world.task(2, "b", 3, &[1]).await;
        serve(&a, 80, 0).await;
        answer(&b, [10, 1, 1, 2]).await;
        // The second machine sends through the other tunnel, as it does for clear networks.
        let router = dir.join("r2").display().to_string();
        sh(&format!(
            "nsenter --net={router} ip route replace table 100 10.1.1.0/24 encap ip id 1 dst 192.0.2.1 ttl 64 \
             via 169.254.1.2 dev tunnel onlink"
        ));
        let mut wire = wire();
        let error = probe(&b, [10, 1, 1, 2], 80).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TimedOut);
        let [from, to] = [[10, 1, 2, 3], [10, 1, 1, 2]].map(|ip: [u8; 4]| Ipv4Addr::from(ip));
        let addresses = [from.octets(), to.octets()].concat();
        let mut packet = vec![0; 64 << 10];
        let arrived = std::iter::from_fn(|| {
            let length = wire.read(&mut packet).ok()?;
            Some(packet[..length].windows(8).any(|part| part == addresses))
        });
        assert!(arrived.into_iter().any(|is_it| is_it), "it was sent in clear");
        // Nothing but the filter was in its way.
        let filter = dir.join("r1").display().to_string();
        let allow = "nft add element ip cluster cl_blocks { 10.1.2.0/24 }";
        sh(&format!("nsenter --net={filter} {allow}"));
        ask(&b, [10, 1, 1, 2], 80).await.unwrap();
        world.look().await;
        answer(&b, [10, 1, 1, 2]).await;
    });
}

#[test]
fn encryption_comes_back_after_others_ended_it() {
    machine(|dir| async move {
        let mut world = World::encrypting(&dir, 2).await;
        let a = world.task(1, "a", 2, &[1]).await;
        let b = world.task(2, "b", 3, &[1]).await;
        serve(&b, 80, 0).await;
        answer(&a, [10, 1, 2, 3]).await;
        let router = dir.join("r1").display().to_string();
        let device = || sh(&format!("nsenter --net={router} ip -o link show wireguard || true"));
        // A program ends with its device, and the device with it.
        let end = || sh(&format!("nsenter --net={router} ip link delete wireguard"));
        // Its successor may have its number.
        let mark = || sh(&format!("nsenter --net={router} ip link set wireguard alias old"));
        end();
        // Nothing goes another way meanwhile.
        probe(&a, [10, 1, 2, 3], 80).await.unwrap_err();
        world.look().await;
        answer(&a, [10, 1, 2, 3]).await;

        // Whoever keeps the router hears of it.
        let machine = &world.machines[0];
        at(&machine.netns, async {
            let ended = async {
                // The first time it may find that by its own first look.
                for _ in 0..2 {
                    mark();
                    end();
                    until("there is another device", || {
                        let now = device();
                        !now.is_empty() && !now.contains("alias old")
                    })
                    .await;
                    answer(&a, [10, 1, 2, 3]).await;
                }
            };
            tokio::select! {
                () = machine.router.keep() => {}
                () = ended => {}
            }
        })
        .await;
    });
}

#[test]
fn a_machine_says_why_it_does_not_encrypt() {
    machine(|dir| async move {
        let mut world = World::encrypting(&dir, 1).await;
        let netns = world.machines[0].netns.clone();
        let other = inside(&netns, || UdpSocket::bind("0.0.0.0:7103").unwrap()).await;
        world.task(1, "a", 2, &[1]).await;
        let told = world.machines[0].router.notices();
        let words: Vec<String> = told.borrow().iter().map(ToString::to_string).collect();
        assert!(words.iter().any(|words| words.contains("in use")), "{words:?}");
        drop(other);
        world.look().await;
        assert!(told.borrow().is_empty(), "{told:?}");
    });
}

async fn until(what: &str, is_so: impl Fn() -> bool) {
    let begin = Instant::now();
    while !is_so() {
        assert!(begin.elapsed() < HANG_TIMEOUT, "{what}: not in time");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[test]
fn machines_that_encrypt_may_meet_over_ipv6() {
    machine(|dir| async move {
        let mut world = World::encrypting(&dir, 2).await;
        world.meet_over_ipv6();
        let a = world.task(1, "a", 2, &[1]).await;
        let b = world.task(2, "b", 3, &[1]).await;
        serve(&b, 80, 1 << 20).await;
        assert!(answer(&a, [10, 1, 2, 3]).await.len() > 1 << 20);
        // Tasks have IPv6 addresses only if their network does.
        let prefix = world.give_ipv6().await;
        serve_at(&b, (Ipv6Addr::UNSPECIFIED, 81).into(), 1 << 20).await;
        let found = ask(&a, prefix.embed([10, 1, 2, 3].into()), 81).await;
        assert!(found.unwrap().len() > 1 << 20);
    });
}

#[test]
fn a_machine_behind_translation_is_answered_where_it_speaks_from() {
    machine(|dir| async move {
        let mut world = World::encrypting(&dir, 2).await;
        // Nobody is there: the second machine speaks from its own address, and begins.
        world.know_by(|number| [192, 0, 2, if number == 2 { 102 } else { 1 }].into());
        // As beside keepalived. Any address can be bound then, also one that only a gateway has.
        let second = world.machines[1].netns.clone();
        inside(&second, || sh("echo 1 > /proc/sys/net/ipv4/ip_nonlocal_bind")).await;
        let a = world.task(1, "a", 2, &[1]).await;
        let b = world.task(2, "b", 3, &[1]).await;
        serve(&b, 80, 0).await;
        answer(&a, [10, 1, 2, 3]).await;
        // It says nothing by itself for many seconds.
        for _ in 0..3 {
            world.look().await;
            ask(&a, [10, 1, 2, 3], 80).await.unwrap();
        }
        // Now it has another address, and so others are told.
        inside(&second, || {
            sh("ip addr del 192.0.2.2/24 dev eth0 && ip addr add 192.0.2.152/24 dev eth0");
            sh("ip route replace default via 192.0.2.254");
        })
        .await;
        world.know_by(|number| [192, 0, 2, if number == 2 { 152 } else { 1 }].into());
        world.apply().await;
        ask(&a, [10, 1, 2, 3], 80).await.unwrap();
    });
}

#[test]
fn machines_that_encrypt_may_be_known_by_another_address_than_they_send_from() {
    machine(|dir| async move {
        let mut world = World::encrypting(&dir, 2).await;
        world.meet_at(|number| [192, 0, 2, 100 + number].into());
        let a = world.task(1, "a", 2, &[1]).await;
        let b = world.task(2, "b", 3, &[1]).await;
        serve(&a, 80, 0).await;
        serve(&b, 80, 0).await;
        answer(&a, [10, 1, 2, 3]).await;
        world.look().await;
        ask(&b, [10, 1, 1, 2], 80).await.unwrap();
    });
}

#[test]
fn a_machine_with_a_new_key_is_reached_once_others_know_it() {
    machine(|dir| async move {
        let mut world = World::encrypting(&dir, 2).await;
        let a = world.task(1, "a", 2, &[1]).await;
        let b = world.task(2, "b", 3, &[1]).await;
        serve(&a, 80, 0).await;
        serve(&b, 80, 0).await;
        answer(&a, [10, 1, 2, 3]).await;
        world.rekey(2).await;
        answer(&b, [10, 1, 1, 2]).await;
        answer(&a, [10, 1, 2, 3]).await;
        // Nobody takes it back.
        world.look().await;
        ask(&a, [10, 1, 2, 3], 80).await.unwrap();
    });
}
