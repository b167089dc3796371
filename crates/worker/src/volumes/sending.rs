//! Copies data of a volume to another node, with rsync over the workers' own connection, or to another copy here.
//!
//! While tasks write, it copies in rounds, each of which brings what changed during the one before.

use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use cluster_daemon::chain;
use cluster_identity::TlsIdentity;
use cluster_model::volume::PartCopy;
use cluster_network::mesh::{IdentityTls, MeshTls, connect_worker};
use cluster_pb::dispatcher::v1 as pb;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixListener;
use tokio::time::Instant;

use super::Volumes;
use super::age::Round;
use super::claims::Claim;
use super::enclosed::{FROM, Given, PIPE, TO, rsync};
use super::file_systems::Form;
use super::work::Carrier;
use super::{age, frames, sized};
use crate::assignments::copy_from_pb;
use crate::node::data_dir::DataDir;

/// Everything of a file.
const ARGS: [&str; 6] =
    ["--archive", "--hard-links", "--acls", "--xattrs", "--numeric-ids", "--delete"];
/// Of the first copy: files take no more room than they did.
const FIRST: &str = "--sparse";
/// After that each file stays where it is: databases change a few pages of large ones. Never together with the other:
/// rsync then leaves old bytes where zeros were written.
const LAST: &str = "--inplace";
/// Files went away while they were copied.
const VANISHED: i32 = 24;
/// Some files were not copied, and the sending rsync says why.
const PARTIAL: i32 = 23;
/// Tasks may stop for as long as such a round took.
const SHORT: Duration = Duration::from_secs(5);
const ROUNDS_MAX: usize = 5;
/// The other worker's result comes once all is on its disk; after a failure it comes at once.
const SYNCED: Duration = Duration::from_secs(60);
const TOLD: Duration = Duration::from_secs(5);
pub const NO_RSYNC: &str = "rsync is not installed there: install the package rsync";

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
    async fn carry(&self, volumes: &Volumes, item: &pb::SendPart) -> Result<(), String> {
        let claim = |copy| Arc::new(volumes.claims.claim(copy, item.ticket));
        let form = Form { size_bytes: item.size_bytes, btrfs: item.btrfs };
        // Until all is copied.
        let mut claimed = None;
        let from = match item.path.as_str() {
            "" => {
                let copy = volumes.node.data.part(&named(item.from.clone())?);
                if item.written {
                    check(&copy, item.size_bytes)?;
                }
                if item.last {
                    volumes.holds.idle(&copy).await;
                }
                let from = open(volumes, claimed.insert(claim(copy)), form).await?;
                if !item.written {
                    // No task has used it yet, so it goes over empty.
                    sized::make_empty(&from).map_err(|error| chain(&error))?;
                }
                from
            }
            path => source(volumes, path)?,
        };
        let mut here = None;
        if item.node_id == volumes.node.id {
            let stored = |it: &pb::StoredCopy| Form { size_bytes: it.size_bytes, btrfs: it.btrfs };
            let to = claim(volumes.node.data.part(&named(item.to.clone())?));
            let folder = open(volumes, &to, item.stored.as_ref().map_or(form, stored)).await?;
            here = Some((to, folder));
        }
        let mut way = if volumes.has_begun(item) { LAST } else { FIRST };
        let mut took = Vec::new();
        loop {
            let begun = Instant::now();
            let doubtful_since = (!item.last).then(|| age::doubtful_since(SystemTime::now()));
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

pub(super) fn named(copy: Option<pb::PartCopy>) -> Result<PartCopy, String> {
    copy_from_pb(copy.ok_or("the managers named no copy")?)
}

/// Refuses a copy that was written and is not there: opened, one with a size is made anew, and the other node would
/// take an empty folder for the data.
fn check(copy: &Path, size_bytes: u64) -> Result<(), String> {
    let kept = sized::kept(copy, size_bytes);
    match kept.try_exists() {
        Ok(true) => Ok(()),
        Ok(false) => Err(format!("its data is missing: {} is not there", kept.display())),
        Err(error) => Err(format!("{}: {error}", kept.display())),
    }
}

/// The folder of a copy, ready to be read or written as long as the claim is kept.
pub async fn open(volumes: &Volumes, claim: &Arc<Claim>, form: Form) -> Result<PathBuf, String> {
    let (file_systems, claim) = (volumes.node.parts.file_systems.clone(), claim.clone());
    let opened = cluster_daemon::blocking(move || sized::open(&file_systems, &claim, form)).await;
    opened.map_err(io::Error::other).and_then(|opened| opened).map_err(|error| chain(&error))
}

/// Users may bring in what they may mount.
fn source(volumes: &Volumes, path: &str) -> Result<PathBuf, String> {
    let resolved = Path::new(path).canonicalize();
    let resolved = resolved.map_err(|error| format!("{path} on {}: {error}", volumes.node.name))?;
    let allowed = &volumes.node.allowed_binds;
    if !allowed.is_empty() && !allowed.iter().any(|folder| resolved.starts_with(folder)) {
        return Err(format!(
            "{path}: the worker of {} was started with --allow-bind for other folders",
            volumes.node.name
        ));
    }
    match resolved.is_dir() {
        true => Ok(resolved),
        false => Err(format!("{path} on {} is not a folder", volumes.node.name)),
    }
}

/// Into another folder of this node.
async fn keep_here(data: &DataDir, from: &Path, round: Round, how: &[&str]) -> Result<(), String> {
    let failed = |error: io::Error| chain(&error);
    begin(&round).await.map_err(failed)?;
    let given = Given { from: Some(from), to: Some(&round.folder), socket: None };
    let mut rsync = rsync(data, &given).map_err(not_started)?;
    // Within a machine it would write whole files, which fills their holes.
    rsync.args(ARGS).args(how).args(["--no-whole-file", FROM, TO]);
    let output = rsync.stdin(Stdio::null()).output().await;
    judge(&output.map_err(not_started)?, round.doubtful_since.is_none())?;
    end(&round).await.map_err(failed)
}

/// All of a folder that nobody writes.
pub(super) async fn copy_files(data: &DataDir, from: &Path, to: &Path) -> Result<(), String> {
    let round = Round { copy: to.to_owned(), folder: to.to_owned(), doubtful_since: None };
    keep_here(data, from, round, &[FIRST]).await
}

/// The folder is there afterwards.
pub(super) async fn begin(round: &Round) -> io::Result<()> {
    let round = round.clone();
    let begin = move || sized::make_empty(&round.folder).and_then(|()| round.begin());
    cluster_daemon::blocking(begin).await.map_err(io::Error::other)?
}

pub(super) async fn end(round: &Round) -> io::Result<()> {
    let round = round.clone();
    cluster_daemon::blocking(move || round.end()).await.map_err(io::Error::other)?
}

async fn send_away(
    volumes: &Volumes,
    tls: &dyn MeshTls,
    item: &pb::SendPart,
    from: &Path,
    way: &str,
    doubtful_since: Option<i64>,
) -> Result<(), String> {
    let failed = |error: io::Error| chain(&error);
    let address: IpAddr = item.address.parse().map_err(|_| "the other node has no address")?;
    let port = u16::try_from(item.mesh_port).map_err(|_| "the other node has no port")?;
    let socket = Socket::bind(volumes.node.data.pipe(item.ticket)).map_err(failed)?;
    let given = Given { from: Some(from), socket: Some(&socket.path), to: None };
    let mut rsync = rsync(&volumes.node.data, &given).map_err(not_started)?;
    rsync.args(ARGS).arg(way);
    rsync.args(["--rsh", PIPE, FROM, "node:/"]);
    let rsync = rsync.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    let rsync = rsync.spawn().map_err(not_started)?;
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
        Some(Ok(word)) if word.is_empty() => judge(&output.map_err(failed)?, item.last),
        Some(Ok(word)) => Err(word),
        Some(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
            Err("the worker of the other node went away".to_owned())
        }
        Some(Err(error)) => Err(format!("the connection to the other node: {}", chain(&error))),
        None => {
            judge(&output.map_err(failed)?, item.last)?;
            Err("the other node did not say that it has the data".to_owned())
        }
    }
}

fn not_started(error: io::Error) -> String {
    match error.kind() {
        io::ErrorKind::NotFound => NO_RSYNC.to_owned(),
        _ => chain(&error),
    }
}

pub fn judge(output: &Output, last: bool) -> Result<(), String> {
    let said = String::from_utf8_lossy(&output.stderr);
    let mut troubles = said.lines().filter(|line| line.starts_with("rsync: "));
    let is_by_writers = match output.status.code() {
        Some(VANISHED) => true,
        Some(PARTIAL) => troubles.all(is_caused_by_writer),
        _ => false,
    };
    if output.status.success() || is_by_writers && !last {
        return Ok(());
    }
    let first = said.lines().find(|line| !line.trim().is_empty());
    Err(first.map_or_else(|| format!("rsync ended with {}", output.status), str::to_owned))
}

/// Whether an error line is about a file that shrank, or that vanished before its ACL or extended attributes were read.
/// rsync has the same exit code for these as for a failing disk.
fn is_caused_by_writer(line: &str) -> bool {
    let call = line.trim_start_matches("rsync: ").trim_start_matches("[sender] ");
    let reads_attributes = call.starts_with("get_acl: ") || call.starts_with("get_xattr_");
    line.ends_with("No data available (61)")
        || reads_attributes && line.ends_with("No such file or directory (2)")
}

/// Everything in the folder is on the disk when this returns.
pub async fn sync(folder: PathBuf) -> io::Result<()> {
    let synced = cluster_daemon::blocking(move || {
        nix::unistd::syncfs(fs::File::open(&folder)?)?;
        match folder.parent() {
            Some(parent) => fs::File::open(parent)?.sync_all(),
            None => Ok(()),
        }
    });
    synced.await.map_err(io::Error::other)?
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
