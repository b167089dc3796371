//! Relays bytes in both directions until both sides have closed.

mod direction;
mod framed;
mod liveness;
mod pipe;

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::core::{MeshCore, OpenConnection};
use super::dial::TcpUpstream;
use super::preamble::READY_FOR_REQUEST;
use super::socket::{clear_user_timeout, reset_on_close};
use super::tls::BoxStream;
use direction::RelayDirection;
use framed::FramedStream;
use liveness::LivenessMonitor;
pub(super) use liveness::{has_peer_closed, has_timed_out, wait_until_dead};
use pipe::SplicePipe;

/// Relays between a client of a published port and a backend.
pub(super) async fn client_to_backend(
    core: &Arc<MeshCore>,
    mut client: TcpStream,
    upstream: TcpUpstream,
    connection: &OpenConnection,
) {
    let abort = &connection.abort;
    let result = match upstream {
        TcpUpstream::Container(container) => {
            let mut container = ContainerStream::new(container, connection);
            let result = copy_bidirectional(core, &mut client, &mut container, abort).await;
            if result.is_err() {
                reset_on_close(&container.stream);
            }
            result
        }
        // On error the stream is dropped without a TLS close_notify, which signals the abort to the other worker.
        TcpUpstream::Worker(mut worker) => {
            copy_bidirectional(core, &mut client, &mut worker, abort).await
        }
        TcpUpstream::ReusableWorker(mut worker) => {
            let mut framed = FramedStream::new(&mut worker.stream);
            let result = copy_bidirectional(core, &mut client, &mut framed, abort).await;
            // The other worker may still be writing the client's data to a slow container.
            let ready = timeout(core.config.limits.reply_timeout, worker.stream.read_u8());
            if result.is_ok() && matches!(ready.await, Ok(Ok(READY_FOR_REQUEST))) {
                core.pools.put_back(worker);
            }
            result
        }
    };
    match result {
        Ok((sent, received)) => {
            core.counters.bytes_in.add(sent);
            core.counters.bytes_out.add(received);
        }
        Err(error) => {
            tracing::trace!(%error, "client connection failed");
            reset_on_close(&client);
        }
    }
}

/// Relays between another worker and a local container. Returns whether both sides have closed without an error.
pub(super) async fn peer_to_container(
    core: &Arc<MeshCore>,
    worker: &mut BoxStream,
    is_framed: bool,
    container: TcpStream,
    connection: &OpenConnection,
) -> bool {
    let (mut container, abort) = (ContainerStream::new(container, connection), &connection.abort);
    let result = if is_framed {
        copy_bidirectional(core, &mut FramedStream::new(worker), &mut container, abort).await
    } else {
        copy_bidirectional(core, worker, &mut container, abort).await
    };
    if let Err(error) = &result {
        tracing::trace!(%error, "connection from another worker failed");
        reset_on_close(&container.stream);
    }
    result.is_ok()
}

/// Relays volume data between another worker and this node's worker process.
pub(super) async fn peer_to_local_worker(
    core: &Arc<MeshCore>,
    mut remote: BoxStream,
    mut local: UnixStream,
) -> io::Result<()> {
    copy_bidirectional(core, &mut remote, &mut local, &core.stop).await.map(drop)
}

/// Relays between ingress (the HTTP proxy) and the worker of a remote task.
pub(super) async fn ingress_to_peer(
    core: &MeshCore,
    ingress: &mut UnixStream,
    mut worker: BoxStream,
    connection: &OpenConnection,
) -> io::Result<()> {
    copy_bidirectional(core, ingress, &mut worker, &connection.abort).await.map(drop)
}

/// A stream on either side of a relay.
trait RelayStream: AsyncRead + AsyncWrite + Unpin {
    /// Returns the socket if the relay must check that the remote end is alive while data is in flight.
    fn monitored_socket(&self) -> Option<&TcpStream> {
        None
    }

    /// Whether the stream implements `poll_fill` and `poll_drain`, which splice data through a pipe.
    const SUPPORTS_SPLICE: bool = false;

    fn poll_fill(&mut self, _: &mut Context<'_>, _: &mut SplicePipe) -> Poll<io::Result<usize>> {
        Poll::Ready(Err(io::ErrorKind::Unsupported.into()))
    }

