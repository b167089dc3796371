//! Copies data of a volume to another node, with rsync over the workers' own connection, or to another copy here.
//!
//! While tasks write, it copies in rounds, each of which brings what changed during the one before.

use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use cluster_identity::TlsIdentity;
use cluster_network::mesh::{IdentityTls, MeshTls, connect_worker};
use cluster_pb::dispatcher::v1 as pb;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixListener;
use tokio::time::Instant;

use super::mtime::{self, Round};
use super::rsync::{ARGS, FIRST, LAST, judge, keep_here};
use super::sandbox::{FROM, Given, PIPE, rsync};
use super::{Carrier, frames};
use crate::error::TransferError;
use crate::orders::named;
use crate::storage::file_systems::Form;
use crate::storage::image_files;
use crate::volumes::Volumes;

/// Tasks may stop for as long as such a round took.
const SHORT: Duration = Duration::from_secs(5);
const ROUNDS_MAX: usize = 5;
/// The other worker's result comes once all is on its disk; after a failure it comes at once.
const SYNCED: Duration = Duration::from_secs(60);
const TOLD: Duration = Duration::from_secs(5);

/// First on a connection to the receiving worker.
#[derive(Debug, Serialize, Deserialize)]
pub struct Opening {
    pub ticket: u64,
    /// What its rsync is to be started with.
    pub args: Vec<String>,
    /// Younger files are compared by content the next time; none after the last time.
    pub doubtful_since: Option<i64>,
}

/// With rsync.
pub struct Rsync(IdentityTls);

impl Rsync {
    pub fn new(identity: &TlsIdentity) -> Self {
        Self(IdentityTls::new(identity))
    }
}

#[async_trait]
impl Carrier for Rsync {
    async fn carry(&self, volumes: &Volumes, item: &pb::SendPart) -> Result<(), TransferError> {
        let claim = |copy| Arc::new(volumes.claims.claim(copy, item.ticket));
        let form = Form { size_bytes: item.size_bytes, btrfs: item.btrfs };
        // Until all is copied.
        let mut claimed = None;
        let from = match item.path.as_str() {
            "" => {
                let copy = volumes.node.data.part(&named(&item.from)?);
                if item.written {
                    check(&copy, item.size_bytes)?;
                }
                if item.last {
                    volumes.holds.idle(&copy).await;
                }
                let from = volumes.open(claimed.insert(claim(copy)), form).await?;
                if !item.written {
                    // No task has used it yet, so it goes over empty.
                    image_files::make_empty(&from)?;
                }
                from
            }
            path => source(volumes, path)?,
        };
        let mut here = None;
        if item.node_id == volumes.node.id {
            let stored = |it: &pb::StoredCopy| Form { size_bytes: it.size_bytes, btrfs: it.btrfs };
            let to = claim(volumes.node.data.part(&named(&item.to)?));
            let folder = volumes.open(&to, item.stored.as_ref().map_or(form, stored)).await?;
            here = Some((to, folder));
        }
        let mut way = if volumes.has_begun(item) { LAST } else { FIRST };
        let mut took = Vec::new();
        loop {
            let begun = Instant::now();
            let doubtful_since = (!item.last).then(|| mtime::doubtful_since(SystemTime::now()));
            match &here {
                Some((to, folder)) => {
                    let (copy, folder) = (to.copy().to_owned(), folder.clone());
                    // Data that was not the cluster's brings no device files into it.
                    let devices = if item.path.is_empty() { "--devices" } else { "--no-devices" };
                    let round = Round { copy, folder, doubtful_since };
                    keep_here(&volumes.node.data, &from, round, &[way, devices]).await?;
                }
                None => send_away(volumes, &self.0, item, &from, way, doubtful_since).await?,
            }
            took.push(begun.elapsed());
            if item.last || is_enough(&took) {
                return Ok(());
            }
            way = LAST;
        }
    }
}

/// Whether one more round while tasks write would not make their stop shorter.
fn is_enough(took: &[Duration]) -> bool {
    match took {
        [.., last] if *last < SHORT => true,
        [.., before, last] if last >= before => true,
        _ => took.len() >= ROUNDS_MAX,
    }
}

