//! Finding the traffic process of this node, or starting one.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep};

use super::link::Link;
use super::{Answer, Ask, Program, Settings};

const OWN: &str = "/proc/self/exe";
/// How names of sockets begin that were put aside.
const ASIDE: &str = "traffic-";
/// A process that is starting listens soon; on a busy machine it may take longer.
const PATIENCE: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(10);

impl Program {
    /// The one that this process runs, whatever stands at its path by now.
    pub fn own() -> std::io::Result<Self> {
        let file = fs::metadata(OWN)?;
        Ok(Program { device: file.dev(), inode: file.ino(), modified: file.mtime() })
    }
}

pub(super) fn socket(folder: &Path) -> PathBuf {
    folder.join("traffic.sock")
}

/// Processes whose sockets were put aside, the oldest first.
pub(super) async fn older(folder: &Path) -> Vec<Arc<Link>> {
    let mut found = Vec::new();
    for socket in aside(folder) {
        match Link::connect(&socket).await {
            Ok(link) => found.push(link),
            // It has ended with its last connection.
            Err(_) => drop(fs::remove_file(&socket)),
        }
    }
    found
}

/// Sockets that were put aside, the oldest first.
pub(super) fn aside(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut sockets: Vec<PathBuf> =
        entries.map(|entry| entry.path()).filter(|path| is_aside(path)).collect();
    sockets.sort();
    sockets
}

fn is_aside(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.starts_with(ASIDE) && name.ends_with(".sock")
}

/// Whoever connects from now on means the next process; the worker still finds this one.
fn put_aside(folder: &Path) -> std::io::Result<()> {
    let now = cluster_daemon::date_ms();
    fs::rename(socket(folder), folder.join(format!("{ASIDE}{now:014}.sock")))
}

/// A process that has begun, and those that it takes over from.
pub(super) async fn reach(
    folder: &Path,
    settings: &Settings,
) -> anyhow::Result<(Arc<Link>, Vec<Arc<Link>>)> {
    let begin = |shares| Ask::Begin { settings: Box::new(settings.clone()), shares };
    let socket = socket(folder);
    let mut older = older(folder).await;
    if let Ok(link) = Link::connect(&socket).await {
        match link.ask(&begin(false)).await {
            Some(Answer::Begun { settings: has, program })
                if program == Program::own()? && *has == *settings =>
            {
                return Ok((link, older));
            }
            // This machine was another node.
            Some(Answer::Begun { settings: has, .. }) if has.node != settings.node => {
                link.ask(&Ask::Stop).await;
                link.closed().await;
            }
            // Whatever it answers, it has the ports.
            _ => {
                put_aside(folder).context("putting the socket of an older process aside")?;
                older.push(link);
                tracing::info!(
                    "published ports and names move to a new process; open connections stay"
                );
            }
        }
    }
    for link in &older {
        link.ask(&Ask::Share { shares: true }).await;
    }
    let mut child = start(&socket)?;
    let begun = async {
        let link = listening(&socket).await?;
        match link.ask(&begin(!older.is_empty())).await {
            Some(Answer::Begun { .. }) => Ok(link),
            Some(Answer::Refused(error)) => bail!(error),
            _ => bail!("the process of published ports and names ended at once"),
        }
    };
    match begun.await {
        Ok(link) => {
            tokio::spawn(async move { child.wait().await });
            Ok((link, older))
        }
        Err(error) => {
            let _ = child.kill().await;
            Err(error)
        }
    }
}

async fn listening(socket: &Path) -> anyhow::Result<Arc<Link>> {
    let until = Instant::now() + PATIENCE;
    loop {
        match Link::connect(socket).await {
            Ok(link) => return Ok(link),
            Err(error) if Instant::now() > until => {
                return Err(error).context("reaching the process of published ports and names");
            }
            Err(_) => sleep(PAUSE).await,
        }
    }
}

/// It belongs to nobody: neither the worker's end nor its service manager ends it.
fn start(socket: &Path) -> anyhow::Result<Child> {
    // Of a process that died.
    let _ = fs::remove_file(socket);
    let log = |file: &str| File::options().append(true).open(file).map(Stdio::from);
    let mut command = Command::new(OWN);
    command
        .arg0("cluster-worker")
        .arg("traffic")
        .arg(socket)
        // Neither secrets nor the service manager are its business.
        .env_clear()
        .envs(std::env::vars().filter(|(name, _)| KEPT.contains(&name.as_str())))
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(log("/proc/self/fd/2").unwrap_or_else(|_| Stdio::inherit()))
        .process_group(0);
    command.spawn().context("starting the process of published ports and names")
}

const KEPT: [&str; 4] = ["PATH", "RUST_LOG", "RUST_BACKTRACE", "CLUSTER_WORKER_LOG_FORMAT"];
