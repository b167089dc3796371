//! Parses a DNS query of a local task and builds its response.

use std::net::{IpAddr, Ipv4Addr};

use hickory_proto::op::{Edns, Message, MessageType, Metadata, OpCode, ResponseCode};
use hickory_proto::rr::rdata::{A, AAAA, PTR, SRV};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use super::lookup::{LookupResult, NameIndex};

/// The action to take for a DNS query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum QueryAction {
    Respond(Vec<u8>),
    /// The name is external, so the query goes to the upstream resolvers.
    Forward,
    /// The message is not a query and gets no response.
    Ignore,
}

/// The transport of a query, which determines the maximum size of the response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DnsTransport {
    Udp,
    Tcp,
}

/// Maximum size of a UDP response. Larger datagrams are dropped on some network paths.
pub const MAX_UDP_PAYLOAD: u16 = 1232;
const MAX_PAYLOAD_WITHOUT_EDNS: u16 = 512;
/// Records must not be cached, because tasks change frequently.
const TTL: u32 = 0;

impl NameIndex {
    /// Handles one query. `seed` shuffles the records, and so also selects which are sent if not all of them fit.
    pub fn handle_query(
        &self,
        from: Ipv4Addr,
        bytes: &[u8],
        transport: DnsTransport,
        seed: u64,
    ) -> QueryAction {
        let Ok(request) = Message::from_vec(bytes) else { return reject_malformed(bytes) };
        if request.metadata.message_type != MessageType::Query {
            return QueryAction::Ignore;
        }
        let mut response = Message::query();
        response.metadata = Metadata::response_from_request(&request.metadata);
        response.metadata.recursion_available = true;
        response.queries.clone_from(&request.queries);
        let mut limit =
            if transport == DnsTransport::Tcp { u16::MAX } else { MAX_PAYLOAD_WITHOUT_EDNS };
        if let Some(edns) = &request.edns {
            if transport == DnsTransport::Udp {
                limit = edns.max_payload().clamp(MAX_PAYLOAD_WITHOUT_EDNS, MAX_UDP_PAYLOAD);
            }
            let mut response_edns = Edns::new();
            response_edns.set_max_payload(MAX_UDP_PAYLOAD);
            response.edns = Some(response_edns);
        }
        let code = match (request.metadata.op_code, &request.queries[..]) {
            (OpCode::Query, [query]) if query.query_class == DNSClass::IN => {
                match self.add_records(from, &query.name, query.query_type, &mut response) {
                    Some(code) => code,
                    None if self.is_client_isolated(from) => ResponseCode::Refused,
                    None => return QueryAction::Forward,
                }
            }
            (OpCode::Query, [_]) => ResponseCode::Refused,
            (OpCode::Query, _) => ResponseCode::FormErr,
            _ => ResponseCode::NotImp,
        };
        response.metadata.response_code = code;
        response.answers.shuffle(&mut StdRng::seed_from_u64(seed));
        encode_truncated(response, limit.into()).map_or(QueryAction::Ignore, QueryAction::Respond)
    }

    fn is_client_isolated(&self, from: Ipv4Addr) -> bool {
        self.directory.clients.get(&from).is_some_and(|client| client.is_isolated)
    }

