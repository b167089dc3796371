//! Tests with out-of-window TCP segments, as occur after loss and reordering. By default the kernel skips NAT for them,
//! and the receiver of an untranslated segment resets the connection.

use std::io::Read;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

use socket2::{Domain, Protocol, Socket, Type};

use super::harness::{
    RouterCluster, add_switch_host, is_alive, is_dead, open_echo_stream, serve_greeting,
};
use crate::netns::{HANG_TIMEOUT, on_test_host, run_in_netns, sh};

const IPV4_HEADER_LEN: usize = 20;
const SEQUENCE_OFFSET: u32 = 200_000_000;

/// Sockets in a server's namespace that capture a segment of an open connection and resend it far outside the window.
struct SegmentInjector {
    capture_socket: Socket,
    raw_socket: Socket,
}

impl SegmentInjector {
    async fn new(netns: &Path) -> Self {
        run_in_netns(netns, || {
            const ETH_P_ALL: u16 = 3;
            let protocol = Protocol::from(i32::from(ETH_P_ALL.to_be()));
            let capture_socket = Socket::new(Domain::PACKET, Type::DGRAM, Some(protocol)).unwrap();
            capture_socket.set_nonblocking(true).unwrap();
            // With this protocol, sent packets include their own IP header.
            let raw_socket =
                Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(255))).unwrap();
            SegmentInjector { capture_socket, raw_socket }
        })
        .await
    }

    /// Captures an echo response on `stream`, and resends it to the client with an out-of-window sequence number.
    fn inject(&mut self, stream: &mut TcpStream) {
        assert!(is_alive(stream));
        let mut packet = vec![0; 64 << 10];
        let mut last_response = None;
        while let Ok(length) = self.capture_socket.read(&mut packet) {
            let is_response = packet[IPV4_HEADER_LEN..][..2] == 80u16.to_be_bytes();
            if packet[9] == 6 && is_response && packet[..length].ends_with(b"keep") {
                last_response = Some(packet[..length].to_vec());
            }
        }
        let packet = advance_sequence(last_response.expect("a response was captured"));
        let client = Ipv4Addr::new(packet[16], packet[17], packet[18], packet[19]);
        let client = SocketAddr::from(SocketAddrV4::new(client, 0));
        self.raw_socket.send_to(&packet, &client.into()).unwrap();
    }
}

/// Returns the same segment with an advanced sequence number and a recomputed checksum.
fn advance_sequence(mut packet: Vec<u8>) -> Vec<u8> {
    let (header, segment) = packet.split_at_mut(IPV4_HEADER_LEN);
    let sequence =
        u32::from_be_bytes(segment[4..8].try_into().unwrap()).wrapping_add(SEQUENCE_OFFSET);
    segment[4..8].copy_from_slice(&sequence.to_be_bytes());
    segment[16..18].fill(0);
    let length = u16::try_from(segment.len()).unwrap().to_be_bytes();
    let checksum_input = [&header[12..20], &[0, 6], &length, segment].concat();
    let words = checksum_input.chunks(2).map(|word| {
        u32::from(u16::from_be_bytes([word[0], word.get(1).copied().unwrap_or_default()]))
    });
    let sum: u32 = words.sum();
    let sum = (sum & 0xffff) + (sum >> 16);
    let sum = u16::try_from((sum & 0xffff) + (sum >> 16)).unwrap();
    segment[16..18].copy_from_slice(&(!sum).to_be_bytes());
    packet
}

/// Waits for the connection to break, and returns whether it did before the timeout.
async fn wait_for_close(stream: &mut TcpStream) -> bool {
    let start = Instant::now();
    while !is_dead(stream) {
        if start.elapsed() > HANG_TIMEOUT {
            return false;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    true
}

#[test]
fn out_of_window_segment_keeps_service_connection_open() {
    on_test_host(|dir| async move {
        let mut cluster = RouterCluster::new(&dir, 2).await;
        let a = cluster.add_task(1, "a", 2, &[1]).await;
        let b = cluster.add_task(2, "b", 3, &[1]).await;
        serve_greeting(&b, 80, 0).await;
        let service = Ipv4Addr::new(10, 1, 200, 1);
        cluster.services.insert(service, vec![[10, 1, 2, 3].into()]);
        cluster.apply().await;
        let mut injector = SegmentInjector::new(&b).await;
        let mut stream = open_echo_stream(&a, service, 80).await;
        for _ in 0..5 {
            injector.inject(&mut stream);
            assert!(is_alive(&mut stream));
        }
        // With the kernel's default setting, the connection breaks.
        let strict = "echo 0 > /proc/sys/net/netfilter/nf_conntrack_tcp_be_liberal";
        run_in_netns(&dir.join("r1"), move || sh(strict)).await;
        injector.inject(&mut stream);
        assert!(wait_for_close(&mut stream).await);
    });
}

#[test]
fn out_of_window_segment_keeps_external_connection_open() {
    if std::path::Path::new("/proc/net/ip_vs").exists() {
        return eprintln!("SKIPPED: the rule is left out once the kernel has loaded IPVS");
    }
    on_test_host(|dir| async move {
        let mut cluster = RouterCluster::new(&dir, 1).await;
        let external = add_switch_host(&dir, "outside", 99);
        serve_greeting(&external, 80, 0).await;
        let a = cluster.add_task(1, "a", 2, &[1]).await;
        let mut injector = SegmentInjector::new(&external).await;
        let mut stream = open_echo_stream(&a, [192, 0, 2, 99], 80).await;
        // The host's own connections must be checked as strictly as before.
        let mut host_stream = open_echo_stream(&dir.join("m1"), [192, 0, 2, 99], 80).await;
        for _ in 0..5 {
            injector.inject(&mut stream);
            assert!(is_alive(&mut stream));
            injector.inject(&mut host_stream);
            assert!(is_alive(&mut host_stream));
        }
        // Without the rule that the router installs on the host, the connection breaks.
        let flush = "nft flush chain ip cluster_router cl_input";
        sh(&format!("nsenter --net={} {flush}", dir.join("m1").display()));
        injector.inject(&mut stream);
        assert!(wait_for_close(&mut stream).await);
    });
}
