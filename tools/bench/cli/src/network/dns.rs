//! Sends DNS queries to a node's resolver from the network namespace of a task.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::traffic::{self, NetNamespace, WINDOW};

const RESOLVER: (Ipv4Addr, u16) = (Ipv4Addr::new(169, 254, 1, 1), 53);
const CLIENTS: usize = 4;
/// Number of outstanding queries per client.
const QUERIES_IN_FLIGHT: usize = 32;
const HEADER_BYTES: usize = 12;
/// A response that takes longer counts as lost.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) fn resolve(netns: &NetNamespace, name: &str) -> Result<Ipv4Addr> {
    let query = encode_query(name);
    traffic::join_thread(traffic::spawn_in(netns, move || {
        let socket = connect_resolver()?;
        socket.send(&query)?;
        receive_address(&socket)?.context("the resolver does not respond")
    }))
}

pub(super) fn responses_per_second(netns: &NetNamespace, name: &str) -> Result<f64> {
    let spawn_client = |_| {
        let query = encode_query(name);
        traffic::spawn_in(netns, move || run_client(&query))
    };
    let clients: Vec<_> = (0..CLIENTS).map(spawn_client).collect();
    let counts: Vec<u32> = clients.into_iter().map(traffic::join_thread).collect::<Result<_>>()?;
    Ok(f64::from(counts.iter().sum::<u32>()) / WINDOW.as_secs_f64())
}

/// Sends queries during the measurement window, and returns the number of responses.
fn run_client(query: &[u8]) -> Result<u32> {
    let socket = connect_resolver()?;
    let (started, mut count) = (Instant::now(), 0);
    while started.elapsed() < WINDOW {
        for _ in 0..QUERIES_IN_FLIGHT {
            socket.send(query)?;
        }
        for _ in 0..QUERIES_IN_FLIGHT {
            if receive_address(&socket)?.is_none() {
                break;
            }
            count += 1;
        }
    }
    Ok(count)
}

fn connect_resolver() -> Result<UdpSocket> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.connect(RESOLVER)?;
    socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    Ok(socket)
}

/// Encodes an A query for a single-label name.
fn encode_query(name: &str) -> Vec<u8> {
    // Header: ID 1, recursion desired, one question, no other records.
    let mut query = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    query.push(u8::try_from(name.len()).unwrap_or(0));
    query.extend(name.as_bytes());
    // End of the name, type A, class IN.
    query.extend([0, 0, 1, 0, 1]);
    query
}

/// Receives the next response and returns the address in its last record, or `None` on timeout.
fn receive_address(socket: &UdpSocket) -> Result<Option<Ipv4Addr>> {
    let mut response = [0; 512];
    let length = match socket.recv(&mut response) {
        Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(None),
        received => received.context("receiving from the resolver")?,
    };
    let is_found = length > HEADER_BYTES && response[3] & 0xf == 0 && response[7] == 1;
    ensure!(is_found, "the name was not found");
    let address: [u8; 4] = response[length - 4..length].try_into()?;
    Ok(Some(address.into()))
}
