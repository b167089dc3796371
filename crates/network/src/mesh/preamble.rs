//! The *preamble*: the request that one worker sends to another before any client data.
//!
//! A request is always 80 bytes: `CMSH`, format, length of the task id, target port (big endian), endpoints version
//! (big endian), and the zero-padded task id. The fixed size means that no length limit or delimiter is needed.
//!
//! | format | meaning |
//! | --- | --- |
//! | 1 | 64 bytes for the task id. An empty id is a ping, after which the connection stays usable |
//! | 2 | 45 bytes for the task id, then the client: address mode (1 byte), IPv6 or IPv4-mapped address (16), port (2) |
//! | 3 | no task: the connection becomes a UDP tunnel (`udp_tunnel`) |
//! | 4 | no task: the connection carries volume data to the worker itself |
//! | 5 | like 1, for ingress (the HTTP proxy): the port belongs to a route, and 0 is the task's default port |
//! | 6 | like 5, and the sender offers to connect to the task itself (`bypass`) |
//! | 7 | like 2, and the data is framed (`relay::framed`), so that a further request can follow the byte 255 from the receiver |
//!
//! The reply is one status byte. The status `Bypass` is followed by the task's IPv4 address (4 bytes) and port (2, big
//! endian). The reply to a ping is the highest format that the other worker supports, or 0 from releases that support
//! only format 1.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use super::client_info::ClientInfo;
use super::ports::ClientAddressMode;

pub(super) const PREAMBLE_LEN: usize = 80;
/// The highest format that this release supports.
pub(super) const MAX_FORMAT: u8 = 7;
/// The first format that includes the client's address.
pub(super) const FORMAT_WITH_CLIENT: u8 = 2;
/// The format that opens a UDP tunnel.
pub(super) const FORMAT_UDP_TUNNEL: u8 = 3;
/// The format that opens a connection for volume data.
pub(super) const FORMAT_VOLUME_DATA: u8 = 4;
/// The format for connections from ingress.
pub(super) const FORMAT_INGRESS: u8 = 5;
/// The format for connections from ingress that may bypass the relay.
pub(super) const FORMAT_BYPASS: u8 = 6;
/// The format whose connection can be used for the next client.
pub(super) const FORMAT_FRAMED: u8 = 7;
/// The byte that the task's worker sends when its relay of framed data has ended.
pub(super) const READY_FOR_REQUEST: u8 = 0xFF;

const MAGIC: &[u8; 4] = b"CMSH";
const ID_OFFSET: usize = 16;
const CLIENT_OFFSET: usize = 61;
const ADDRESS_MODES: [ClientAddressMode; 4] = [
    ClientAddressMode::Visitor,
    ClientAddressMode::Node,
    ClientAddressMode::ProxyV1,
    ClientAddressMode::ProxyV2,
];

pub(super) const PING: [u8; PREAMBLE_LEN] = empty_request(1);
pub(super) const UDP_TUNNEL_REQUEST: [u8; PREAMBLE_LEN] = empty_request(FORMAT_UDP_TUNNEL);
pub(super) const VOLUME_DATA_REQUEST: [u8; PREAMBLE_LEN] = empty_request(FORMAT_VOLUME_DATA);

const fn empty_request(format: u8) -> [u8; PREAMBLE_LEN] {
    let mut bytes = [0; PREAMBLE_LEN];
    bytes[0] = MAGIC[0];
    bytes[1] = MAGIC[1];
    bytes[2] = MAGIC[2];
    bytes[3] = MAGIC[3];
    bytes[4] = format;
    bytes
}

/// A request to connect to a port of a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Preamble {
    pub task_id: String,
    pub target_port: u16,
    /// The version of the snapshot from which the sender chose the task.
    pub snapshot_version: u64,
    /// The client's address, which is omitted for workers that do not support it.
    pub client_info: Option<ClientInfo>,
    /// Whether the request is from ingress. It then names no client, because one connection carries the requests of
    /// many clients.
    pub is_from_ingress: bool,
    /// Whether the sender accepts the reply [`ReplyStatus::Bypass`]. Only a request from ingress can offer this.
    pub offers_bypass: bool,
    /// Whether the data is framed. Only a request that names a client can ask for this.
    pub is_framed: bool,
}

/// The status byte that a worker sends in reply to a preamble.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplyStatus {
    Connected = 0,
    /// The task is not on this node, is not published, is being removed, or is temporarily unreachable.
    Unavailable = 1,
    /// The container refuses connections.
    Refused = 2,
    /// The sender may connect to the task itself, for as long as it keeps this connection open.
    Bypass = 3,
}

impl Preamble {
    /// Encodes the preamble. Returns `None` if the task id is empty or too long.
    pub fn encode(&self) -> Option<[u8; PREAMBLE_LEN]> {
        let id = self.task_id.as_bytes();
        let mut bytes = match self.client_info {
            Some(_) if self.is_framed => empty_request(FORMAT_FRAMED),
            Some(_) => empty_request(FORMAT_WITH_CLIENT),
            None if self.offers_bypass => empty_request(FORMAT_BYPASS),
            None if self.is_from_ingress => empty_request(FORMAT_INGRESS),
            // Format 1 has the same header as a ping.
            None => PING,
        };
        bytes[5] = u8::try_from(id.len()).ok().filter(|len| *len > 0)?;
        bytes[6..8].copy_from_slice(&self.target_port.to_be_bytes());
        bytes[8..16].copy_from_slice(&self.snapshot_version.to_be_bytes());
        let id_end = if self.client_info.is_some() { CLIENT_OFFSET } else { PREAMBLE_LEN };
        bytes[ID_OFFSET..id_end].get_mut(..id.len())?.copy_from_slice(id);
        if let Some(ClientInfo { address, address_mode }) = self.client_info {
            let index =
                ADDRESS_MODES.iter().position(|mode| *mode == address_mode).unwrap_or_default();
            let ip = match address.ip() {
                IpAddr::V4(ip) => ip.to_ipv6_mapped(),
                IpAddr::V6(ip) => ip,
            };
            bytes[CLIENT_OFFSET] = u8::try_from(index).unwrap_or_default();
            bytes[CLIENT_OFFSET + 1..PREAMBLE_LEN - 2].copy_from_slice(&ip.octets());
            bytes[PREAMBLE_LEN - 2..].copy_from_slice(&address.port().to_be_bytes());
        }
        Some(bytes)
    }