/// Refuses a copy that was written and is not there: opened, one with a size is made anew, and the other node would
/// take an empty folder for the data.
fn check(copy: &Path, size_bytes: u64) -> Result<(), TransferError> {
    let kept = image_files::kept(copy, size_bytes);
    match kept.try_exists() {
        Ok(true) => Ok(()),
        Ok(false) => Err(TransferError::DataMissing(kept)),
        Err(source) => Err(TransferError::Unreadable { path: kept.display().to_string(), source }),
    }
}

/// Users may bring in what they may mount.
fn source(volumes: &Volumes, path: &str) -> Result<PathBuf, TransferError> {
    let (path, node) = (path.to_owned(), volumes.node.name.clone());
    let unreadable =
        |source| TransferError::Unreadable { path: format!("{path} on {node}"), source };
    let resolved = Path::new(&path).canonicalize().map_err(unreadable)?;
    let allowed = &volumes.node.allowed_binds;
    if !allowed.is_empty() && !allowed.iter().any(|folder| resolved.starts_with(folder)) {
        return Err(TransferError::PathNotAllowed { path, node });
    }
    match resolved.is_dir() {
        true => Ok(resolved),
        false => Err(TransferError::NotADirectory { path, node }),
    }
}

async fn send_away(
    volumes: &Volumes,
    tls: &dyn MeshTls,
    item: &pb::SendPart,
    from: &Path,
    way: &str,
    doubtful_since: Option<i64>,
) -> Result<(), TransferError> {
    let address: IpAddr =
        item.address.parse().map_err(|_| TransferError::PeerAddress("address"))?;
    let port = u16::try_from(item.mesh_port).map_err(|_| TransferError::PeerAddress("port"))?;
    let socket = Socket::bind(volumes.node.data.pipe(item.ticket))?;
    let given = Given { from: Some(from), socket: Some(&socket.path), to: None };
    let mut rsync = rsync(&volumes.node.data, &given).map_err(TransferError::from_spawn)?;
    rsync.args(ARGS).arg(way);
    rsync.args(["--rsh", PIPE, FROM, "node:/"]);
    let rsync = rsync.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    let rsync = rsync.spawn().map_err(TransferError::from_spawn)?;
    let carry = async {
        let (pipe, _) = socket.listener.accept().await?;
        let (pipe, mut answers) = pipe.into_split();
        let mut pipe = BufReader::new(pipe);
        let mut command = String::new();
        pipe.read_line(&mut command).await?;
        let command: Vec<String> = serde_json::from_str(&command)?;
        // The host and the name of the program are ours to know.
        let args = command.into_iter().skip(2).collect();
        let mut opening =
            serde_json::to_vec(&Opening { ticket: item.ticket, args, doubtful_since })?;
        opening.push(b'\n');
        let address = SocketAddr::new(address, port);
        let peer = connect_worker(tls, &item.node_id, address).await?;
        let (mut heard, mut said) = tokio::io::split(peer);
        said.write_all(&opening).await?;
        said.flush().await?;
        let say = async {
            tokio::io::copy_buf(&mut pipe, &mut said).await?;
            said.shutdown().await
        };
        let hear = async {
            let word = frames::unwrap(&mut heard, &mut answers).await;
            drop(answers);
            word
        };
        // If one side breaks off, the other side reports it.
        let (_, word) = tokio::join!(say, hear);
        word
    };
    let ended = rsync.wait_with_output();
    tokio::pin!(carry, ended);
    let (word, output) = tokio::select! {
        word = &mut carry => (Some(word), ended.await),
        // It may have ended before anybody was asked.
        output = &mut ended => {
            let is_sent = output.as_ref().is_ok_and(|output| judge(output, item.last).is_ok());
            let word = tokio::time::timeout(if is_sent { SYNCED } else { TOLD }, carry).await;
            (word.ok(), output)
        }
    };
    match word {
        Some(Ok(word)) if word.is_empty() => judge(&output?, item.last),
        Some(Ok(word)) => Err(TransferError::Remote(word)),
        Some(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
            Err(TransferError::PeerClosed)
        }
        Some(Err(error)) => Err(TransferError::Connection(error)),
        None => {
            judge(&output?, item.last)?;
            Err(TransferError::Unconfirmed)
        }
    }
}

/// Gone when dropped.
struct Socket {
    path: PathBuf,
    listener: UnixListener,
}

impl Socket {
    fn bind(path: PathBuf) -> io::Result<Self> {
        let _ = fs::remove_file(&path);
        let listener = UnixListener::bind(&path)?;
        Ok(Self { path, listener })
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests;
