//! Wire format of the probes that test whether another host is reachable without a tunnel. Probes resemble task
//! packets, so anything that blocks task traffic also blocks them.
//!
//! Unicast probes are sent with a TTL of 2, which the kernel decrements on their way out, so all probes arrive with a
//! TTL of 1 and are never forwarded. The first bytes of the payload distinguish them from other packets:
//!
//! | bytes | content |
//! | --- | --- |
//! | 7 | `cluster` |
//! | 1 | kind: 1 announcement, 2 request, 3 reply |
//! | 8 | probe ID |

use std::net::{Ipv4Addr, SocketAddrV4};

pub type MacAddress = [u8; 6];

pub const BROADCAST: MacAddress = [0xff; 6];
/// Length of the smallest IP packet that holds all headers and the payload.
pub const MIN_PROBE_LEN: u16 = (IP_HEADER_LEN + TCP_HEADER_LEN + PAYLOAD_LEN) as u16;

const MAGIC: &[u8; 7] = b"cluster";
const PAYLOAD_LEN: usize = MAGIC.len() + 1 + 8;
const ETH_HEADER_LEN: usize = 14;
const IP_HEADER_LEN: usize = 20;
const UDP_HEADER_LEN: usize = 8;
const TCP_HEADER_LEN: usize = 20;
const ETHERTYPE_IPV4: [u8; 2] = [0x08, 0x00];
/// First byte of an IPv4 header of 20 bytes, without options.
const VERSION_AND_IHL: u8 = 0x45;
const DO_NOT_FRAGMENT: [u8; 2] = [0x40, 0];
/// TTL with which probes arrive. Broadcasts are sent with this value, because their TTL is not decremented.
const ARRIVAL_TTL: u8 = 1;
/// TCP data offset and flags: a header of 20 bytes with PSH and ACK, as on a data segment of an open connection.
const TCP_OFFSET_AND_FLAGS: [u8; 2] = [0x50, 0x18];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeProtocol {
    Udp,
    Tcp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeKind {
    Announce = 1,
    Request = 2,
    Reply = 3,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProbeEndpoint {
    pub mac: MacAddress,
    pub address: SocketAddrV4,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeFrame {
    pub from: ProbeEndpoint,
    pub to: ProbeEndpoint,
    pub protocol: ProbeProtocol,
    pub kind: ProbeKind,
    pub id: u64,
    /// Total length of the IP packet.
    pub length: u16,
}

impl ProbeProtocol {
    fn number(self) -> u8 {
        match self {
            ProbeProtocol::Udp => 17,
            ProbeProtocol::Tcp => 6,
        }
    }

    fn header_len(self) -> usize {
        match self {
            ProbeProtocol::Udp => UDP_HEADER_LEN,
            ProbeProtocol::Tcp => TCP_HEADER_LEN,
        }
    }
}

impl ProbeFrame {
    /// Returns the reply to this frame: the same length, with swapped endpoints and the given MAC addresses.
    pub fn reply(&self, from_mac: MacAddress, to_mac: MacAddress) -> Self {
        let from = ProbeEndpoint { mac: from_mac, ..self.to };
        let to = ProbeEndpoint { mac: to_mac, ..self.from };
        ProbeFrame { from, to, kind: ProbeKind::Reply, ..self.clone() }
    }

    pub fn encode(&self) -> Vec<u8> {
        let length = self.length.max(MIN_PROBE_LEN);
        let mut bytes = Vec::with_capacity(ETH_HEADER_LEN + usize::from(length));
        bytes.extend(self.to.mac);
        bytes.extend(self.from.mac);
        bytes.extend(ETHERTYPE_IPV4);
        bytes.extend([VERSION_AND_IHL, 0]);
        bytes.extend(length.to_be_bytes());
        bytes.extend([0, 0]);
        bytes.extend(DO_NOT_FRAGMENT);
        let ttl = ARRIVAL_TTL + u8::from(self.to.mac != BROADCAST);
        bytes.extend([ttl, self.protocol.number(), 0, 0]);
        bytes.extend(self.from.address.ip().octets());
        bytes.extend(self.to.address.ip().octets());
        let checksum = !ones_complement_sum(0, &bytes[ETH_HEADER_LEN..]);
        bytes[ETH_HEADER_LEN + 10..ETH_HEADER_LEN + 12].copy_from_slice(&checksum.to_be_bytes());

        let l4_len = length - IP_HEADER_LEN as u16;
        bytes.extend(self.from.address.port().to_be_bytes());
        bytes.extend(self.to.address.port().to_be_bytes());
        let checksum_offset = match self.protocol {
            ProbeProtocol::Udp => {
                bytes.extend(l4_len.to_be_bytes());
                bytes.extend([0, 0]);
                6
            }
            ProbeProtocol::Tcp => {
                bytes.extend(self.id.to_be_bytes());
                bytes.extend(TCP_OFFSET_AND_FLAGS);
                bytes.extend([0xff, 0xff, 0, 0, 0, 0]);
                16
            }
        };
        bytes.extend(MAGIC);
        bytes.push(self.kind as u8);
        bytes.extend(self.id.to_be_bytes());
        bytes.resize(ETH_HEADER_LEN + usize::from(length), 0);
        let address_sum =
            ones_complement_sum(0, &bytes[ETH_HEADER_LEN + 12..ETH_HEADER_LEN + IP_HEADER_LEN]);
        let pseudo_header_sum = ones_complement_sum(
            address_sum,
            &[[0, self.protocol.number()], l4_len.to_be_bytes()].concat(),
        );
        // Zero would mean that there is no checksum.
        let checksum =
            match !ones_complement_sum(pseudo_header_sum, &bytes[ETH_HEADER_LEN + IP_HEADER_LEN..])
            {
                0 => 0xffff,
                checksum => checksum,
            };
        let offset = ETH_HEADER_LEN + IP_HEADER_LEN + checksum_offset;
        bytes[offset..offset + 2].copy_from_slice(&checksum.to_be_bytes());
        bytes
    }

    /// Decodes an Ethernet frame. Returns `None` if it is not a valid probe.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (ethernet, packet) = bytes.split_at_checked(ETH_HEADER_LEN)?;
        let length = u16::from_be_bytes(read_array(packet, 2)?);
        // Short frames are padded, so use the length from the IP header.
        let (header, l4_bytes) =
            packet.get(..usize::from(length))?.split_at_checked(IP_HEADER_LEN)?;
        let is_valid = ethernet.ends_with(&ETHERTYPE_IPV4)
            && header[0] == VERSION_AND_IHL
            && header[6..8] == DO_NOT_FRAGMENT
            && (ARRIVAL_TTL..=ARRIVAL_TTL + 1).contains(&header[8])
            // A shorter probe is rejected, because its reply would be larger than the request.
            && length >= MIN_PROBE_LEN;
        let protocols = [ProbeProtocol::Udp, ProbeProtocol::Tcp];
        let protocol = protocols.into_iter().find(|protocol| protocol.number() == header[9])?;
        let payload = l4_bytes.get(protocol.header_len()..)?.strip_prefix(MAGIC)?;
        let (kind, payload) = payload.split_first()?;
        let kinds = [ProbeKind::Announce, ProbeKind::Request, ProbeKind::Reply];
        let kind = kinds.into_iter().find(|candidate| *candidate as u8 == *kind)?;
        let endpoint = |mac_offset, ip_offset, port_offset| {
            let ip = Ipv4Addr::from(read_array::<4>(header, ip_offset)?);
            let port = u16::from_be_bytes(read_array(l4_bytes, port_offset)?);
            Some(ProbeEndpoint {
                mac: read_array(ethernet, mac_offset)?,
                address: SocketAddrV4::new(ip, port),
            })
        };
        let (from, to) = (endpoint(6, 12, 0)?, endpoint(0, 16, 2)?);
        let id = u64::from_be_bytes(read_array(payload, 0)?);
        is_valid.then_some(ProbeFrame { from, to, protocol, kind, id, length })
    }
}

fn read_array<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..offset + N)?.try_into().ok()
}

