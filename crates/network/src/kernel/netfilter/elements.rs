//! nftables transactions that add and delete elements of sets and maps, and delete whole sets and chains.

use std::io;
use std::os::fd::AsRawFd;

use nix::sys::socket::{MsgFlags, recv, setsockopt, sockopt::SndBufForce};

use super::{
    CachedSocket, FAMILY_HEADER_LEN, NLA_F_NESTED, NLM_F_ACK, NLM_F_CREATE, NLM_F_REQUEST,
    NLMSG_ERROR, encode_attr, encode_message, next_message, parse_error_code, send,
};

/// Message and attribute types from nfnetlink.h and nf_tables.h.
const NFNL_SUBSYS_NFTABLES: u16 = 10;
const BATCH_BEGIN: u16 = 16;
const BATCH_END: u16 = 17;
const ADD_ELEMENTS: u16 = NFNL_SUBSYS_NFTABLES << 8 | 12;
const DELETE_ELEMENTS: u16 = NFNL_SUBSYS_NFTABLES << 8 | 14;
const DELETE_CHAIN: u16 = NFNL_SUBSYS_NFTABLES << 8 | 5;
const DELETE_SET: u16 = NFNL_SUBSYS_NFTABLES << 8 | 11;
const ATTR_CHAIN: u16 = 3;
const ATTR_TABLE: u16 = 1;
const ATTR_SET: u16 = 2;
const ATTR_ELEMENTS: u16 = 3 | NLA_F_NESTED;
const ATTR_ELEMENT: u16 = 1 | NLA_F_NESTED;
const ATTR_KEY: u16 = 1 | NLA_F_NESTED;
const ATTR_DATA: u16 = 2 | NLA_F_NESTED;
const ATTR_VALUE: u16 = 1;

/// Limits the elements in one message, so that the length of their list attribute fits in 16 bits.
const MAX_ELEMENTS_PER_MESSAGE: usize = 500;

/// The `netdev` table family, whose chains are attached to devices.
pub const NFPROTO_NETDEV: u8 = 5;

/// A batch of changes that is applied atomically. Tables of different families may have the same name: all changes use
/// the name `table`, and each change gives the family as an `NFPROTO_*` number.
#[derive(Debug)]
pub struct NftTransaction {
    table: String,
    messages: Vec<u8>,
    /// Offset of the last message in `messages`.
    last_offset: usize,
}

impl NftTransaction {
    pub fn new(table: &str) -> Self {
        let messages = encode_message(BATCH_BEGIN, NLM_F_REQUEST, batch_header(), &[]);
        NftTransaction { table: table.to_owned(), messages, last_offset: 0 }
    }

    /// Adds or deletes elements. Each element is a key and, in a map, a value.
    pub fn update_elements(
        &mut self,
        family: u8,
        is_add: bool,
        set: &str,
        elements: &[(Vec<u8>, Option<Vec<u8>>)],
    ) {
        let kind = if is_add { ADD_ELEMENTS } else { DELETE_ELEMENTS };
        for chunk in elements.chunks(MAX_ELEMENTS_PER_MESSAGE) {
            let mut list = Vec::new();
            for (key, value) in chunk {
                let mut element = encode_attr(ATTR_KEY, &encode_attr(ATTR_VALUE, key));
                if let Some(value) = value {
                    element.extend(encode_attr(ATTR_DATA, &encode_attr(ATTR_VALUE, value)));
                }
                list.extend(encode_attr(ATTR_ELEMENT, &element));
            }
            let mut attributes = encode_attr(ATTR_SET, &c_string(set));
            attributes.extend(encode_attr(ATTR_ELEMENTS, &list));
            self.push_message(kind, family, &attributes);
        }
    }

    /// Deletes a chain and its rules. The chain must no longer be referenced.
    pub fn delete_chain(&mut self, family: u8, name: &str) {
        self.push_message(DELETE_CHAIN, family, &encode_attr(ATTR_CHAIN, &c_string(name)));
    }

