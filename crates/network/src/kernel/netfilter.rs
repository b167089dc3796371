//! Netlink message encoding for netfilter operations that are too frequent or too specialised for an external program.
//! `nft` writes the rules; these modules update set elements and delete conntrack entries.

pub mod conntrack;
pub mod elements;
pub mod generation;

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, sendto, socket,
};

/// Flags and message types that all netlink protocols share.
pub(super) const NLM_F_REQUEST: u16 = 1;
pub(super) const NLM_F_ACK: u16 = 4;
pub(super) const NLM_F_DUMP: u16 = 0x300;
const NLM_F_CREATE: u16 = 0x400;
pub(super) const NLMSG_ERROR: u16 = 2;
pub(super) const NLMSG_DONE: u16 = 3;

const NLMSG_HDRLEN: usize = 16;
/// Length of the netfilter header that follows the netlink header. It holds the address family and, for batches, the
/// subsystem.
pub(super) const FAMILY_HEADER_LEN: usize = 4;
pub(super) const NLA_F_NESTED: u16 = 0x8000;

/// Opens a netfilter socket in the namespace of the calling thread.
fn open() -> io::Result<OwnedFd> {
    let protocol = SockProtocol::NetlinkNetFilter;
    Ok(socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol)?)
}

/// Sends messages to the kernel, which processes them before this call returns.
pub(super) fn send(socket: &OwnedFd, messages: &[u8]) -> io::Result<()> {
    let kernel = NetlinkAddr::new(0, 0);
    sendto(socket.as_raw_fd(), messages, &kernel, MsgFlags::empty())?;
    Ok(())
}

pub(super) fn encode_message(
    kind: u16,
    flags: u16,
    family_header: [u8; FAMILY_HEADER_LEN],
    attributes: &[u8],
) -> Vec<u8> {
    let length =
        u32::try_from(NLMSG_HDRLEN + FAMILY_HEADER_LEN + attributes.len()).unwrap_or(u32::MAX);
    let mut message = Vec::with_capacity(NLMSG_HDRLEN + FAMILY_HEADER_LEN + attributes.len());
    message.extend(length.to_ne_bytes());
    message.extend(kind.to_ne_bytes());
    message.extend(flags.to_ne_bytes());
    message.extend([0; 8]);
    message.extend(family_header);
    message.extend(attributes);
    message
}

/// Splits off the first message. Returns its type, its payload and the remaining bytes.
pub(super) fn next_message(bytes: &[u8]) -> Option<(u16, &[u8], &[u8])> {
    let length = u32::from_ne_bytes(bytes.get(..4)?.try_into().ok()?) as usize;
    let kind = u16::from_ne_bytes(bytes.get(4..6)?.try_into().ok()?);
    let next = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
    Some((kind, bytes.get(NLMSG_HDRLEN..length)?, next))
}

/// Encodes a netlink attribute. Its length must fit in 16 bits.
pub(super) fn encode_attr(kind: u16, payload: &[u8]) -> Vec<u8> {
    let length = u16::try_from(payload.len() + 4).unwrap_or(u16::MAX);
    let mut bytes = Vec::with_capacity(payload.len().next_multiple_of(4) + 4);
    bytes.extend(length.to_ne_bytes());
    bytes.extend(kind.to_ne_bytes());
    bytes.extend(payload);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// Finds the attribute of the given type. Returns the whole attribute, including its header, and its payload.
pub(super) fn find_attr(mut bytes: &[u8], target_kind: u16) -> Option<(&[u8], &[u8])> {
    loop {
        let length = usize::from(u16::from_ne_bytes(bytes.get(..2)?.try_into().ok()?));
        // The upper two bits are encoding flags.
        let kind = u16::from_ne_bytes(bytes.get(2..4)?.try_into().ok()?) & 0x3fff;
        if kind == target_kind {
            return Some((bytes.get(..length.next_multiple_of(4))?, bytes.get(4..length)?));
        }
        bytes = bytes.get(length.max(4).next_multiple_of(4)..)?;
    }
}
