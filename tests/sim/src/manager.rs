//! A simulated host that runs a manager.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use clap::Parser as _;
use cluster_daemon::lock;
use cluster_identity::net::NetTransport;
use cluster_manager::cli::ManagerArgs;
use cluster_manager::context::ManagerContext;
use cluster_manager::lifecycle::RunningManager;
use cluster_manager::lifecycle::host::HostEnvironment as Ground;
use cluster_raft::disk::sim::WriteLoss;
use cluster_raft::{LogSettings, RaftConfig, ThreadingMode};
use tokio::sync::Notify;

use crate::disk::ManagerDisk;
use crate::host::SimHost;
use crate::net::{SimNetwork, address};

pub const PORT: u16 = 7100;
/// These limits are small, so that segments rotate and snapshots are taken within a run.
const SEGMENT_BYTES: u64 = 48 << 10;
const ENTRIES_PER_SNAPSHOT: u64 = 120;
const KEEP_ENTRIES: u64 = 40;

/// The context of the manager process, or `None` while it is not running.
type SharedContext = Arc<Mutex<Option<ManagerContext>>>;

pub struct ManagerHost {
    pub number: usize,
    pub host: SimHost,
    pub disk: ManagerDisk,
    dir: PathBuf,
    net: NetTransport,
    shared_context: SharedContext,
    stop: Arc<Notify>,
    /// `None` for the manager that bootstraps the cluster.
    join: Option<JoinConfig>,
    /// The error with which the manager process last exited.
    pub last_error: Option<String>,
}

/// The arguments with which a manager joins the cluster.
#[derive(Clone)]
pub struct JoinConfig {
    pub managers: Vec<String>,
    pub token: String,
    /// Whether the manager joins as a spare, which does not vote.
    pub spare: bool,
}

/// A point-in-time copy of a manager's host, like a snapshot of a virtual machine.
pub struct HostImage {
    disk: ManagerDisk,
    dir: PathBuf,
}

impl ManagerHost {
    pub fn new(number: usize, network: &SimNetwork, dir: PathBuf) -> Self {
        Self {
            number,
            host: SimHost::default(),
            disk: ManagerDisk::default(),
            dir,
            net: NetTransport::custom(network.for_host(number)),
            shared_context: Arc::default(),
            stop: Arc::default(),
            join: None,
            last_error: None,
        }
    }

    pub fn address(&self) -> String {
        format!("{}:{PORT}", address(self.number))
    }

    pub fn admin_context(&self) -> PathBuf {
        self.dir.join("admin.json")
    }

    pub fn name(&self) -> String {
        format!("manager-{}", self.number + 1)
    }

    pub fn join_with(&mut self, join: JoinConfig) {
        self.join = Some(join);
    }

    /// Returns whether the manager has ever joined the cluster, according to the marker file that the installer checks.
    pub fn is_enrolled(&self) -> bool {
        self.dir.join("enrolled").exists()
    }

    /// Copies the host's disk and data directory while the manager runs.
    pub fn take_image(&self) -> io::Result<HostImage> {
        let dir = self.dir.with_extension("image");
        replace_dir(&self.dir, &dir)?;
        Ok(HostImage { disk: self.disk.after_power_loss(WriteLoss::All), dir })
    }

    /// Restores the host from an image. The manager must not be running.
    pub fn restore_image(&mut self, image: &HostImage) -> io::Result<()> {
        self.disk = image.disk.after_power_loss(WriteLoss::All);
        replace_dir(&image.dir, &self.dir)
    }

    /// Erases the host's disk and data directory. The manager must not be running.
    pub fn wipe(&mut self) -> io::Result<()> {
        self.disk = ManagerDisk::default();
        std::fs::remove_dir_all(&self.dir)?;
        std::fs::create_dir(&self.dir)
    }

    /// Returns the context of the manager, or `None` if it is not running or is still starting.
    pub fn context(&self) -> Option<ManagerContext> {
        lock(&self.shared_context).clone()
    }

    fn cli(&self) -> ManagerArgs {
        let mut args = vec!["cluster-manager".to_owned(), "--data-dir".to_owned()];
        args.push(self.dir.display().to_string());
        let listen = self.address();
        args.extend(["--listen".into(), listen, "--name".into(), self.name()]);
        match &self.join {
            None => args.push("--bootstrap".into()),
            Some(JoinConfig { managers, token, spare }) => {
                let managers = managers.join(",");
                args.extend(["--join".into(), managers, "--token".into(), token.clone()]);
                args.extend(spare.then(|| "--spare".into()));
            }
        }
        // Workers then switch between partial and full endpoints when they change managers.
        args.extend((self.number % 2 == 1).then(|| "--full-endpoints-max-nodes=0".into()));
        ManagerArgs::parse_from(args)
    }

    pub fn start(&mut self, now: u64) -> anyhow::Result<()> {
        let environment = Ground {
            net: self.net.clone(),
            disk: Arc::new(self.disk.clone()),
            config_hook: Some(Arc::new(|config: &mut RaftConfig| {
                config.threading = ThreadingMode::CallerRuntime;
                config.log = LogSettings { segment_bytes: SEGMENT_BYTES, cache_bytes: 16 << 10 };
                config.snapshot_entries = ENTRIES_PER_SNAPSHOT;
                config.keep_entries = KEEP_ENTRIES;
            })),
            user_runtime: None,
            handshake_runtime: None,
        };
        self.stop = Arc::default();
        let (cli, shared_context, stop) =
            (self.cli(), self.shared_context.clone(), self.stop.clone());
        self.host.start(now, async move {
            cli.check().map_err(|error| anyhow::anyhow!(error))?;
            let mut manager = RunningManager::start(cli, &environment).await?;
            set_context(&shared_context, Some(manager.context().clone()));
            manager.join_and_start_loops().await?;
            let result = manager.run_until(async { stop.notified().await }).await;
            set_context(&shared_context, None);
            result
        })
    }

    /// Requests a graceful shutdown, like SIGTERM.
    pub fn request_stop(&self) {
        self.stop.notify_one();
    }

    /// Kills the manager without a shutdown, like SIGKILL. Completed writes stay on the disk.
    pub fn kill(&mut self) {
        set_context(&self.shared_context, None);
        self.host.kill();
    }

    /// Simulates a power loss on the disk. `loss` selects which unsynced writes are lost.
    pub fn lose_unsynced(&mut self, loss: WriteLoss) {
        self.disk = self.disk.after_power_loss(loss);
    }
}

fn set_context(shared_context: &SharedContext, context: Option<ManagerContext>) {
    *lock(shared_context) = context;
}

/// Replaces the contents of `to` with a recursive copy of `from`.
fn replace_dir(from: &Path, to: &Path) -> io::Result<()> {
    if to.exists() {
        std::fs::remove_dir_all(to)?;
    }
    std::fs::create_dir(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        match entry.file_type()? {
            kind if kind.is_dir() => replace_dir(&entry.path(), &target)?,
            kind if kind.is_file() => drop(std::fs::copy(entry.path(), target)?),
            // Sockets are not copied: they belong to the process that listens on them.
            _ => {}
        }
    }
    Ok(())
}
