//! The replication protocol. A *round* is a read-only snapshot of a part (volume instance), which is sent to another
//! node as an increment to a snapshot that both nodes have. A *copy* is the data of a part on one node.
//!
//! This module has the definitions that both sides share: snapshot ids, the [`messages`], and the two traits for disk
//! and network access. [`super::primary`] sends, and [`super::secondary`] receives.

pub mod btrfs;
mod legacy;
pub mod messages;
pub mod simulated;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use cluster_identity::TlsIdentity;
use cluster_network::mesh::{IdentityTls, connect_for_volume_data};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, BufReader};
use tokio::time::Instant;

use crate::storage::subvolumes::{CopySubvolumes, SubvolumeKind};

pub type DynReader<'a> = dyn AsyncRead + Send + Unpin + 'a;
pub type DynWriter<'a> = dyn AsyncWrite + Send + Unpin + 'a;

/// The `btrfs` tool reported an error, on this node or on the peer.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct BtrfsError(pub String);

pub fn is_btrfs_error(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|inner| inner.is::<BtrfsError>())
}

/// Converts snapshots to byte streams and back. A copy is identified by its mount point.
#[async_trait]
pub trait SnapshotTransport: Send + Sync {
    /// Lists the snapshots of a copy, as of the last sync of its file system.
    async fn list(&self, copy_dir: &Path) -> io::Result<SnapshotListing>;
    /// Writes the changes from `parent` to `snapshot`, or the full snapshot if there is no parent. Cancel-safe.
    async fn send(
        &self,
        snapshot: &Path,
        parent: Option<&Path>,
        to: &mut DynWriter<'_>,
    ) -> io::Result<()>;
    /// Creates the snapshot under its original name in `dir`, a direct child of the copy's directory. The snapshot is
    /// not durable yet. The stream is untrusted, and cannot change anything outside `dir`. Cancel-safe.
    async fn receive(&self, dir: &Path, from: &mut DynReader<'_>) -> io::Result<()>;
    /// Returns whether the file system has become read-only after I/O errors.
    async fn has_disk_failed(&self, copy_dir: &Path) -> bool;
}

/// The snapshots of a copy, keyed by number. Each value is an identity that is the same on all nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotListing {
    pub rounds: BTreeMap<u64, String>,
    /// The pre-update snapshots, which are taken before a new revision of a service starts.
    pub snapshots: BTreeMap<u64, String>,
    /// The rounds since which the live subvolume `data` has not changed.
    #[serde(skip)]
    pub unchanged_since: Vec<u64>,
    /// A subvolume that a task created inside `data`. Snapshots would omit it.
    #[serde(skip)]
    pub nested: Option<String>,
}

/// Identifies one snapshot of a [`SnapshotListing`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SnapshotId {
    Round(u64),
    /// A pre-update snapshot.
    Snapshot(u64),
}

impl SnapshotId {
    pub fn path(self, subvolumes: &CopySubvolumes) -> PathBuf {
        match self {
            SnapshotId::Round(number) => subvolumes.path(SubvolumeKind::Round, number),
            SnapshotId::Snapshot(number) => subvolumes.path(SubvolumeKind::PreUpdate, number),
        }
    }
}

/// Returns the number of the round after `newest`. The upper 32 bits are a counter. The lower 32 bits are random, so
/// that two nodes that create rounds independently do not give different data the same number.
pub fn next_round(newest: u64) -> io::Result<u64> {
    let counter = u32::try_from((newest >> 32) + 1);
    let counter = counter.map_err(|_| io::Error::other(format!("no round follows {newest}")))?;
    Ok(u64::from(counter) << 32 | u64::from(rand::random::<u32>()))
}

/// The worker of another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerWorker {
    pub node_id: String,
    pub address: String,
    pub mesh_port: u32,
}

pub trait PeerConnection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> PeerConnection for T {}

/// Opens connections to other workers, which handle them in [`super::ReplicationService::serve`].
#[async_trait]
pub trait PeerDialer: Send + Sync {
    async fn connect(&self, peer: &PeerWorker) -> io::Result<Box<dyn PeerConnection>>;
}

/// Connects to other workers over the mesh.
pub struct MeshDialer(IdentityTls);

impl MeshDialer {
    pub fn new(identity: &TlsIdentity) -> Self {
        Self(IdentityTls::new(identity))
    }
}

#[async_trait]
impl PeerDialer for MeshDialer {
    async fn connect(&self, peer: &PeerWorker) -> io::Result<Box<dyn PeerConnection>> {
        let address: Option<IpAddr> = peer.address.parse().ok();
        let address = address.zip(u16::try_from(peer.mesh_port).ok()).map(SocketAddr::from);
        let address = address.ok_or_else(|| io::Error::other("the other node has no address"))?;
        Ok(Box::new(connect_for_volume_data(&self.0, &peer.node_id, address).await?))
    }
}

/// A point in the past, which may be before this host booted.
#[derive(Clone, Copy, Debug)]
pub struct PastInstant {
    recorded_at: Instant,
    initial_age: Duration,
}

impl PastInstant {
    pub fn now() -> Self {
        Self::ago(0)
    }

    pub fn ago(age_ms: u64) -> Self {
        Self { recorded_at: Instant::now(), initial_age: Duration::from_millis(age_ms) }
    }

    pub fn age_ms_at(self, at: Instant) -> u64 {
        let age = self.initial_age.saturating_add(at.saturating_duration_since(self.recorded_at));
        u64::try_from(age.as_millis()).unwrap_or(u64::MAX)
    }

    pub fn age_ms(self) -> u64 {
        self.age_ms_at(Instant::now())
    }
}

const MAX_REQUEST_LINE_BYTES: u64 = 64 << 10;

/// A connection from another worker, whose request line has been read.
pub struct IncomingConnection<C> {
    pub sender_node_id: Option<String>,
    pub request_line: String,
    pub stream: BufReader<C>,
}

impl<C: PeerConnection> IncomingConnection<C> {
    pub async fn read(stream: C) -> io::Result<Self> {
        let (mut stream, mut line) = (BufReader::new(stream), String::new());
        (&mut stream).take(MAX_REQUEST_LINE_BYTES).read_line(&mut line).await?;
        // The traffic process (the mesh proxy on this node) writes the peer's node id on a line before the JSON
        // request. Earlier releases omit that line.
        let mut sender_node_id = None;
        if !line.starts_with('{') {
            sender_node_id = Some(line.trim_end().to_owned());
            line.clear();
            (&mut stream).take(MAX_REQUEST_LINE_BYTES).read_line(&mut line).await?;
        }
        Ok(Self { sender_node_id, request_line: line, stream })
    }
}