    /// Decodes a preamble. Returns `None` for bytes that `encode` cannot produce.
    pub fn decode(bytes: &[u8; PREAMBLE_LEN]) -> Option<Self> {
        let id_end = match bytes[4] {
            1 | FORMAT_INGRESS | FORMAT_BYPASS => PREAMBLE_LEN,
            FORMAT_WITH_CLIENT | FORMAT_FRAMED => CLIENT_OFFSET,
            _ => return None,
        };
        let id_len = usize::from(bytes[5]);
        if &bytes[..4] != MAGIC || id_len == 0 || id_len > id_end - ID_OFFSET {
            return None;
        }
        let (id, padding) = bytes[ID_OFFSET..id_end].split_at(id_len);
        if padding.iter().any(|byte| *byte != 0) {
            return None;
        }
        let client_info = match id_end {
            CLIENT_OFFSET => Some(decode_client(bytes)?),
            _ => None,
        };
        Some(Preamble {
            task_id: std::str::from_utf8(id).ok()?.to_owned(),
            target_port: u16::from_be_bytes(bytes[6..8].try_into().ok()?),
            snapshot_version: u64::from_be_bytes(bytes[8..16].try_into().ok()?),
            client_info,
            is_from_ingress: matches!(bytes[4], FORMAT_INGRESS | FORMAT_BYPASS),
            offers_bypass: bytes[4] == FORMAT_BYPASS,
            is_framed: bytes[4] == FORMAT_FRAMED,
        })
    }
}

fn decode_client(bytes: &[u8; PREAMBLE_LEN]) -> Option<ClientInfo> {
    let address_mode = *ADDRESS_MODES.get(usize::from(bytes[CLIENT_OFFSET]))?;
    let ip: [u8; 16] = bytes[CLIENT_OFFSET + 1..PREAMBLE_LEN - 2].try_into().ok()?;
    let port = u16::from_be_bytes(bytes[PREAMBLE_LEN - 2..].try_into().ok()?);
    Some(ClientInfo::new(SocketAddr::new(Ipv6Addr::from(ip).into(), port), address_mode))
}

impl ReplyStatus {
    pub fn decode(byte: u8) -> Option<Self> {
        [
            ReplyStatus::Connected,
            ReplyStatus::Unavailable,
            ReplyStatus::Refused,
            ReplyStatus::Bypass,
        ]
        .into_iter()
        .find(|status| *status as u8 == byte)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn preamble(task_id: &str) -> Preamble {
        Preamble {
            task_id: task_id.to_owned(),
            target_port: 8080,
            snapshot_version: 1 << 40,
            client_info: None,
            is_from_ingress: false,
            offers_bypass: false,
            is_framed: false,
        }
    }

    #[test]
    fn preamble_round_trips() {
        for id in ["a", "0123456789abc", &"x".repeat(64)] {
            let bytes = preamble(id).encode().unwrap();
            assert_eq!(Preamble::decode(&bytes), Some(preamble(id)));
        }
        let from_ingress = Preamble { is_from_ingress: true, target_port: 0, ..preamble("a") };
        for request in [Preamble { offers_bypass: true, ..from_ingress.clone() }, from_ingress] {
            assert_eq!(Preamble::decode(&request.encode().unwrap()), Some(request));
        }
        assert_eq!(preamble(&"x".repeat(65)).encode(), None);
        assert_eq!(preamble(&"x".repeat(300)).encode(), None);
        for address in ["192.0.2.7:999", "[2001:db8::7]:1"] {
            for address_mode in ADDRESS_MODES {
                let client_info = Some(ClientInfo::new(address.parse().unwrap(), address_mode));
                let with_client = Preamble { client_info, ..preamble("0123456789abc") };
                for request in [Preamble { is_framed: true, ..with_client.clone() }, with_client] {
                    assert_eq!(Preamble::decode(&request.encode().unwrap()), Some(request));
                }
            }
        }
    }

    #[test]
    fn malformed_preamble_is_rejected() {
        let valid = preamble("task").encode().unwrap();
        for (offset, byte) in [(0, b'X'), (4, 3), (5, 0), (5, 65), (5, 255), (5, 3), (16, 0xff)] {
            let mut invalid = valid;
            invalid[offset] = byte;
            assert_eq!(Preamble::decode(&invalid), None, "byte {offset} = {byte}");
        }
        for bytes in [[0; PREAMBLE_LEN], PING, UDP_TUNNEL_REQUEST, VOLUME_DATA_REQUEST] {
            assert_eq!(Preamble::decode(&bytes), None);
        }
    }

    #[test]
    fn status_bytes_round_trip() {
        for status in [
            ReplyStatus::Connected,
            ReplyStatus::Unavailable,
            ReplyStatus::Refused,
            ReplyStatus::Bypass,
        ] {
            assert_eq!(ReplyStatus::decode(status as u8), Some(status));
        }
        assert_eq!(ReplyStatus::decode(4), None);
    }
}