    fn poll_drain(&mut self, _: &mut Context<'_>, _: &mut SplicePipe) -> Poll<io::Result<()>> {
        Poll::Ready(Err(io::ErrorKind::Unsupported.into()))
    }
}

impl RelayStream for UnixStream {}

impl RelayStream for TcpStream {
    const SUPPORTS_SPLICE: bool = true;

    fn poll_fill(
        &mut self,
        context: &mut Context<'_>,
        pipe: &mut SplicePipe,
    ) -> Poll<io::Result<usize>> {
        pipe.poll_fill(context, self)
    }

    fn poll_drain(
        &mut self,
        context: &mut Context<'_>,
        pipe: &mut SplicePipe,
    ) -> Poll<io::Result<()>> {
        pipe.poll_drain(context, self)
    }
}

impl RelayStream for ContainerStream<'_> {
    const SUPPORTS_SPLICE: bool = true;

    fn poll_fill(
        &mut self,
        context: &mut Context<'_>,
        pipe: &mut SplicePipe,
    ) -> Poll<io::Result<usize>> {
        let result = ready!(pipe.poll_fill(context, &self.stream));
        self.record_read(!matches!(result, Ok(1..)));
        Poll::Ready(result)
    }

    fn poll_drain(
        &mut self,
        context: &mut Context<'_>,
        pipe: &mut SplicePipe,
    ) -> Poll<io::Result<()>> {
        self.awaits_reply = true;
        pipe.poll_drain(context, &self.stream)
    }
}

impl RelayStream for BoxStream {
    fn monitored_socket(&self) -> Option<&TcpStream> {
        self.accepted_socket()
    }
}

impl RelayStream for FramedStream<'_, BoxStream> {
    fn monitored_socket(&self) -> Option<&TcpStream> {
        self.inner.accepted_socket()
    }
}

/// A connection to a container, which detects when the container closes it while the client awaits a reply.
struct ContainerStream<'a> {
    stream: TcpStream,
    connection: &'a OpenConnection,
    /// Whether the most recent data went from the client to the container, and the client has not closed its sending
    /// side.
    awaits_reply: bool,
}

impl<'a> ContainerStream<'a> {
    fn new(stream: TcpStream, connection: &'a OpenConnection) -> Self {
        Self { stream, connection, awaits_reply: false }
    }

    fn record_read(&mut self, is_eof: bool) {
        if is_eof && self.awaits_reply {
            self.connection.count_unanswered();
        }
        self.awaits_reply = false;
    }
}

impl AsyncRead for ContainerStream<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let result = ready!(Pin::new(&mut self.stream).poll_read(context, buffer));
        let is_eof = result.is_err() || buffer.filled().len() == before;
        self.record_read(is_eof);
        Poll::Ready(result)
    }
}

impl AsyncWrite for ContainerStream<'_> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(context, bytes))?;
        self.awaits_reply = true;
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // A client that has closed its sending side may not expect a reply.
        self.awaits_reply = false;
        self.connection.end_requests();
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

/// Copies data in both directions and propagates each half-close separately. An error ends both directions. Returns the
/// number of bytes copied from `a` to `b` and from `b` to `a`.
async fn copy_bidirectional(
    core: &MeshCore,
    a: &mut impl RelayStream,
    b: &mut impl RelayStream,
    abort: &CancellationToken,
) -> io::Result<(u64, u64)> {
    let limits = &core.config.limits;
    let (mut a_to_b, mut b_to_a) = (RelayDirection::new(), RelayDirection::new());
    a.monitored_socket().map_or(Ok(()), clear_user_timeout)?;
    let mut liveness = LivenessMonitor::new(limits.peer_timeout);
    let transfer = poll_fn(|context| {
        let directions = [a_to_b.poll(context, a, b)?, b_to_a.poll(context, b, a)?];
        if directions.iter().all(Poll::is_ready) {
            return Poll::Ready(Ok((a_to_b.transferred, b_to_a.transferred)));
        }
        match a.monitored_socket() {
            Some(socket) => liveness.poll(context, socket, b_to_a.transferred).map(Err),
            None => Poll::Pending,
        }
    });
    tokio::select! {
        result = transfer => result,
        () = abort.cancelled() => {
            core.counters.aborted.add(1);
            Err(io::ErrorKind::ConnectionAborted.into())
        }
    }
}
