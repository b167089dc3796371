//! Finding the companion of this node, or starting one.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use cluster_daemon::{date_ms, panics};
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep};

use super::link::Link;
use super::messages::{Control, ControlReply, Kind, OWN_PROGRAM, ProgramId};

/// A process that is starting listens soon; on a busy machine it may take longer.
const PATIENCE: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(10);
/// The variables that a companion inherits.
const KEPT: [&str; 4] = ["PATH", "RUST_LOG", "RUST_BACKTRACE", "CLUSTER_WORKER_LOG_FORMAT"];

/// The sockets of one kind of companion: `NAME.sock`, and `NAME-TIME.sock` for each process that was replaced.
pub(super) struct Sockets {
    run_dir: PathBuf,
    name: &'static str,
}

impl Sockets {
    pub fn of<K: Kind>(run_dir: &Path) -> Self {
        Self { run_dir: run_dir.to_owned(), name: K::NAME }
    }

    pub fn current(&self) -> PathBuf {
        self.run_dir.join(format!("{}.sock", self.name))
    }

    /// Those of replaced processes, the oldest first.
    pub fn older(&self) -> Vec<PathBuf> {
        let prefix = format!("{}-", self.name);
        let is_older = |path: &PathBuf| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            name.starts_with(&prefix) && name.ends_with(".sock")
        };
        let entries = fs::read_dir(&self.run_dir).into_iter().flatten().flatten();
        let mut sockets: Vec<PathBuf> =
            entries.map(|entry| entry.path()).filter(is_older).collect();
        sockets.sort();
        sockets
    }

    /// Links to the replaced processes that still run, the oldest first.
    pub async fn connect_older<K: Kind>(&self) -> Vec<Arc<Link<K>>> {
        let mut found = Vec::new();
        for socket in self.older() {
            match Link::connect(&socket).await {
                Ok(link) => found.push(link),
                // It has ended with its last connection.
                Err(_) => drop(fs::remove_file(&socket)),
            }
        }
        found
    }

    /// Frees the current name for the next process; workers still find this one among the older.
    pub fn put_aside(&self) -> std::io::Result<()> {
        let aside = self.run_dir.join(format!("{}-{:014}.sock", self.name, date_ms()));
        fs::rename(self.current(), aside)
    }
}

/// Returns a process that has begun with these settings, and those that it takes over from.
pub(super) async fn reach<K: Kind>(
    sockets: &Sockets,
    settings: &K::Settings,
    launch: impl FnOnce(&mut Command),
) -> anyhow::Result<(Arc<Link<K>>, Vec<Arc<Link<K>>>)> {
    let socket = sockets.current();
    let mut older = sockets.connect_older::<K>().await;
    if let Ok(link) = Link::<K>::connect(&socket).await {
        match link.control(Control::Begin { settings, shares: false }).await {
            Some(ControlReply::Begun { settings: has, program })
                if link.program(program) == Some(ProgramId::own()?) && has == *settings =>
            {
                return Ok((link, older));
            }
            // This machine was another node.
            Some(ControlReply::Begun { settings: has, .. })
                if K::node(&has) != K::node(settings) =>
            {
                link.stop().await;
            }
            // Whatever it replies, it has the ports.
            _ => {
                sockets.put_aside().context("putting the socket of an older process aside")?;
                older.push(link);
                tracing::info!("{} move to a new process; open connections stay", K::SERVES);
            }
        }
    }
    for link in &older {
        link.control(Control::Share { shares: true }).await;
    }
    let mut child = start::<K>(&socket, launch)?;
    let begun = async {
        let link = tokio::select! {
            link = listening::<K>(&socket) => link?,
            _ = child.wait() => bail!("the process of {} ended at once", K::SERVES),
        };
        match link.control(Control::Begin { settings, shares: !older.is_empty() }).await {
            Some(ControlReply::Begun { .. }) => Ok(link),
            Some(ControlReply::Refused(error)) => bail!(error),
            _ => bail!("the process of {} ended at once", K::SERVES),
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

async fn listening<K: Kind>(socket: &Path) -> anyhow::Result<Arc<Link<K>>> {
    let until = Instant::now() + PATIENCE;
    loop {
        match Link::connect(socket).await {
            Ok(link) => return Ok(link),
            Err(error) if Instant::now() > until => {
                return Err(error).context(format!("reaching the process of {}", K::SERVES));
            }
            Err(_) => sleep(PAUSE).await,
        }
    }
}

/// In a process group of its own, so that it does not end with the worker. One that is not trusted begins a session
/// by itself, which the leader of a group cannot.
fn start<K: Kind>(socket: &Path, launch: impl FnOnce(&mut Command)) -> anyhow::Result<Child> {
    // Left by a process that died.
    let _ = fs::remove_file(socket);
    let log = |file: &str| File::options().append(true).open(file).map(Stdio::from);
    let mut command = Command::new(OWN_PROGRAM);
    command
        .arg0("cluster-worker")
        .arg(K::NAME)
        .arg(socket)
        // It must see neither the join token nor the service manager's socket.
        .env_clear()
        .envs(std::env::vars().filter(|(name, _)| KEPT.contains(&name.as_str())))
        .envs(panics::child_environment())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(log("/proc/self/fd/2").unwrap_or_else(|_| Stdio::inherit()));
    if K::IS_TRUSTED {
        command.process_group(0);
    }
    launch(&mut command);
    command.spawn().with_context(|| format!("starting the process of {}", K::SERVES))
}
