//! The connection between a worker and a companion, a helper process that outlives the worker. Each message is
//! length-prefixed JSON. A reply carries the id of its request, and replies may arrive in any order.
//!
//! Either side may run a newer release than the other. An unsupported message fails only that request, and the
//! connection stays open.

use std::collections::HashMap;
use std::io;
use std::marker::PhantomData;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_daemon::lock;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::messages::{CompanionKind, ControlReplyOf, ControlRequest, ExecutableId};

/// Maximum message size, far more than all endpoints and DNS names of the largest clusters need.
const MAX_MESSAGE_BYTES: usize = 256 << 20;
const SEND_QUEUE_CAPACITY: usize = 64;
/// Maximum size of a message from an untrusted process.
const MAX_UNTRUSTED_MESSAGE_BYTES: usize = 1 << 20;
const UNTRUSTED_REPLY_TIMEOUT_SECS: u32 = 10;
/// The timeout for a process that is starved all the time. It is bounded, because a process could starve itself.
const STARVED_REPLY_TIMEOUT_SECS: u32 = 120;
/// A process is starved in a second in which its threads have waited this long for a processor.
const STARVED_WAIT: Duration = Duration::from_millis(500);

#[derive(Serialize, Deserialize)]
struct MessageEnvelope<T> {
    #[serde(rename = "number")]
    request_id: u64,
    content: T,
}

/// A received message that has not been decoded yet.
pub(super) struct Frame(Vec<u8>);

impl Frame {
    pub async fn read(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        Self::read_up_to(reader, MAX_MESSAGE_BYTES).await
    }

    async fn read_up_to(
        reader: &mut (impl AsyncRead + Unpin),
        max_bytes: usize,
    ) -> io::Result<Self> {
        let length = reader.read_u32().await? as usize;
        if length > max_bytes {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut message = vec![0; length];
        reader.read_exact(&mut message).await?;
        Ok(Self(message))
    }

    /// Returns the message's request id and content, or `None` if the content is not a `T`. A mismatch is detected
    /// early, at the name of the enum variant.
    pub fn decode<T: DeserializeOwned>(&self) -> Option<(u64, T)> {
        let MessageEnvelope { request_id: number, content } =
            serde_json::from_slice(&self.0).ok()?;
        Some((number, content))
    }

    /// Returns the message's request id, or `None` if the frame is not a valid message of any release.
    pub fn request_id(&self) -> Option<u64> {
        self.decode().map(|(request_id, IgnoredAny)| request_id)
    }
}

/// Encodes a message with its length prefix.
pub(super) fn encode<T: Serialize>(request_id: u64, content: &T) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; 4];
    serde_json::to_writer(&mut bytes, &MessageEnvelope { request_id, content })?;
    let length = u32::try_from(bytes.len() - 4).map_err(io::Error::other)?;
    bytes[..4].copy_from_slice(&length.to_be_bytes());
    Ok(bytes)
}

#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    #[error("the process ended before it replied")]
    Disconnected,
    #[error("the process refused the request: it is still starting, or of another release")]
    Refused,
}

type PendingReplies = Mutex<HashMap<u64, oneshot::Sender<Frame>>>;

/// The worker's end of the connection to a companion.
pub(super) struct CompanionLink<K> {
    outgoing: mpsc::Sender<Vec<u8>>,
    pending: Arc<PendingReplies>,
    next_request_id: AtomicU64,
    closed: CancellationToken,
    /// The companion's PID, or `None` if it is in another PID namespace.
    pid: Option<Pid>,
    kind: PhantomData<fn() -> K>,
}

impl<K: CompanionKind> CompanionLink<K> {
    pub async fn connect(socket: &Path) -> io::Result<Arc<Self>> {
        let stream = UnixStream::connect(socket).await?;
        let pid = stream.peer_cred()?.pid().filter(|pid| *pid > 0).map(Pid::from_raw);
        let max_bytes = if K::IS_TRUSTED { MAX_MESSAGE_BYTES } else { MAX_UNTRUSTED_MESSAGE_BYTES };
        let (mut reader, mut writer) = stream.into_split();
        let (outgoing, mut messages) = mpsc::channel::<Vec<u8>>(SEND_QUEUE_CAPACITY);
        let (pending, closed) = (Arc::<PendingReplies>::default(), CancellationToken::new());
        let (callers, cancel) = (pending.clone(), closed.clone());
        tokio::spawn(async move {
            let read = async {
                while let Ok(frame) = Frame::read_up_to(&mut reader, max_bytes).await
                    && let Some(request_id) = frame.request_id()
                {
                    if let Some(reply_sender) = lock(&callers).remove(&request_id) {
                        // The caller may have been cancelled.
                        let _ = reply_sender.send(frame);
                    }
                }
            };
            let write = async {
                while let Some(message) = messages.recv().await {
                    if writer.write_all(&message).await.is_err() {
                        return;
                    }
                }
            };
            tokio::select! {
                () = read => {}
                () = write => {}
                () = cancel.cancelled() => {}
            }
            cancel.cancel();
            // Dropping the senders wakes the callers that are still waiting.
            lock(&callers).clear();
        });
        Ok(Arc::new(CompanionLink {
            outgoing,
            pending,
            next_request_id: AtomicU64::new(1),
            closed,
            pid,
            kind: PhantomData,
        }))
    }

    pub async fn request(&self, request: &K::Request) -> Result<K::Reply, LinkError> {
        let frame = self.call(request).await.ok_or(LinkError::Disconnected)?;
        frame.decode().map(|(_, reply)| reply).ok_or(LinkError::Refused)
    }

