//! Reads the packet counter of an nftables rule.

use std::io;
use std::os::fd::OwnedFd;

use super::{FAMILY_HEADER_LEN, dump, encode_attr, find_attr, open};
use crate::kernel::family::IpFamily;

/// Message and attribute types from nfnetlink.h and nf_tables.h.
const GET_RULE: u16 = 10 << 8 | 7;
const RULE_TABLE: u16 = 1;
const RULE_CHAIN: u16 = 2;
const RULE_EXPRESSIONS: u16 = 4;
const LIST_ELEMENT: u16 = 1;
const EXPRESSION_DATA: u16 = 2;
const COUNTER_PACKETS: u16 = 2;

/// A reusable socket that queries the namespace of the thread that opened it.
#[derive(Debug)]
pub struct CounterReader(OwnedFd);

impl CounterReader {
    pub fn open() -> io::Result<Self> {
        open().map(Self)
    }

    /// Returns the packets that have entered a chain whose only rule is `counter`. Fails if the chain does not exist.
    pub fn packets(&self, family: IpFamily, table: &str, chain: &str) -> io::Result<u64> {
        let name = |kind, name| encode_attr(kind, format!("{name}\0").as_bytes());
        let request = [name(RULE_TABLE, table), name(RULE_CHAIN, chain)].concat();
        let mut packets = None;
        dump(&self.0, GET_RULE, [family.af_number(), 0, 0, 0], &request, |rule| {
            packets = parse_packets(rule);
            Ok(())
        })?;
        packets.ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

fn parse_packets(rule: &[u8]) -> Option<u64> {
    let path = [RULE_EXPRESSIONS, LIST_ELEMENT, EXPRESSION_DATA, COUNTER_PACKETS];
    let attributes = rule.get(FAMILY_HEADER_LEN..)?;
    let number =
        path.into_iter().try_fold(attributes, |outer, kind| Some(find_attr(outer, kind)?.1))?;
    Some(u64::from_be_bytes(number.try_into().ok()?))
}
