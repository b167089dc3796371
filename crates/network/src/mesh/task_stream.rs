//! The client that ingress (the HTTP proxy) uses to connect to a task. The server is part of the mesh, which runs in
//! the node's *traffic process*, a separate process that the worker starts. The `ingress` module has that server and
//! describes the protocol.

use std::io::{self, IoSlice, IoSliceMut, Read as _};
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::net;
use std::path::Path;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, Interest, ReadBuf};
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep, timeout};

use super::preamble::{PREAMBLE_LEN, Preamble, ReplyStatus};

/// Maximum time to wait for a mesh that is being replaced or restarted after a crash.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Timeout for the mesh's reply. The mesh exceeds it only if it hangs, or has a long queue of handshakes.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection from ingress to a task. The mesh counts it as an open connection of the task until the stream is
/// dropped.
#[derive(Debug)]
pub struct TaskStream {
    /// The data socket. Unless the mesh relays the connection, it is really a TCP socket, but reading, writing and
    /// shutting down are the same for all stream sockets.
    data: UnixStream,
    /// The connection to the mesh. It carries no data after the reply, so it is not registered with tokio.
    control: net::UnixStream,
}

impl TaskStream {
    /// Connects to a task and returns once the task has accepted. Port 0 means the task's default port.
    pub async fn connect(socket_path: &Path, task_id: &str, port: u16) -> io::Result<Self> {
        let task_id = task_id.to_owned();
        let preamble = Preamble {
            task_id,
            target_port: port,
            snapshot_version: 0,
            client_info: None,
            is_from_ingress: true,
            offers_bypass: false,
            is_framed: false,
        };
        let request = preamble.encode().ok_or(io::ErrorKind::InvalidInput)?;
        let deadline = Instant::now() + RECONNECT_TIMEOUT;
        let (control, status, data) = loop {
            match timeout(REPLY_TIMEOUT, request_connection(socket_path, &request)).await? {
                Ok(reply) => break reply,
                Err(error) if Instant::now() >= deadline => {
                    let message = format!("the traffic process does not answer: {error}");
                    return Err(io::Error::new(io::ErrorKind::NotConnected, message));
                }
                Err(_) => sleep(RETRY_DELAY).await,
            }
        };
        match (ReplyStatus::decode(status), data) {
            (Some(ReplyStatus::Connected), Some(data)) => {
                Ok(Self { data: UnixStream::from_std(data.into())?, control: control.into_std()? })
            }
            (Some(ReplyStatus::Refused), _) => Err(io::ErrorKind::ConnectionRefused.into()),
            _ => Err(io::ErrorKind::HostUnreachable.into()),
        }
    }

    /// Returns whether the mesh has closed the control connection, which signals an abort.
    fn is_aborted(&self) -> bool {
        !(&self.control)
            .read(&mut [0])
            .is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    }
}

async fn request_connection(
    socket_path: &Path,
    request: &[u8; PREAMBLE_LEN],
) -> io::Result<(UnixStream, u8, Option<OwnedFd>)> {
    let mut control = UnixStream::connect(socket_path).await?;
    control.write_all(request).await?;
    let (status, data) = control.async_io(Interest::READABLE, || receive_reply(&control)).await?;
    Ok((control, status, data))
}

fn receive_reply(control: &UnixStream) -> io::Result<(u8, Option<OwnedFd>)> {
    let (mut status, mut cmsg_buffer) = ([0], nix::cmsg_space!(RawFd));
    let mut buffers = [IoSliceMut::new(&mut status)];
    let flags = MsgFlags::MSG_CMSG_CLOEXEC;
    let message = recvmsg::<()>(control.as_raw_fd(), &mut buffers, Some(&mut cmsg_buffer), flags)?;
    if message.bytes == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let socket = message.cmsgs()?.find_map(|cmsg| match cmsg {
        ControlMessageOwned::ScmRights(sockets) => sockets.first().copied(),
        _ => None,
    });
    #[expect(unsafe_code, reason = "received descriptors are plain numbers")]
    // SAFETY: the kernel has just created the descriptor for this process, and the message is read only once.
    let socket = socket.map(|received| unsafe { OwnedFd::from_raw_fd(received) });
    Ok((status[0], socket))
}

impl AsyncRead for TaskStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let capacity = buffer.remaining();
        ready!(Pin::new(&mut self.data).poll_read(context, buffer))?;
        // Report an abort as an error, so that a truncated response without a length does not appear complete.
        if capacity > 0 && buffer.remaining() == capacity && self.is_aborted() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for TaskStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.data).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.data).poll_write_vectored(context, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.data).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.data).poll_shutdown(context)
    }
}
