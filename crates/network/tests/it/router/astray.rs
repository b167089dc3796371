//! TCP segments that are far ahead of their connection, as after loss and reordering. The kernel translates them only if
//! it is told to, and whoever gets one untranslated resets the connection.

use std::io::Read;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

use socket2::{Domain, Protocol, Socket, Type};

use super::world::{World, cable, hold, is_alive, is_dead, serve};
use crate::netns::{HANG_TIMEOUT, inside, machine, sh};

const IPV4_HEADER: usize = 20;
const AHEAD: u32 = 200_000_000;

/// The network namespace of a server, from which a segment of its open connection is sent again, but far ahead.
struct Server {
    wire: Socket,
    raw: Socket,
}

impl Server {
    async fn at(netns: &Path) -> Self {
        inside(netns, || {
            const ALL: u16 = 3;
            let all = Protocol::from(i32::from(ALL.to_be()));
            let wire = Socket::new(Domain::PACKET, Type::DGRAM, Some(all)).unwrap();
            wire.set_nonblocking(true).unwrap();
            // Packets bring their own headers.
            let raw = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(255))).unwrap();
            Server { wire, raw }
        })
        .await
    }

    /// After this the client has had it.
    fn send_ahead(&mut self, open: &mut TcpStream) {
        assert!(is_alive(open));
        let mut packet = vec![0; 64 << 10];
        let mut last = None;
        while let Ok(length) = self.wire.read(&mut packet) {
            let is_answer = packet[IPV4_HEADER..][..2] == 80u16.to_be_bytes();
            if packet[9] == 6 && is_answer && packet[..length].ends_with(b"keep") {
                last = Some(packet[..length].to_vec());
            }
        }
        let packet = ahead(last.expect("an answer"));
        let client = Ipv4Addr::new(packet[16], packet[17], packet[18], packet[19]);
        let client = SocketAddr::from(SocketAddrV4::new(client, 0));
        self.raw.send_to(&packet, &client.into()).unwrap();
    }
}

/// The same segment with another number, and the checksum that belongs to it.
fn ahead(mut packet: Vec<u8>) -> Vec<u8> {
    let (header, segment) = packet.split_at_mut(IPV4_HEADER);
    let number = u32::from_be_bytes(segment[4..8].try_into().unwrap()).wrapping_add(AHEAD);
    segment[4..8].copy_from_slice(&number.to_be_bytes());
    segment[16..18].fill(0);
    let length = u16::try_from(segment.len()).unwrap().to_be_bytes();
    let summed = [&header[12..20], &[0, 6], &length, segment].concat();
    let words = summed.chunks(2).map(|word| {
        u32::from(u16::from_be_bytes([word[0], word.get(1).copied().unwrap_or_default()]))
    });
    let sum: u32 = words.sum();
    let sum = (sum & 0xffff) + (sum >> 16);
    let sum = u16::try_from((sum & 0xffff) + (sum >> 16)).unwrap();
    segment[16..18].copy_from_slice(&(!sum).to_be_bytes());
    packet
}

/// Whether the connection ends.
async fn ends(open: &mut TcpStream) -> bool {
    let begin = Instant::now();
    while !is_dead(open) {
        if begin.elapsed() > HANG_TIMEOUT {
            return false;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    true
}

#[test]
fn a_segment_far_ahead_ends_no_connection_to_a_service() {
    machine(|dir| async move {
        let mut world = World::new(&dir, 2).await;
        let a = world.task(1, "a", 2, &[1]).await;
        let b = world.task(2, "b", 3, &[1]).await;
        serve(&b, 80, 0).await;
        let service = Ipv4Addr::new(10, 1, 200, 1);
        world.services.insert(service, vec![[10, 1, 2, 3].into()]);
        world.apply().await;
        let mut server = Server::at(&b).await;
        let mut open = hold(&a, service, 80).await;
        for _ in 0..5 {
            server.send_ahead(&mut open);
            assert!(is_alive(&mut open));
        }
        // With the kernel's own setting it would end.
        let strict = "echo 0 > /proc/sys/net/netfilter/nf_conntrack_tcp_be_liberal";
        inside(&dir.join("r1"), move || sh(strict)).await;
        server.send_ahead(&mut open);
        assert!(ends(&mut open).await);
    });
}

#[test]
fn a_segment_far_ahead_ends_no_connection_to_the_outside() {
    if std::path::Path::new("/proc/net/ip_vs").exists() {
        return eprintln!("SKIPPED: the rule is left out once the kernel has loaded IPVS");
    }
    machine(|dir| async move {
        let mut world = World::new(&dir, 1).await;
        let outside = cable(&dir, "outside", 99);
        serve(&outside, 80, 0).await;
        let a = world.task(1, "a", 2, &[1]).await;
        let mut server = Server::at(&outside).await;
        let mut open = hold(&a, [192, 0, 2, 99], 80).await;
        // The machine's own connections are looked at no less than before.
        let mut own = hold(&dir.join("m1"), [192, 0, 2, 99], 80).await;
        for _ in 0..5 {
            server.send_ahead(&mut open);
            assert!(is_alive(&mut open));
            server.send_ahead(&mut own);
            assert!(is_alive(&mut own));
        }
        // Without the machine's rule it would end.
        let flush = "nft flush chain ip cluster_router cl_input";
        sh(&format!("nsenter --net={} {flush}", dir.join("m1").display()));
        server.send_ahead(&mut open);
        assert!(ends(&mut open).await);
    });
}
