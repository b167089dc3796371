//! Lists and deletes entries of the kernel's connection tracking table.
//!
//! Conntrack sends all datagrams of a UDP flow to the task that received the first datagram, as long as the flow is
//! active. When that task is removed, [`Conntrack::delete_udp_flows`] makes the kernel choose a new task.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};

use super::{
    CachedSocket, FAMILY_HEADER_LEN, NLA_F_NESTED, NLM_F_REQUEST, dump, encode_attr,
    encode_message, find_attr, send,
};
use crate::kernel::family::IpFamily;

/// Message and attribute types from nfnetlink_conntrack.h.
const IPCTNL_MSG_CT_GET: u16 = 1 << 8 | 1;
const IPCTNL_MSG_CT_DELETE: u16 = 1 << 8 | 2;
const TUPLE_ORIGINAL: u16 = 1;
const TUPLE_REPLY: u16 = 2;
const TUPLE_IP: u16 = 1;
const TUPLE_PROTOCOL: u16 = 2;
/// Attribute types of the source and the destination address.
const IPV4_ADDRESS_ATTRS: (u16, u16) = (1, 2);
const IPV6_ADDRESS_ATTRS: (u16, u16) = (3, 4);
const PROTOCOL_NUMBER: u16 = 1;
const SOURCE_PORT: u16 = 2;
const DESTINATION_PORT: u16 = 3;
const FILTER: u16 = 25;
const FILTER_ORIGINAL_FLAGS: u16 = 1;
/// `CTA_FILTER_F_CTA_PROTO_NUM`, from the kernel's nf_internals.h.
const FILTER_BY_PROTOCOL: u32 = 1 << 3;

const IPPROTO_UDP: u8 = 17;
const IPPROTO_TCP: u8 = 6;

/// The source and destination of one direction of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FlowTuple {
    pub from: SocketAddrV4,
    pub to: SocketAddrV4,
}

#[derive(Debug, PartialEq, Eq)]
struct ConntrackEntry<'a> {
    protocol: u8,
    /// The tuple of the packets that the client sends.
    original: FlowTuple,
    /// The tuple of the replies, before address translation.
    reply: FlowTuple,
    /// The encoded original tuple, which identifies the entry in a delete request.
    key: &'a [u8],
}

/// The conntrack table of one namespace. The calling thread must be in that namespace.
///
/// Every method walks the hash table that all namespaces share, which takes about 10 ms on a host with much memory.
#[derive(Debug, Default)]
pub struct Conntrack {
    dump_socket: CachedSocket,
    /// Its responses are never read: deleting fails only for an entry that has expired since the dump.
    delete_socket: CachedSocket,
}

impl Conntrack {
    /// Deletes the UDP entries for which `is_stale(service, task)` is true. `service` is the address that the client
    /// sent to, and `task` is the address that DNAT selected.
    pub fn delete_udp_flows(
        &self,
        family: IpFamily,
        is_stale: impl Fn(Ipv4Addr, Ipv4Addr) -> bool,
    ) -> io::Result<()> {
        self.delete_matching(family, IPPROTO_UDP, |entry| {
            is_stale(*entry.original.to.ip(), *entry.reply.from.ip())
        })
    }

    /// Returns the original and reply tuples of the TCP connections whose client or server matches `is_selected`.
    pub fn tcp_connections(
        &self,
        family: IpFamily,
        is_selected: impl Fn(Ipv4Addr) -> bool,
    ) -> io::Result<Vec<(FlowTuple, FlowTuple)>> {
        let mut connections = Vec::new();
        self.for_each_entry(family, Some(IPPROTO_TCP), |entry| {
            let addresses = [*entry.original.from.ip(), *entry.reply.from.ip()];
            if addresses.into_iter().any(&is_selected) {
                connections.push((entry.original, entry.reply));
            }
            Ok(())
        })?;
        Ok(connections)
    }

    /// Deletes the TCP entries without NAT for which `should_delete(source, destination)` is true.
    pub fn delete_untranslated_tcp(
        &self,
        family: IpFamily,
        should_delete: impl Fn(Ipv4Addr, Ipv4Addr) -> bool,
    ) -> io::Result<()> {
        self.delete_matching(family, IPPROTO_TCP, |ConntrackEntry { original, reply, .. }| {
            let is_untranslated = original.from == reply.to && original.to == reply.from;
            is_untranslated && should_delete(*original.from.ip(), *original.to.ip())
        })
    }

    /// Returns the client and the backend address of every connection with destination NAT.
    pub fn dnat_pairs(&self, family: IpFamily) -> io::Result<BTreeSet<(Ipv4Addr, Ipv4Addr)>> {
        let mut pairs = BTreeSet::new();
        self.for_each_entry(family, None, |entry| {
            let (client, backend) = (*entry.original.from.ip(), *entry.reply.from.ip());
            if *entry.original.to.ip() != backend {
                pairs.insert((client, backend));
            }
            Ok(())
        })?;
        Ok(pairs)
    }

