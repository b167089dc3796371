//! Connects to this node's companion process, which serves traffic and outlives the worker, or starts a new one.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use cluster_daemon::{panics, unix_time_ms};
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep};

use super::link::CompanionLink;
use super::messages::{CompanionKind, ControlReply, ControlRequest, ExecutableId, SELF_EXE};

/// Maximum time for a new process to start listening. It normally takes much less, but the host may be busy.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_RETRY_DELAY: Duration = Duration::from_millis(10);
/// The environment variables that a companion inherits.
const INHERITED_ENV: [&str; 4] =
    ["PATH", "RUST_LOG", "RUST_BACKTRACE", "CLUSTER_WORKER_LOG_FORMAT"];

/// The socket paths of one kind of companion: `NAME.sock`, and `NAME-TIME.sock` for each replaced process.
pub(super) struct SocketPaths {
    run_dir: PathBuf,
    name: &'static str,
}

impl SocketPaths {
    pub fn new<K: CompanionKind>(run_dir: &Path) -> Self {
        Self { run_dir: run_dir.to_owned(), name: K::NAME }
    }

    pub fn current(&self) -> PathBuf {
        self.run_dir.join(format!("{}.sock", self.name))
    }

    /// Returns the socket paths of replaced processes, oldest first.
    pub fn replaced(&self) -> Vec<PathBuf> {
        let prefix = format!("{}-", self.name);
        let is_replaced = |path: &PathBuf| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            name.starts_with(&prefix) && name.ends_with(".sock")
        };
        let entries = fs::read_dir(&self.run_dir).into_iter().flatten().flatten();
        let mut sockets: Vec<PathBuf> =
            entries.map(|entry| entry.path()).filter(is_replaced).collect();
        sockets.sort();
        sockets
    }

    /// Connects to the replaced processes that are still running, oldest first.
    pub async fn connect_replaced<K: CompanionKind>(&self) -> Vec<Arc<CompanionLink<K>>> {
        let mut links = Vec::new();
        for socket in self.replaced() {
            match CompanionLink::connect(&socket).await {
                Ok(link) => links.push(link),
                // The process exited after its last connection closed.
                Err(_) => drop(fs::remove_file(&socket)),
            }
        }
        links
    }

    /// Renames the current process's socket, so that its successor can use the name. Workers then find the old process
    /// with [`Self::replaced`].
    pub fn mark_replaced(&self) -> std::io::Result<()> {
        let renamed = self.run_dir.join(format!("{}-{:014}.sock", self.name, unix_time_ms()));
        fs::rename(self.current(), renamed)
    }
}

/// Returns a link to a process that runs with these settings, and links to the processes that it replaces.
pub(super) async fn connect_or_spawn<K: CompanionKind>(
    socket_paths: &SocketPaths,
    settings: &K::Settings,
    configure: impl FnOnce(&mut Command),
) -> anyhow::Result<(Arc<CompanionLink<K>>, Vec<Arc<CompanionLink<K>>>)> {
    let socket = socket_paths.current();
    let mut predecessors = socket_paths.connect_replaced::<K>().await;
    if let Ok(link) = CompanionLink::<K>::connect(&socket).await {
        // A process that is already initialized replies with its current settings and executable.
        match link.control(ControlRequest::Initialize { settings, share_ports: false }).await {
            Some(ControlReply::Initialized { settings: running_settings, executable: program })
                if link.executable_id(program) == Some(ExecutableId::current()?)
                    && running_settings == *settings =>
            {
                return Ok((link, predecessors));
            }
            // The process was started before this host rejoined under another node ID, so it is stopped without a
            // handover.
            Some(ControlReply::Initialized { settings: running_settings, .. })
                if K::node_id(&running_settings) != K::node_id(settings) =>
            {
                link.stop().await;
            }
            // With any other reply or none, the process still holds the ports.
            _ => {
                socket_paths
                    .mark_replaced()
                    .context("renaming the socket of the replaced process")?;
                predecessors.push(link);
                tracing::info!("{} move to a new process; open connections stay", K::DESCRIPTION);
            }
        }
    }
    for link in &predecessors {
        link.control(ControlRequest::SharePorts { enabled: true }).await;
    }
    let mut child = spawn_process::<K>(&socket, configure)?;
    let initialize = async {
        let link = tokio::select! {
            link = connect_with_retry::<K>(&socket) => link?,
            _ = child.wait() => bail!("the process that serves {} exited during start-up", K::DESCRIPTION),
        };
        match link
            .control(ControlRequest::Initialize { settings, share_ports: !predecessors.is_empty() })
            .await
        {
            Some(ControlReply::Initialized { .. }) => Ok(link),
            Some(ControlReply::Refused(error)) => bail!(error),
            _ => bail!("the process that serves {} exited during start-up", K::DESCRIPTION),
        }
    };
    match initialize.await {
        Ok(link) => {
            tokio::spawn(async move { child.wait().await });
            Ok((link, predecessors))
        }
        Err(error) => {
            let _ = child.kill().await;
            Err(error)
        }
    }
}

async fn connect_with_retry<K: CompanionKind>(
    socket: &Path,
) -> anyhow::Result<Arc<CompanionLink<K>>> {
    let deadline = Instant::now() + STARTUP_TIMEOUT;
    loop {
        match CompanionLink::connect(socket).await {
            Ok(link) => return Ok(link),
            Err(error) if Instant::now() > deadline => {
                return Err(error)
                    .context(format!("connecting to the process that serves {}", K::DESCRIPTION));
            }
            Err(_) => sleep(CONNECT_RETRY_DELAY).await,
        }
    }
}

/// Spawns the process. A trusted process gets its own process group, so that it does not terminate with the worker. An
/// untrusted process calls `setsid` itself, which would fail for a process group leader.
fn spawn_process<K: CompanionKind>(
    socket: &Path,
    configure: impl FnOnce(&mut Command),
) -> anyhow::Result<Child> {
    // Remove the stale socket of a process that died.
    let _ = fs::remove_file(socket);
    let open_log = |file: &str| File::options().append(true).open(file).map(Stdio::from);
    let mut command = Command::new(SELF_EXE);
    command
        .arg0("cluster-worker")
        .arg(K::NAME)
        .arg(socket)
        // The process must see neither the join token nor the service manager's socket.
        .env_clear()
        .envs(std::env::vars().filter(|(name, _)| INHERITED_ENV.contains(&name.as_str())))
        .envs(panics::child_environment())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(open_log("/proc/self/fd/2").unwrap_or_else(|_| Stdio::inherit()));
    if K::IS_TRUSTED {
        command.process_group(0);
    }
    configure(&mut command);
    command.spawn().with_context(|| format!("starting the process that serves {}", K::DESCRIPTION))
}
