//! What probes look like: packets as tasks send them, so that whatever stops those stops these too.
//!
//! The kernel counts a hop where they leave the router, so they arrive with one left, and are never forwarded. The
//! first bytes of their payload distinguish them from other packets:
//!
//! | bytes | |
//! | --- | --- |
//! | 7 | `cluster` |
//! | 1 | its kind: 1 here I am, 2 a question, 3 the answer |
//! | 8 | the number of the question |

use std::net::{Ipv4Addr, SocketAddrV4};

pub type Mac = [u8; 6];

pub const BROADCAST: Mac = [0xff; 6];
/// The shortest packet that has room for everything.
pub const SMALLEST: u16 = (IP + TCP + CARGO) as u16;

const MARK: &[u8; 7] = b"cluster";
const CARGO: usize = MARK.len() + 1 + 8;
const ETHERNET: usize = 14;
const IP: usize = 20;
const UDP: usize = 8;
const TCP: usize = 20;
const IPV4: [u8; 2] = [0x08, 0x00];
/// IPv4 with a header of 20 bytes.
const PLAIN_HEADER: u8 = 0x45;
const DO_NOT_FRAGMENT: [u8; 2] = [0x40, 0];
/// Broadcasts pass without a hop being counted.
const LAST_HOP: u8 = 1;
/// A header of 20 bytes, of a segment with data in the middle of a connection.
const SEGMENT: [u8; 2] = [0x50, 0x18];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Udp,
    Tcp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeKind {
    Here = 1,
    Question = 2,
    Answer = 3,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Station {
    pub mac: Mac,
    pub address: SocketAddrV4,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    pub from: Station,
    pub to: Station,
    pub protocol: Protocol,
    pub kind: ProbeKind,
    pub number: u64,
    /// Of the whole IP packet.
    pub length: u16,
}

impl Protocol {
    fn number(self) -> u8 {
        match self {
            Protocol::Udp => 17,
            Protocol::Tcp => 6,
        }
    }

    fn header(self) -> usize {
        match self {
            Protocol::Udp => UDP,
            Protocol::Tcp => TCP,
        }
    }
}

impl Frame {
    /// The same back to where it came from, as long as it was, with these hardware addresses.
    pub fn answer(&self, from: Mac, to: Mac) -> Self {
        let from = Station { mac: from, ..self.to };
        let to = Station { mac: to, ..self.from };
        Frame { from, to, kind: ProbeKind::Answer, ..self.clone() }
    }

    pub fn bytes(&self) -> Vec<u8> {
        let length = self.length.max(SMALLEST);
        let mut bytes = Vec::with_capacity(ETHERNET + usize::from(length));
        bytes.extend(self.to.mac);
        bytes.extend(self.from.mac);
        bytes.extend(IPV4);
        bytes.extend([PLAIN_HEADER, 0]);
        bytes.extend(length.to_be_bytes());
        bytes.extend([0, 0]);
        bytes.extend(DO_NOT_FRAGMENT);
        let hops = LAST_HOP + u8::from(self.to.mac != BROADCAST);
        bytes.extend([hops, self.protocol.number(), 0, 0]);
        bytes.extend(self.from.address.ip().octets());
        bytes.extend(self.to.address.ip().octets());
        let checksum = !sum(0, &bytes[ETHERNET..]);
        bytes[ETHERNET + 10..ETHERNET + 12].copy_from_slice(&checksum.to_be_bytes());

        let rest = length - IP as u16;
        bytes.extend(self.from.address.port().to_be_bytes());
        bytes.extend(self.to.address.port().to_be_bytes());
        let checksum_at = match self.protocol {
            Protocol::Udp => {
                bytes.extend(rest.to_be_bytes());
                bytes.extend([0, 0]);
                6
            }
            Protocol::Tcp => {
                bytes.extend(self.number.to_be_bytes());
                bytes.extend(SEGMENT);
                bytes.extend([0xff, 0xff, 0, 0, 0, 0]);
                16
            }
        };
        bytes.extend(MARK);
        bytes.push(self.kind as u8);
        bytes.extend(self.number.to_be_bytes());
        bytes.resize(ETHERNET + usize::from(length), 0);
        let addresses = sum(0, &bytes[ETHERNET + 12..ETHERNET + IP]);
        let start = sum(addresses, &[[0, self.protocol.number()], rest.to_be_bytes()].concat());
        // Zero would mean that there is no checksum.
        let checksum = match !sum(start, &bytes[ETHERNET + IP..]) {
            0 => 0xffff,
            checksum => checksum,
        };
        let at = ETHERNET + IP + checksum_at;
        bytes[at..at + 2].copy_from_slice(&checksum.to_be_bytes());
        bytes
    }

    /// None for whatever is no probe.
    pub fn read(bytes: &[u8]) -> Option<Self> {
        let (ethernet, packet) = bytes.split_at_checked(ETHERNET)?;
        let length = u16::from_be_bytes(array(packet, 2)?);
        // Short frames are padded.
        let (header, rest) = packet.get(..usize::from(length))?.split_at_checked(IP)?;
        let is_plain = ethernet.ends_with(&IPV4)
            && header[0] == PLAIN_HEADER
            && header[6..8] == DO_NOT_FRAGMENT
            && (LAST_HOP..=LAST_HOP + 1).contains(&header[8])
            // An answer would be larger than its question.
            && length >= SMALLEST;
        let protocol = [Protocol::Udp, Protocol::Tcp];
        let protocol = protocol.into_iter().find(|protocol| protocol.number() == header[9])?;
        let cargo = rest.get(protocol.header()..)?.strip_prefix(MARK)?;
        let (kind, cargo) = cargo.split_first()?;
        let words = [ProbeKind::Here, ProbeKind::Question, ProbeKind::Answer];
        let kind = words.into_iter().find(|known| *known as u8 == *kind)?;
        let end = |mac, ip, port| {
            let ip = Ipv4Addr::from(array::<4>(header, ip)?);
            let port = u16::from_be_bytes(array(rest, port)?);
            Some(Station { mac: array(ethernet, mac)?, address: SocketAddrV4::new(ip, port) })
        };
        let (from, to) = (end(6, 12, 0)?, end(0, 16, 2)?);
        let number = u64::from_be_bytes(array(cargo, 0)?);
        is_plain.then_some(Frame { from, to, protocol, kind, number, length })
    }
}

fn array<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..at + N)?.try_into().ok()
}