    fn delete_matching(
        &self,
        family: IpFamily,
        protocol: u8,
        should_delete: impl Fn(&ConntrackEntry<'_>) -> bool,
    ) -> io::Result<()> {
        self.for_each_entry(family, Some(protocol), |entry| {
            if !should_delete(&entry) {
                return Ok(());
            }
            let header = family_header(family);
            let request = encode_message(IPCTNL_MSG_CT_DELETE, NLM_F_REQUEST, header, entry.key);
            self.delete_socket.with(|socket| send(socket, &request))
        })
    }

    fn for_each_entry(
        &self,
        family: IpFamily,
        protocol: Option<u8>,
        mut visit: impl FnMut(ConntrackEntry<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        let filter = protocol.map(protocol_filter).unwrap_or_default();
        self.dump_socket.with(|socket| {
            dump(socket, IPCTNL_MSG_CT_GET, family_header(family), &filter, |payload| {
                let attributes = payload.get(FAMILY_HEADER_LEN..).unwrap_or_default();
                // Kernels before Linux 5.8 ignore the filter.
                parse_entry(family, attributes)
                    .filter(|entry| protocol.is_none_or(|protocol| entry.protocol == protocol))
                    .map_or(Ok(()), &mut visit)
            })
        })
    }
}

/// Returns the attributes that limit a dump to one protocol. A busy node has many more closed TCP connections than UDP flows.
fn protocol_filter(protocol: u8) -> Vec<u8> {
    let number = encode_attr(PROTOCOL_NUMBER, &[protocol]);
    let tuple = encode_attr(TUPLE_PROTOCOL | NLA_F_NESTED, &number);
    let flags = encode_attr(FILTER_ORIGINAL_FLAGS, &FILTER_BY_PROTOCOL.to_ne_bytes());
    [encode_attr(TUPLE_ORIGINAL | NLA_F_NESTED, &tuple), encode_attr(FILTER | NLA_F_NESTED, &flags)]
        .concat()
}

fn family_header(family: IpFamily) -> [u8; FAMILY_HEADER_LEN] {
    [family.af_number(), 0, 0, 0]
}

/// Parses arbitrary bytes as a conntrack dump.
#[cfg(feature = "fuzzing")]
pub fn fuzz_dump(mut bytes: &[u8]) {
    while let Some((_, body, next)) = super::next_message(bytes) {
        assert!(next.len() < bytes.len(), "the parser must make progress");
        if let Some(entry) =
            body.get(FAMILY_HEADER_LEN..).and_then(|body| parse_entry(IpFamily::Ipv4, body))
        {
            assert!(entry.key.len() <= body.len());
        }
        bytes = next;
    }
}

fn parse_entry(family: IpFamily, attributes: &[u8]) -> Option<ConntrackEntry<'_>> {
    let (key, tuple) = find_attr(attributes, TUPLE_ORIGINAL)?;
    let protocol = find_attr(find_attr(tuple, TUPLE_PROTOCOL)?.1, PROTOCOL_NUMBER)?.1;
    Some(ConntrackEntry {
        protocol: *protocol.first()?,
        original: parse_tuple(family, tuple)?,
        reply: parse_tuple(family, find_attr(attributes, TUPLE_REPLY)?.1)?,
        key,
    })
}

fn parse_tuple(family: IpFamily, tuple: &[u8]) -> Option<FlowTuple> {
    let (_, addresses) = find_attr(tuple, TUPLE_IP)?;
    let (_, protocol_attrs) = find_attr(tuple, TUPLE_PROTOCOL)?;
    let endpoint = |address_attr, port_attr| {
        let address = family.parse_octets(find_attr(addresses, address_attr)?.1)?;
        // Not every protocol has ports.
        let port = find_attr(protocol_attrs, port_attr).and_then(|(_, port)| port.try_into().ok());
        Some(SocketAddrV4::new(address, port.map_or(0, u16::from_be_bytes)))
    };
    let (source_attr, destination_attr) = match family {
        IpFamily::Ipv4 => IPV4_ADDRESS_ATTRS,
        IpFamily::Ipv6(_) => IPV6_ADDRESS_ATTRS,
    };
    Some(FlowTuple {
        from: endpoint(source_attr, SOURCE_PORT)?,
        to: endpoint(destination_attr, DESTINATION_PORT)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode_tuple(family: IpFamily, kind: u16, flow: FlowTuple) -> Vec<u8> {
        let (source_attr, destination_attr) =
            if family == IpFamily::Ipv4 { IPV4_ADDRESS_ATTRS } else { IPV6_ADDRESS_ATTRS };
        let endpoints = [(source_attr, flow.from), (destination_attr, flow.to)];
        let octets =
            |(attr, address): (u16, SocketAddrV4)| encode_attr(attr, &family.octets(*address.ip()));
        let addresses = endpoints.map(octets).concat();
        let ports = [(SOURCE_PORT, flow.from), (DESTINATION_PORT, flow.to)]
            .map(|(attr, address)| encode_attr(attr, &address.port().to_be_bytes()))
            .concat();
        let protocol = [encode_attr(PROTOCOL_NUMBER, &[IPPROTO_UDP]), ports].concat();
        let inner = [
            encode_attr(TUPLE_IP | NLA_F_NESTED, &addresses),
            encode_attr(TUPLE_PROTOCOL | NLA_F_NESTED, &protocol),
        ];
        encode_attr(kind | NLA_F_NESTED, &inner.concat())
    }

    #[test]
    fn entry_is_parsed_only_with_both_tuples() {
        let [client, service, task] =
            ["10.1.0.2:999", "10.1.0.200:53", "10.1.0.9:53"].map(|text| text.parse().unwrap());
        let original = FlowTuple { from: client, to: service };
        let reply = FlowTuple { from: task, to: client };
        for family in [IpFamily::Ipv4, IpFamily::Ipv6("fd01::/96".parse().unwrap())] {
            let key = encode_tuple(family, TUPLE_ORIGINAL, original);
            let bytes = [key.clone(), encode_tuple(family, TUPLE_REPLY, reply)].concat();
            let expected = ConntrackEntry { protocol: IPPROTO_UDP, original, reply, key: &key };
            assert_eq!(parse_entry(family, &bytes), Some(expected));
            for length in 0..bytes.len() {
                assert_eq!(parse_entry(family, &bytes[..length]), None, "{length}");
            }
        }
    }
}
