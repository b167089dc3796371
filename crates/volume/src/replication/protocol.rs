//! Rounds: read-only snapshots of a part, which reach another node as the difference to one that it has.
//!
//! Here is what both ends share: the names, the [`messages`], and the two traits through which they reach the disk and
//! each other. [`super::primary`] sends, [`super::secondary`] receives.

pub mod btrfs;
mod legacy;
pub mod messages;
pub mod plain;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use cluster_identity::TlsIdentity;
use cluster_network::mesh::{IdentityTls, connect_worker};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, BufReader};
use tokio::time::Instant;

use crate::storage::subvolumes::{Shelf, Subvolumes};

pub type Reader<'a> = dyn AsyncRead + Send + Unpin + 'a;
pub type Writer<'a> = dyn AsyncWrite + Send + Unpin + 'a;

/// The `btrfs` program reported an error, on this node or on the other one.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct BtrfsError(pub String);

pub fn is_btrfs_error(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|inner| inner.is::<BtrfsError>())
}

/// Turns snapshots into bytes and back. A copy is named by the folder where it is mounted.
#[async_trait]
pub trait Differences: Send + Sync {
    /// As of the last sync of the copy.
    async fn list(&self, copy: &Path) -> io::Result<Listing>;
    /// Writes what `snapshot` has and `parent` lacks. Safe to stop waiting for.
    async fn send(
        &self,
        snapshot: &Path,
        parent: Option<&Path>,
        to: &mut Writer<'_>,
    ) -> io::Result<()>;
    /// Makes the snapshot in `folder`, which is directly in the copy, under the name that it had. It is not durable
    /// yet. What is read is not trusted: it changes nothing outside of the folder. Safe to stop waiting for.
    async fn receive(&self, folder: &Path, from: &mut Reader<'_>) -> io::Result<()>;
    /// The file system has given up after I/O errors, and takes no more writes.
    async fn has_failed(&self, copy: &Path) -> bool;
    /// Gives back what the image has beyond this size. Safe to stop waiting for.
    async fn shrink(&self, _copy: &Path, _size_bytes: u64) -> io::Result<()> {
        Ok(())
    }
}

/// The snapshots of a copy by their numbers, each with an identity that stays the same from node to node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    pub rounds: BTreeMap<u64, String>,
    /// From before updates.
    pub snapshots: BTreeMap<u64, String>,
    /// Rounds that have all that `data` has.
    #[serde(skip)]
    pub unchanged_since: Vec<u64>,
    /// A subvolume that a task made within `data`. Snapshots would leave it out.
    #[serde(skip)]
    pub nested: Option<String>,
}

/// One snapshot of a [`Listing`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Name {
    Round(u64),
    Snapshot(u64),
}

impl Name {
    pub fn path(self, subvolumes: &Subvolumes) -> PathBuf {
        match self {
            Name::Round(number) => subvolumes.path(Shelf::Shipped, number),
            Name::Snapshot(number) => subvolumes.path(Shelf::Snapshots, number),
        }
    }
}

/// The number of the round after `newest`. Its upper half counts. Its lower half is random, so that only rounds that
/// were made together have the same number, whatever two nodes did without knowing of each other.
pub fn next_round(newest: u64) -> io::Result<u64> {
    let count = u32::try_from((newest >> 32) + 1);
    let count = count.map_err(|_| io::Error::other(format!("no round follows {newest}")))?;
    Ok(u64::from(count) << 32 | u64::from(rand::random::<u32>()))
}

/// The worker of another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    pub node_id: String,
    pub address: String,
    pub mesh_port: u32,
}

pub trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Connection for T {}

/// Opens connections whose other end is [`super::Copies::serve`].
#[async_trait]
pub trait Dialer: Send + Sync {
    async fn connect(&self, peer: &Peer) -> io::Result<Box<dyn Connection>>;
}

/// Over the mesh.
pub struct MeshDialer(IdentityTls);

impl MeshDialer {
    pub fn new(identity: &TlsIdentity) -> Self {
        Self(IdentityTls::new(identity))
    }
}

#[async_trait]
impl Dialer for MeshDialer {
    async fn connect(&self, peer: &Peer) -> io::Result<Box<dyn Connection>> {
        let address: Option<IpAddr> = peer.address.parse().ok();
        let address = address.zip(u16::try_from(peer.mesh_port).ok()).map(SocketAddr::from);
        let address = address.ok_or_else(|| io::Error::other("the other node has no address"))?;
        Ok(Box::new(connect_worker(&self.0, &peer.node_id, address).await?))
    }
}

/// A moment in the past, which may be before this machine started.
#[derive(Clone, Copy, Debug)]
pub struct AsOf {
    known_at: Instant,
    age_then: Duration,
}

impl AsOf {
    pub fn now() -> Self {
        Self::ago(0)
    }

    pub fn ago(age_ms: u64) -> Self {
        Self { known_at: Instant::now(), age_then: Duration::from_millis(age_ms) }
    }

    pub fn age_ms_at(self, at: Instant) -> u64 {
        let age = self.age_then.saturating_add(at.saturating_duration_since(self.known_at));
        u64::try_from(age.as_millis()).unwrap_or(u64::MAX)
    }

    pub fn age_ms(self) -> u64 {
        self.age_ms_at(Instant::now())
    }
}

const OPENING_MAX: u64 = 64 << 10;

/// A connection of another worker, after the line that says what it wants.
pub struct Opened<C> {
    pub sender: Option<String>,
    pub line: String,
    pub stream: BufReader<C>,
}

impl<C: Connection> Opened<C> {
    pub async fn read(stream: C) -> io::Result<Self> {
        let (mut stream, mut line) = (BufReader::new(stream), String::new());
        (&mut stream).take(OPENING_MAX).read_line(&mut line).await?;
        // Before it the mesh names who comes, unless that process is of an earlier release.
        let mut sender = None;
        if !line.starts_with('{') {
            sender = Some(line.trim_end().to_owned());
            line.clear();
            (&mut stream).take(OPENING_MAX).read_line(&mut line).await?;
        }
        Ok(Self { sender, line, stream })
    }
}
