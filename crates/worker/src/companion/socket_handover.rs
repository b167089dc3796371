//! Passes a companion's listening sockets to its successor.
//!
//! A TCP handshake in progress belongs to one socket and is lost when that socket closes, even if another process
//! listens on the same port. The old and the new process therefore share the same sockets. The kernel can migrate
//! handshakes (`net.ipv4.tcp_migrate_req`), but that feature has caused use-after-free bugs in the kernel.

use std::io::{self, IoSlice, IoSliceMut, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};
use tokio::io::{AsyncWriteExt as _, Interest};
use tokio::net::unix::OwnedWriteHalf;

use super::link::encode;
use super::messages::ControlRequest;

/// Maximum number of sockets in one message. The kernel's limit is 253.
pub(super) const SOCKETS_MAX: usize = 250;
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Writes a message, and attaches `sockets` to its first byte.
pub(super) async fn write_with_sockets(
    writer: &mut OwnedWriteHalf,
    message: &[u8],
    sockets: &[TcpListener],
) -> io::Result<()> {
    let mut sent = 0;
    if !sockets.is_empty() {
        let fds: Vec<RawFd> = sockets.iter().map(|socket| socket.as_raw_fd()).collect();
        let stream = writer.as_ref();
        let send = || {
            let parts = [IoSlice::new(message)];
            let rights = [ControlMessage::ScmRights(&fds)];
            let flags = MsgFlags::MSG_NOSIGNAL;
            Ok(sendmsg::<()>(stream.as_raw_fd(), &parts, &rights, flags, None)?)
        };
        sent = stream.async_io(Interest::WRITABLE, send).await?;
    }
    writer.write_all(&message[sent..]).await
}

/// Fetches the listening sockets of the process at `socket`, until it has no more or at least `limit` have arrived.
/// Returns no sockets if the process's release does not support the handover.
pub(super) fn fetch_listeners(socket: &Path, limit: usize) -> io::Result<Vec<TcpListener>> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(READ_TIMEOUT))?;
    let (mut listeners, mut after) = (Vec::new(), None::<SocketAddr>);
    while listeners.len() < limit {
        stream.write_all(&encode(1, &ControlRequest::<()>::GetListeners { after })?)?;
        let sockets = receive_sockets(&mut stream)?;
        let Some(last) = sockets.last() else { break };
        after = Some(last.local_addr()?);
        listeners.extend(sockets);
    }
    Ok(listeners)
}

/// Receives the sockets that are attached to the next message, and discards the message body.
fn receive_sockets(stream: &mut UnixStream) -> io::Result<Vec<TcpListener>> {
    let mut length_prefix = [0; 4];
    let mut cmsg_buffer = nix::cmsg_space!([RawFd; SOCKETS_MAX]);
    let (bytes_read, sockets) = {
        let mut parts = [IoSliceMut::new(&mut length_prefix)];
        let flags = MsgFlags::MSG_CMSG_CLOEXEC;
        let message = recvmsg::<()>(stream.as_raw_fd(), &mut parts, Some(&mut cmsg_buffer), flags)?;
        let rights = message.cmsgs()?.filter_map(|part| match part {
            ControlMessageOwned::ScmRights(sockets) => Some(sockets),
            _ => None,
        });
        (message.bytes, rights.flatten().map(to_owned_fd).map(TcpListener::from).collect())
    };
    if bytes_read == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    stream.read_exact(&mut length_prefix[bytes_read..])?;
    let body_length = u64::from(u32::from_be_bytes(length_prefix));
    io::copy(&mut stream.take(body_length), &mut io::sink())?;
    Ok(sockets)
}

#[expect(unsafe_code, reason = "received descriptors are raw integers")]
fn to_owned_fd(received: RawFd) -> OwnedFd {
    // SAFETY: the kernel has just created the descriptor for this process, and the message is read only once.
    unsafe { OwnedFd::from_raw_fd(received) }
}

#[cfg(test)]
mod tests {
    use super::super::link::Frame;
    use super::super::messages::ControlReply;
    use super::*;

    /// The test sends more sockets than fit into one message.
    #[tokio::test]
    async fn all_sockets_arrive_in_order_across_messages() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("old.sock");
        let predecessor = tokio::net::UnixListener::bind(&socket).unwrap();
        let mut listeners: Vec<TcpListener> =
            (0..SOCKETS_MAX + 3).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
        listeners.sort_by_key(|socket| socket.local_addr().unwrap());
        let addresses = |sockets: &[TcpListener]| -> Vec<SocketAddr> {
            sockets.iter().map(|socket| socket.local_addr().unwrap()).collect()
        };
        let expected = addresses(&listeners);
        let fetched = tokio::task::spawn_blocking(move || fetch_listeners(&socket, usize::MAX));
        let (mut reader, mut writer) = predecessor.accept().await.unwrap().0.into_split();
        loop {
            let request = Frame::read(&mut reader).await.unwrap().decode();
            let Some((_, ControlRequest::<()>::GetListeners { after })) = request else {
                panic!("expected a request for sockets")
            };
            let from =
                listeners.partition_point(|socket| Some(socket.local_addr().unwrap()) <= after);
            let page = &listeners[from..listeners.len().min(from + SOCKETS_MAX)];
            let reply = encode(1, &ControlReply::<(), ()>::Done).unwrap();
            write_with_sockets(&mut writer, &reply, page).await.unwrap();
            if page.is_empty() {
                break;
            }
        }
        assert_eq!(addresses(&fetched.await.unwrap().unwrap()), expected);
    }
}
