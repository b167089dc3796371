//! Raw Ethernet sockets whose frames are prefixed with the kernel's offload header.
//!
//! veth pairs carry frames with incomplete checksums and segments larger than the MTU. Without the header, such frames
//! would arrive corrupted.
#![expect(
    unsafe_code,
    reason = "packet sockets have no safe wrapper for their address and options"
)]

use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

use nix::sys::socket::{MsgFlags, recv, send};

/// Size of `struct virtio_net_hdr`.
pub(crate) const VNET_HEADER_BYTES: usize = 10;
pub(crate) const MAX_FRAME_BYTES: usize = VNET_HEADER_BYTES + 14 + 4 + (64 << 10);

const PACKET_VNET_HDR: libc::c_int = 15;
const PACKET_IGNORE_OUTGOING: libc::c_int = 23;
const RECEIVE_BUFFER_BYTES: libc::c_int = 4 << 20;

pub(crate) struct PacketSocket {
    socket: OwnedFd,
}

impl PacketSocket {
    /// Opens a socket that receives all incoming frames of `interface`, in the calling thread's network namespace.
    pub fn open(interface: &str) -> io::Result<Self> {
        let name = CString::new(interface)?;
        // SAFETY: `name` is a NUL-terminated string that outlives the call.
        let index = unsafe { libc::if_nametoindex(name.as_ptr()) };
        if index == 0 {
            return Err(io::Error::last_os_error());
        }
        let all_protocols = (libc::ETH_P_ALL as u16).to_be();
        let kind = libc::SOCK_RAW | libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK;
        // SAFETY: no pointers are passed, and the descriptor is checked before it is owned. With protocol 0 the socket
        // receives nothing until it is bound, so it never sees frames of other interfaces.
        let socket = unsafe {
            let fd = libc::socket(libc::AF_PACKET, kind, 0);
            if fd < 0 {
                return Err(io::Error::last_os_error());
            }
            OwnedFd::from_raw_fd(fd)
        };
        set_option(&socket, libc::SOL_PACKET, PACKET_VNET_HDR, 1)?;
        set_option(&socket, libc::SOL_PACKET, PACKET_IGNORE_OUTGOING, 1)?;
        set_option(&socket, libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, RECEIVE_BUFFER_BYTES)?;
        // SAFETY: all-zero is a valid sockaddr_ll.
        let mut address: libc::sockaddr_ll = unsafe { std::mem::zeroed() };
        address.sll_family = libc::AF_PACKET as u16;
        address.sll_protocol = all_protocols;
        address.sll_ifindex = i32::try_from(index).map_err(io::Error::other)?;
        let length = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
        let pointer = (&raw const address).cast();
        // SAFETY: the address is of the given length and outlives the call.
        if unsafe { libc::bind(socket.as_raw_fd(), pointer, length) } != 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(Self { socket })
    }

    /// Receives one frame with its header and returns its length, or `None` if no frame is available.
    pub fn receive(&self, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        match recv(self.socket.as_raw_fd(), buffer, MsgFlags::empty()) {
            Ok(length) => Ok(Some(length)),
            Err(nix::Error::EAGAIN | nix::Error::EINTR) => Ok(None),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Sends a frame. The frame is dropped if the interface cannot accept it right now.
    pub fn send(&self, frame: &[u8]) -> io::Result<()> {
        match send(self.socket.as_raw_fd(), frame, MsgFlags::empty()) {
            Ok(_) => Ok(()),
            Err(
                nix::Error::EAGAIN
                | nix::Error::ENOBUFS
                | nix::Error::EINTR
                | nix::Error::EMSGSIZE
                | nix::Error::EINVAL,
            ) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    pub fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

fn set_option(
    socket: &OwnedFd,
    level: libc::c_int,
    option: libc::c_int,
    value: libc::c_int,
) -> io::Result<()> {
    let length = size_of::<libc::c_int>() as libc::socklen_t;
    let pointer = (&raw const value).cast();
    // SAFETY: the value is of the given length and outlives the call.
    if unsafe { libc::setsockopt(socket.as_raw_fd(), level, option, pointer, length) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}
