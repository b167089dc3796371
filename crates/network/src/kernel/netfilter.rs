//! Netlink message encoding for netfilter operations that are too frequent or too specialised for an external program.
//! `nft` writes the rules; these modules update set elements and delete conntrack entries.

pub mod conntrack;
pub mod counter;
pub mod elements;
pub mod generation;

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Mutex;

use cluster_daemon::lock;
use nix::sys::socket::sockopt::ReceiveTimeout;
use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, recv, sendto,
    setsockopt, socket,
};
use nix::sys::time::{TimeVal, TimeValLike};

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

/// Receive timeout. The kernel normally responds immediately.
const RECV_TIMEOUT_SECS: i64 = 5;

/// A netfilter socket that stays open between requests. Closing any netfilter socket shortly after a deletion from the
/// ruleset waits for an RCU grace period, which takes over 10 ms, and blocks all transactions meanwhile.
#[derive(Debug, Default)]
pub struct CachedSocket(Mutex<Option<OwnedFd>>);

impl CachedSocket {
    /// Runs `work` with the socket. The calling thread must always be in the same namespace, because the socket is
    /// opened on demand. It is closed after an error, which may have left responses unread.
    fn with<T>(&self, work: impl FnOnce(&OwnedFd) -> io::Result<T>) -> io::Result<T> {
        let mut cached = lock(&self.0);
        let socket = cached.take().map_or_else(open, Ok)?;
        let result = work(&socket)?;
        *cached = Some(socket);
        Ok(result)
    }
}

/// Opens a netfilter socket in the namespace of the calling thread.
fn open() -> io::Result<OwnedFd> {
    open_netlink(SockProtocol::NetlinkNetFilter)
}

pub(super) fn open_netlink(protocol: SockProtocol) -> io::Result<OwnedFd> {
    let opened = socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol)?;
    setsockopt(&opened, ReceiveTimeout, &TimeVal::seconds(RECV_TIMEOUT_SECS))?;
    Ok(opened)
}

/// Requests a dump, and calls `visit` with the payload of each entry.
pub(super) fn dump(
    socket: &OwnedFd,
    kind: u16,
    family_header: [u8; FAMILY_HEADER_LEN],
    request: &[u8],
    mut visit: impl FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<()> {
    send(socket, &encode_message(kind, NLM_F_REQUEST | NLM_F_DUMP, family_header, request))?;
    let mut buffer = vec![0; 64 << 10];
    loop {
        let length = recv(socket.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
        let mut rest = &buffer[..length];
        while let Some((kind, payload, next)) = next_message(rest) {
            if kind == NLMSG_DONE || kind == NLMSG_ERROR {
                return parse_error_code(payload);
            }
            visit(payload)?;
            rest = next;
        }
    }
}

/// Converts the payload of `NLMSG_ERROR` or `NLMSG_DONE`, which begins with zero or a negative `errno`.
fn parse_error_code(payload: &[u8]) -> io::Result<()> {
    let code = payload.first_chunk().map_or(-libc::EINVAL, |code| i32::from_ne_bytes(*code));
    if code >= 0 { Ok(()) } else { Err(io::Error::from_raw_os_error(-code)) }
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
