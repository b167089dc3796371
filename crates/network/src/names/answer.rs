//! From the bytes of a question to those of its answer.

use std::net::{IpAddr, Ipv4Addr};

use hickory_proto::op::{Edns, Message, MessageType, Metadata, OpCode, ResponseCode};
use hickory_proto::rr::rdata::{A, AAAA, PTR, SRV};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use super::lookup::{Index, Meaning};

/// What is to be done with a question.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    Answer(Vec<u8>),
    /// It is about the outside: the machine's resolvers know.
    Forward,
    /// It is no question.
    Silence,
}

/// How a question came, and so how long its answer may be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    Udp,
    Tcp,
}

/// Larger datagrams are lost on some ways.
pub const DATAGRAM_MAX: u16 = 1232;
const WITHOUT_EDNS: u16 = 512;
/// Tasks come and go.
const TTL: u32 = 0;

impl Index {
    /// `chance` decides the order of several addresses, and which are told when not all fit.
    pub fn reply(&self, from: Ipv4Addr, question: &[u8], by: Transport, chance: u64) -> Reply {
        let Ok(request) = Message::from_vec(question) else { return unreadable(question) };
        if request.metadata.message_type != MessageType::Query {
            return Reply::Silence;
        }
        let mut answer = Message::query();
        answer.metadata = Metadata::response_from_request(&request.metadata);
        answer.metadata.recursion_available = true;
        answer.queries.clone_from(&request.queries);
        let mut limit = if by == Transport::Tcp { u16::MAX } else { WITHOUT_EDNS };
        if let Some(edns) = &request.edns {
            if by == Transport::Udp {
                limit = edns.max_payload().clamp(WITHOUT_EDNS, DATAGRAM_MAX);
            }
            let mut own = Edns::new();
            own.set_max_payload(DATAGRAM_MAX);
            answer.edns = Some(own);
        }
        let code = match (request.metadata.op_code, &request.queries[..]) {
            (OpCode::Query, [query]) if query.query_class == DNSClass::IN => {
                match self.records(from, &query.name, query.query_type, &mut answer) {
                    Some(code) => code,
                    None if self.is_isolated(from) => ResponseCode::Refused,
                    None => return Reply::Forward,
                }
            }
            (OpCode::Query, [_]) => ResponseCode::Refused,
            (OpCode::Query, _) => ResponseCode::FormErr,
            _ => ResponseCode::NotImp,
        };
        answer.metadata.response_code = code;
        answer.answers.shuffle(&mut StdRng::seed_from_u64(chance));
        fitted(answer, limit.into()).map_or(Reply::Silence, Reply::Answer)
    }

    fn is_isolated(&self, from: Ipv4Addr) -> bool {
        self.directory.askers.get(&from).is_some_and(|asker| asker.is_isolated)
    }

    /// Adds what is asked for. `None` when others know.
    fn records(
        &self,
        from: Ipv4Addr,
        name: &Name,
        kind: RecordType,
        answer: &mut Message,
    ) -> Option<ResponseCode> {
        // It may be a task that starts right now: it shall ask again.
        let Some(asker) = self.directory.askers.get(&from) else {
            return Some(ResponseCode::ServFail);
        };
        let text = name.to_lowercase().to_ascii();
        let labels: Vec<&str> = text.trim_end_matches('.').split('.').collect();
        let meaning = match labels[..] {
            [.., "in-addr" | "ip6", "arpa"] => {
                let address = match name.parse_arpa_name().map(|net| (net.addr(), net)) {
                    Ok((IpAddr::V4(address), net)) if net.prefix_len() == 32 => Some(address),
                    Ok((IpAddr::V6(address), net)) if net.prefix_len() == 128 => {
                        self.directory.ipv4(address)
                    }
                    _ => None,
                };
                address.map_or(Meaning::Outside, |address| self.name(asker, address))
            }
            _ => self.meaning(asker, &labels),
        };
        let mut add = |data| answer.answers.push(Record::from_rdata(name.clone(), TTL, data));
        let ipv6 = |address| self.directory.ipv6(address).map(|ip| RData::AAAA(AAAA(ip)));
        match meaning {
            Meaning::Outside => return None,
            Meaning::Unknown => {
                answer.metadata.authoritative = true;
                return Some(ResponseCode::NXDomain);
            }
            Meaning::Addresses(addresses) => {
                for address in addresses {
                    if asks(kind, RecordType::A) {
                        add(RData::A(A(address)));
                    }
                    ipv6(address)
                        .filter(|_| asks(kind, RecordType::AAAA))
                        .into_iter()
                        .for_each(&mut add);
                }
            }
            Meaning::Name(full) if asks(kind, RecordType::PTR) => {
                add(RData::PTR(PTR(Name::from_ascii(full).ok()?)));
            }
            Meaning::Ports(port, tasks) if asks(kind, RecordType::SRV) => {
                for (task, address) in tasks {
                    let Ok(task) = Name::from_ascii(task) else { continue };
                    add(RData::SRV(SRV::new(0, 0, port, task.clone())));
                    let found = std::iter::once(RData::A(A(address))).chain(ipv6(address));
                    let records = found.map(|data| Record::from_rdata(task.clone(), TTL, data));
                    answer.additionals.extend(records);
                }
            }
            // The name is known, only not for this.
            Meaning::Name(_) | Meaning::Ports(..) => {}
        }
        answer.metadata.authoritative = true;
        Some(ResponseCode::NoError)
    }
}

fn asks(kind: RecordType, record: RecordType) -> bool {
    kind == record || kind == RecordType::ANY
}

/// Refuses what has the header of a question and no sense.
fn unreadable(question: &[u8]) -> Reply {
    let &[high, low, flags, _, ..] = question else { return Reply::Silence };
    if question.len() < 12 || flags & 0x80 != 0 {
        return Reply::Silence;
    }
    let id = u16::from_be_bytes([high, low]);
    let refusal = Message::error_msg(id, OpCode::Query, ResponseCode::FormErr);
    refusal.to_vec().map_or(Reply::Silence, Reply::Answer)
}

/// As many records as fit. What is missing is told, so that whoever can asks again by TCP.
fn fitted(mut answer: Message, limit: usize) -> Option<Vec<u8>> {
    let whole = answer.to_vec();
    if let Ok(whole) = whole
        && whole.len() <= limit
    {
        return Some(whole);
    }
    answer.additionals.clear();
    let all = std::mem::take(&mut answer.answers);
    let with = |count: usize| {
        let mut part = answer.clone();
        part.answers = all[..count].to_vec();
        part.metadata.truncation = count < all.len();
        part.to_vec().ok().filter(|bytes| bytes.len() <= limit)
    };
    let (mut fits, mut exceeds) = (0, all.len() + 1);
    while exceeds - fits > 1 {
        let middle = usize::midpoint(fits, exceeds);
        if with(middle).is_some() { fits = middle } else { exceeds = middle }
    }
    with(fits)
}
