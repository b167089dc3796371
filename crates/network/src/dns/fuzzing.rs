//! Fuzzing entry points for the DNS resolver. This module requires the `fuzzing` feature.

use std::sync::LazyLock;

use hickory_proto::op::{Message, MessageType};

use super::files::ResolvConf;
use super::lookup::NameIndex;
use super::response::{DnsTransport, MAX_UDP_PAYLOAD, QueryAction};
use super::sample::{CLIENT, index};
use super::upstream::is_response_to;

/// Handles arbitrary bytes as a query. Any response must parse, match the query and fit the size limit.
pub fn fuzz_query(bytes: &[u8]) {
    static INDEX: LazyLock<NameIndex> = LazyLock::new(index);
    for (transport, max_len) in
        [(DnsTransport::Udp, usize::from(MAX_UDP_PAYLOAD)), (DnsTransport::Tcp, 65_535)]
    {
        let QueryAction::Respond(response) = INDEX.handle_query(CLIENT, bytes, transport, 1) else {
            continue;
        };
        assert!(response.len() <= max_len, "{} bytes", response.len());
        let parsed = Message::from_vec(&response).expect("a valid response");
        assert_eq!(parsed.metadata.message_type, MessageType::Response);
        assert!(is_response_to(&response, bytes));
    }
}

/// Splits arbitrary bytes into an upstream response and a query, and matches them against each other.
pub fn fuzz_upstream_response(bytes: &[u8]) {
    let (response, query) = bytes.split_at(bytes.len() / 2);
    is_response_to(response, query);
}

/// Parses arbitrary text as a `resolv.conf`. The result must have one to three servers.
pub fn fuzz_resolv_conf(text: &str) {
    assert!((1..=3).contains(&ResolvConf::parse(text).servers.len()));
}