    /// Sends a control request. Returns `None` if the process has exited, or if this release cannot decode the reply.
    pub async fn control(
        &self,
        request: ControlRequest<&K::Settings>,
    ) -> Option<ControlReplyOf<K>> {
        self.call(&request).await?.decode().map(|(_, reply)| reply)
    }

    /// Sends the requests that bring the process to the `desired` state. Errors are ignored: if the process dies
    /// meanwhile, the link closes, and the caller detects that instead.
    pub async fn replay(&self, desired: K::DesiredState) {
        for request in K::replay(desired) {
            self.call(&request).await;
        }
    }

    async fn call(&self, request: &impl Serialize) -> Option<Frame> {
        let request_id = self.next_request_id.fetch_add(1, Ordering::Relaxed);
        let message = encode(request_id, request).ok()?;
        let (reply_sender, reply) = oneshot::channel();
        lock(&self.pending).insert(request_id, reply_sender);
        let reply = async {
            self.outgoing.send(message).await.ok()?;
            reply.await.ok()
        };
        tokio::select! {
            // Check for the reply first: it may have arrived just before the link closed.
            biased;
            reply = reply => reply,
            () = self.closed.cancelled() => None,
            () = self.kill_after_timeout() => None,
        }
    }

    /// Kills an untrusted process after the reply timeout. Never resolves for a trusted process.
    pub async fn kill_after_timeout(&self) {
        if K::IS_TRUSTED {
            return std::future::pending().await;
        }
        reply_timeout(|| self.pid.and_then(time_waited_for_cpu)).await;
        tracing::warn!("the process that serves {} does not reply; killing it", K::DESCRIPTION);
        self.kill();
    }

    /// Kills the process and closes the link. No signal is sent if the link is already closed, because the PID may have
    /// been reused.
    pub fn kill(&self) {
        if let Some(pid) = self.pid.filter(|_| !self.is_closed()) {
            // The process may have just exited.
            let _ = kill(pid, Signal::SIGKILL);
        }
        self.closed.cancel();
    }

    /// Returns the ID of the process's executable: `reported` for a trusted process, otherwise the ID from `/proc`.
    pub fn executable_id(&self, reported: ExecutableId) -> Option<ExecutableId> {
        if K::IS_TRUSTED { Some(reported) } else { ExecutableId::from_pid(self.pid?).ok() }
    }

    /// Asks the process to stop, and waits until it has closed the link.
    pub async fn stop(&self) {
        self.control(ControlRequest::Stop).await;
        tokio::select! {
            () = self.closed() => {}
            () = self.kill_after_timeout() => {}
        }
    }

    pub async fn closed(&self) {
        self.closed.cancelled().await;
    }

    pub fn is_closed(&self) -> bool {
        self.closed.is_cancelled()
    }
}

/// Ends when a process has had enough time to reply.
///
/// It sleeps in steps of one second, so that a pause of the whole host does not count against the process. Nor does a second
/// count in which the process was starved, because a new process would fare no better and all connections would drop.
async fn reply_timeout(time_waited_for_cpu: impl Fn() -> Option<Duration>) {
    let (mut counted_secs, mut waited) = (0, None);
    for _ in 0..STARVED_REPLY_TIMEOUT_SECS {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let before = std::mem::replace(&mut waited, time_waited_for_cpu());
        let is_starved = before
            .zip(waited)
            .is_some_and(|(before, now)| now.saturating_sub(before) >= STARVED_WAIT);
        counted_secs += u32::from(!is_starved);
        if counted_secs >= UNTRUSTED_REPLY_TIMEOUT_SECS {
            return;
        }
    }
}

/// Returns how long the threads of a process have been runnable without running: the second field of `schedstat`, in
/// nanoseconds (Linux's `Documentation/scheduler/sched-stats.rst`).
fn time_waited_for_cpu(pid: Pid) -> Option<Duration> {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten();
    let waits = threads.filter_map(|thread| {
        let fields = std::fs::read_to_string(thread.path().join("schedstat")).ok()?;
        fields.split_whitespace().nth(1)?.parse().ok().map(Duration::from_nanos)
    });
    Some(waits.sum())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn starved_process_gets_more_time_to_reply() {
        assert!(time_waited_for_cpu(Pid::this()).is_some());
        for (starved_percent, expected_secs) in [(10, 10), (90, 120)] {
            let started = tokio::time::Instant::now();
            reply_timeout(|| Some(started.elapsed() * starved_percent / 100)).await;
            assert_eq!(started.elapsed().as_secs(), expected_secs);
        }
    }

    #[tokio::test]
    async fn frames_round_trip_and_malformed_ones_are_rejected() {
        let bytes = encode(7, &ControlRequest::<()>::SharePorts { enabled: true }).unwrap();
        assert_eq!(bytes, b"\0\0\0\x30{\"number\":7,\"content\":{\"share\":{\"shares\":true}}}");
        let received = Frame::read(&mut bytes.as_slice()).await.unwrap();
        assert!(matches!(
            received.decode(),
            Some((7, ControlRequest::<()>::SharePorts { enabled: true }))
        ));
        for malformed in [&bytes[..bytes.len() - 1], &[0xff; 9], b"\0\0\0\x02{}"] {
            let frame = Frame::read(&mut &malformed[..]).await;
            assert_eq!(frame.ok().and_then(|frame| frame.request_id()), None);
        }
        // A later release may send unknown messages.
        let newer = encode(8, &"dance").unwrap();
        let received = Frame::read(&mut newer.as_slice()).await.unwrap();
        assert!(
            received.request_id() == Some(8) && received.decode::<ControlRequest<()>>().is_none()
        );
    }
}