/// The sum that checksums of IP are the complement of.
fn sum(start: u16, bytes: &[u8]) -> u16 {
    let words = bytes
        .chunks(2)
        .map(|kind| u32::from(kind[0]) << 8 | u32::from(kind.get(1).copied().unwrap_or_default()));
    let mut sum = u32::from(start) + words.sum::<u32>();
    while let carry @ 1.. = sum >> 16 {
        sum = (sum & 0xffff) + carry;
    }
    u16::try_from(sum).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(protocol: Protocol, length: u16) -> Frame {
        let end = |last: u8| Station {
            mac: [0x02, 0x44, 192, 0, 2, last],
            address: SocketAddrV4::new([10, 1, last, 7].into(), 40_000 + u16::from(last)),
        };
        let (from, to) = (end(1), end(2));
        Frame {
            from,
            to,
            protocol,
            kind: ProbeKind::Question,
            number: 0x0123_4567_89ab_cdef,
            length,
        }
    }

    #[test]
    fn is_read_as_it_was_written_and_returned_in_its_own_size() {
        for protocol in [Protocol::Udp, Protocol::Tcp] {
            for length in [SMALLEST, 1500, 9000, 1281] {
                let question = frame(protocol, length);
                let mut bytes = question.bytes();
                assert_eq!(bytes.len(), 14 + usize::from(length));
                // As a card pads it.
                bytes.extend([0; 9]);
                assert_eq!(Frame::read(&bytes), Some(question.clone()));
                let answer = question.answer(question.to.mac, question.from.mac);
                assert_eq!((answer.from, answer.to), (question.to, question.from));
                assert_eq!(answer.bytes().len(), 14 + usize::from(length));
            }
        }
    }

    #[test]
    fn checksums_add_up() {
        for protocol in [Protocol::Udp, Protocol::Tcp] {
            let bytes = frame(protocol, 1281).bytes();
            assert_eq!(sum(0, &bytes[14..34]), 0xffff);
            let pseudo =
                sum(0, &[&bytes[26..34], &[0, bytes[23]], &1261u16.to_be_bytes()].concat());
            assert_eq!(sum(pseudo, &bytes[34..]), 0xffff, "{protocol:?}");
        }
    }

    #[test]
    fn other_packets_and_broken_ones_are_none() {
        let whole = frame(Protocol::Tcp, 100).bytes();
        assert!(Frame::read(&whole).is_some());
        for length in 0..whole.len() {
            assert_eq!(Frame::read(&whole[..length]), None, "{length}");
        }
        // Type, header, fragment, hops, protocol, mark, word.
        for at in [12, 14, 20, 22, 23, 54, 61] {
            let mut other = whole.clone();
            other[at] ^= 0x40;
            assert_eq!(Frame::read(&other), None, "{at}");
        }
    }
}