    pub fn delete_set(&mut self, family: u8, name: &str) {
        self.push_message(DELETE_SET, family, &encode_attr(ATTR_SET, &c_string(name)));
    }

    fn push_message(&mut self, kind: u16, family: u8, object_attrs: &[u8]) {
        let attributes = [&encode_attr(ATTR_TABLE, &c_string(&self.table)), object_attrs].concat();
        self.last_offset = self.messages.len();
        self.messages.extend(encode_message(
            kind,
            NLM_F_REQUEST | NLM_F_CREATE,
            [family, 0, 0, 0],
            &attributes,
        ));
    }

    /// Applies the batch in the namespace of the calling thread.
    pub fn commit(mut self, socket: &CachedSocket) -> io::Result<()> {
        if self.last_offset == 0 {
            return Ok(());
        }
        // Request an acknowledgement only for the last message; errors are always reported.
        let flags = NLM_F_REQUEST | NLM_F_CREATE | NLM_F_ACK;
        self.messages[self.last_offset + 6..self.last_offset + 8]
            .copy_from_slice(&flags.to_ne_bytes());
        self.messages.extend(encode_message(BATCH_END, NLM_F_REQUEST, batch_header(), &[]));
        socket.with(|socket| {
            setsockopt(socket, SndBufForce, &(self.messages.len() * 2))?;
            send(socket, &self.messages)?;
            let mut response = vec![0; 64 << 10];
            let length = recv(socket.as_raw_fd(), &mut response, MsgFlags::MSG_DONTWAIT)?;
            parse_ack(&response[..length])
        })
    }
}

/// Converts a netlink acknowledgement into a result.
pub fn parse_ack(response: &[u8]) -> io::Result<()> {
    let Some((NLMSG_ERROR, body, _)) = next_message(response) else {
        return Err(io::ErrorKind::InvalidData.into());
    };
    parse_error_code(body)
}

fn batch_header() -> [u8; FAMILY_HEADER_LEN] {
    let [high, low] = NFNL_SUBSYS_NFTABLES.to_be_bytes();
    [0, 0, high, low]
}

fn c_string(text: &str) -> Vec<u8> {
    [text.as_bytes(), &[0]].concat()
}

#[cfg(test)]
mod tests {
    use nix::sched::{CloneFlags, unshare};

    use super::*;
    use crate::kernel::nft;

    const IPV4: u8 = 2;

    /// Requires root. Runs in a scratch namespace that is deleted with its thread.
    #[test]
    fn transaction_is_atomic() {
        let thread = std::thread::spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).expect("root");
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime.unwrap();
            let rules = "table ip t { set s { type ipv4_addr; }; }";
            runtime.block_on(nft::load(rules)).unwrap();
            let socket = CachedSocket::default();
            let change = |is_add, last_octets: &[u8]| {
                let elements: Vec<_> = last_octets
                    .iter()
                    .map(|last_octet| (vec![10, 0, 0, *last_octet], None))
                    .collect();
                let mut transaction = NftTransaction::new("t");
                transaction.update_elements(IPV4, is_add, "s", &elements);
                transaction.commit(&socket).map_err(|error| error.raw_os_error())
            };
            assert_eq!(change(true, &[1, 2]), Ok(()));
            assert_eq!(change(false, &[1, 3, 2]), Err(Some(libc::ENOENT)));
            // No response to the failed transaction is left on the socket.
            assert_eq!(change(false, &[2]), Ok(()));
            assert_eq!(change(false, &[2]), Err(Some(libc::ENOENT)));
            assert_eq!(
                NftTransaction::new("t").commit(&socket).map_err(|error| error.to_string()),
                Ok(())
            );
            runtime.block_on(nft::run_nft(&["list", "set", "ip", "t", "s"], "")).unwrap()
        });
        let remaining = thread.join().unwrap();
        assert!(remaining.contains("elements = { 10.0.0.1 }"), "{remaining}");
    }
}
