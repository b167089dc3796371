//! The protocol by which workers fetch images from each other, and its serving side.
//!
//! A connection carries one request, as a line of JSON. The response is also a line of JSON, which content may follow.
//! Documents (indexes, manifests and configurations) are addressed by digest, and layers by diff ID. The receiver
//! verifies everything, so it need not trust the sender. The caller provides the connections and authenticates them.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::digest::Digest;
use crate::reference::ImageReference;
use crate::store::StoreInner;

/// The beginning of every request line. Other protocols between workers use the same port.
pub const REQUEST_PREFIX: &str = "{\"image\":";
/// Maximum number of layers that a worker sends at the same time. Further requests wait.
pub(crate) const MAX_CONCURRENT_UPLOADS: usize = 4;
/// A transfer fails if the other side does not make progress for this long.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which a waiting receiver is informed that the sender is alive.
const QUEUED_INTERVAL: Duration = Duration::from_secs(2);
pub(crate) const CHUNK_BYTES: usize = 256 << 10;

pub trait PeerConnection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> PeerConnection for T {}

/// Finds the workers that may have an image.
#[async_trait]
pub trait PeerFinder: Send + Sync + std::fmt::Debug {
    /// Returns a few workers, the most likely ones first.
    async fn find_peers(&self, image: &ImageReference) -> Vec<Arc<dyn ImagePeer>>;
}

/// Another worker.
#[async_trait]
pub trait ImagePeer: Send + Sync {
    /// Returns the node's name, for messages.
    fn name(&self) -> &str;

    /// Opens a connection, which the other worker passes to [`crate::ImageStore::serve_peer`].
    async fn connect(&self) -> io::Result<Box<dyn PeerConnection>>;
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RequestLine {
    pub(crate) image: PeerRequest,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum PeerRequest {
    /// Asks which of these documents and layers the worker can send.
    Offer(Vec<Digest>),
    Document(Digest),
    Layer(Digest),
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum PeerResponse {
    Offer(Vec<Digest>),
    /// The worker is busy with other layers. Another response follows.
    Queued,
    /// This number of bytes follows.
    Content(u64),
    NotFound,
}

pub(crate) async fn write_line(
    connection: &mut (impl AsyncWrite + Unpin + ?Sized),
    message: &impl Serialize,
) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    with_idle_timeout(connection.write_all(&line)).await?;
    with_idle_timeout(connection.flush()).await
}

pub(crate) async fn with_idle_timeout<T>(
    step: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    tokio::time::timeout(IDLE_TIMEOUT, step).await?
}

pub(crate) async fn serve(
    store: &StoreInner,
    request_line: &str,
    connection: &mut dyn PeerConnection,
) -> io::Result<()> {
    let layout = &store.layout;
    let mut _permit = None;
    let path = match serde_json::from_str::<RequestLine>(request_line)?.image {
        PeerRequest::Offer(mut digests) => {
            digests.retain(|digest| {
                layout.has_packed_layer(digest) || layout.blob_path(digest).exists()
            });
            return write_line(connection, &PeerResponse::Offer(digests)).await;
        }
        PeerRequest::Document(digest) => layout.blob_path(&digest),
        PeerRequest::Layer(diff_id) => {
            // One future keeps the request's place in the queue.
            let mut acquire = std::pin::pin!(store.upload_permits.acquire());
            while _permit.is_none() {
                match tokio::time::timeout(QUEUED_INTERVAL, &mut acquire).await {
                    Ok(permit) => _permit = Some(permit),
                    Err(_) => write_line(connection, &PeerResponse::Queued).await?,
                }
            }
            layout.packed_path(&diff_id)
        }
    };
    // An open file stays readable even if garbage collection removes it.
    let Ok(mut file) = tokio::fs::File::open(path).await else {
        return write_line(connection, &PeerResponse::NotFound).await;
    };
    write_line(connection, &PeerResponse::Content(file.metadata().await?.len())).await?;
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        match file.read(&mut chunk).await? {
            0 => return with_idle_timeout(connection.shutdown()).await,
            count => with_idle_timeout(connection.write_all(&chunk[..count])).await?,
        }
    }
}