/// Returns the ones' complement sum of `start` and `bytes`. An IP checksum is the complement of this sum.
fn ones_complement_sum(start: u16, bytes: &[u8]) -> u16 {
    let words = bytes
        .chunks(2)
        .map(|word| u32::from(word[0]) << 8 | u32::from(word.get(1).copied().unwrap_or_default()));
    let mut sum = u32::from(start) + words.sum::<u32>();
    while let carry @ 1.. = sum >> 16 {
        sum = (sum & 0xffff) + carry;
    }
    u16::try_from(sum).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(protocol: ProbeProtocol, length: u16) -> ProbeFrame {
        let endpoint = |last_octet: u8| ProbeEndpoint {
            mac: [0x02, 0x44, 192, 0, 2, last_octet],
            address: SocketAddrV4::new(
                [10, 1, last_octet, 7].into(),
                40_000 + u16::from(last_octet),
            ),
        };
        let (from, to) = (endpoint(1), endpoint(2));
        ProbeFrame {
            from,
            to,
            protocol,
            kind: ProbeKind::Request,
            id: 0x0123_4567_89ab_cdef,
            length,
        }
    }

    #[test]
    fn frame_round_trips_and_reply_has_same_length() {
        for protocol in [ProbeProtocol::Udp, ProbeProtocol::Tcp] {
            for length in [MIN_PROBE_LEN, 1500, 9000, 1281] {
                let request = frame(protocol, length);
                let mut bytes = request.encode();
                assert_eq!(bytes.len(), 14 + usize::from(length));
                // Append padding, as a NIC would.
                bytes.extend([0; 9]);
                assert_eq!(ProbeFrame::decode(&bytes), Some(request.clone()));
                let reply = request.reply(request.to.mac, request.from.mac);
                assert_eq!((reply.from, reply.to), (request.to, request.from));
                assert_eq!(reply.encode().len(), 14 + usize::from(length));
            }
        }
    }

    #[test]
    fn checksums_are_valid() {
        for protocol in [ProbeProtocol::Udp, ProbeProtocol::Tcp] {
            let bytes = frame(protocol, 1281).encode();
            assert_eq!(ones_complement_sum(0, &bytes[14..34]), 0xffff);
            let pseudo_header_sum = ones_complement_sum(
                0,
                &[&bytes[26..34], &[0, bytes[23]], &1261u16.to_be_bytes()].concat(),
            );
            assert_eq!(
                ones_complement_sum(pseudo_header_sum, &bytes[34..]),
                0xffff,
                "{protocol:?}"
            );
        }
    }

    #[test]
    fn truncated_and_foreign_packets_are_rejected() {
        let valid = frame(ProbeProtocol::Tcp, 100).encode();
        assert!(ProbeFrame::decode(&valid).is_some());
        for length in 0..valid.len() {
            assert_eq!(ProbeFrame::decode(&valid[..length]), None, "{length}");
        }
        // These are the offsets of EtherType, IP version, fragment flags, TTL, protocol, magic and kind.
        for offset in [12, 14, 20, 22, 23, 54, 61] {
            let mut corrupted = valid.clone();
            corrupted[offset] ^= 0x40;
            assert_eq!(ProbeFrame::decode(&corrupted), None, "{offset}");
        }
    }
}