    /// Adds the requested records to `response`. Returns `None` if the name is external.
    fn add_records(
        &self,
        from: Ipv4Addr,
        name: &Name,
        query_type: RecordType,
        response: &mut Message,
    ) -> Option<ResponseCode> {
        // An unknown source address may belong to a task that is just starting. SERVFAIL makes that task retry.
        let Some(client) = self.directory.clients.get(&from) else {
            return Some(ResponseCode::ServFail);
        };
        let text = name.to_lowercase().to_ascii();
        let labels: Vec<&str> = text.trim_end_matches('.').split('.').collect();
        let resolution = match labels[..] {
            [.., "in-addr" | "ip6", "arpa"] => {
                let address = match name.parse_arpa_name().map(|net| (net.addr(), net)) {
                    Ok((IpAddr::V4(address), net)) if net.prefix_len() == 32 => Some(address),
                    Ok((IpAddr::V6(address), net)) if net.prefix_len() == 128 => {
                        self.directory.extract_ipv4(address)
                    }
                    _ => None,
                };
                address
                    .map_or(LookupResult::External, |address| self.reverse_lookup(client, address))
            }
            _ => self.resolve(client, &labels),
        };
        let mut add = |data| response.answers.push(Record::from_rdata(name.clone(), TTL, data));
        let ipv6 = |address| self.directory.embed_ipv6(address).map(|ip| RData::AAAA(AAAA(ip)));
        match resolution {
            LookupResult::External => return None,
            LookupResult::NxDomain => {
                response.metadata.authoritative = true;
                return Some(ResponseCode::NXDomain);
            }
            LookupResult::Addresses(addresses) => {
                for address in addresses {
                    if matches_type(query_type, RecordType::A) {
                        add(RData::A(A(address)));
                    }
                    ipv6(address)
                        .filter(|_| matches_type(query_type, RecordType::AAAA))
                        .into_iter()
                        .for_each(&mut add);
                }
            }
            LookupResult::Ptr(fqdn) if matches_type(query_type, RecordType::PTR) => {
                add(RData::PTR(PTR(Name::from_ascii(fqdn).ok()?)));
            }
            LookupResult::Srv(port, tasks) if matches_type(query_type, RecordType::SRV) => {
                for (task, address) in tasks {
                    let Ok(task) = Name::from_ascii(task) else { continue };
                    add(RData::SRV(SRV::new(0, 0, port, task.clone())));
                    let addresses = std::iter::once(RData::A(A(address))).chain(ipv6(address));
                    let records = addresses.map(|data| Record::from_rdata(task.clone(), TTL, data));
                    response.additionals.extend(records);
                }
            }
            // The name exists, but has no records of the requested type.
            LookupResult::Ptr(_) | LookupResult::Srv(..) => {}
        }
        response.metadata.authoritative = true;
        Some(ResponseCode::NoError)
    }
}

fn matches_type(query_type: RecordType, record_type: RecordType) -> bool {
    query_type == record_type || query_type == RecordType::ANY
}

/// Responds with FORMERR to an unparsable message that has a query header, and ignores any other message.
fn reject_malformed(bytes: &[u8]) -> QueryAction {
    let &[high, low, flags, _, ..] = bytes else { return QueryAction::Ignore };
    if bytes.len() < 12 || flags & 0x80 != 0 {
        return QueryAction::Ignore;
    }
    let id = u16::from_be_bytes([high, low]);
    let response = Message::error_msg(id, OpCode::Query, ResponseCode::FormErr);
    response.to_vec().map_or(QueryAction::Ignore, QueryAction::Respond)
}

/// Encodes as many records as fit in `limit`. Sets the truncation flag if answers are omitted, so that the client can
/// retry over TCP.
fn encode_truncated(mut response: Message, limit: usize) -> Option<Vec<u8>> {
    let complete = response.to_vec();
    if let Ok(complete) = complete
        && complete.len() <= limit
    {
        return Some(complete);
    }
    response.additionals.clear();
    let records = std::mem::take(&mut response.answers);
    let encode_first = |count: usize| {
        let mut truncated = response.clone();
        truncated.answers = records[..count].to_vec();
        truncated.metadata.truncation = count < records.len();
        truncated.to_vec().ok().filter(|bytes| bytes.len() <= limit)
    };
    let (mut fitting_count, mut excess_count) = (0, records.len() + 1);
    while excess_count - fitting_count > 1 {
        let middle = usize::midpoint(fitting_count, excess_count);
        if encode_first(middle).is_some() { fitting_count = middle } else { excess_count = middle }
    }
    encode_first(fitting_count)
}
