//! A simulated machine with a manager on it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use clap::Parser as _;
use cluster_daemon::lock;
use cluster_identity::net::Net;
use cluster_manager::cli::Cli;
use cluster_manager::context::Context;
use cluster_manager::lifecycle::Manager;
use cluster_manager::lifecycle::host::Host as Ground;
use cluster_raft::disk::sim::Loss;
use cluster_raft::{LogSettings, RaftConfig, Threads};
use tokio::sync::Notify;

use crate::disk::MachineDisk;
use crate::host::Host;
use crate::net::{Wires, address};

pub const PORT: u16 = 7100;
/// Small, so that segments and snapshots turn over within a run.
const SEGMENT_BYTES: u64 = 48 << 10;
const SNAPSHOT_EVERY: u64 = 120;
const KEEP_ENTRIES: u64 = 40;

/// The running program's parts, while it runs.
type Shown = Arc<Mutex<Option<Context>>>;

pub struct ManagerHost {
    pub number: usize,
    pub host: Host,
    pub disk: MachineDisk,
    dir: PathBuf,
    net: Net,
    shown: Shown,
    stop: Arc<Notify>,
    /// Empty for the founder.
    join: Option<Join>,
    /// What its program said when it last gave up.
    pub last_words: Option<String>,
}

/// How a manager becomes a member.
#[derive(Clone)]
pub struct Join {
    pub managers: Vec<String>,
    pub token: String,
    /// Without a vote.
    pub spare: bool,
}

/// All that was on a manager's machine at one moment, as a snapshot of a virtual machine holds it.
pub struct Image {
    disk: MachineDisk,
    folder: PathBuf,
}

impl ManagerHost {
    pub fn new(number: usize, wires: &Wires, dir: PathBuf) -> Self {
        Self {
            number,
            host: Host::default(),
            disk: MachineDisk::default(),
            dir,
            net: Net::over(wires.of(number)),
            shown: Arc::default(),
            stop: Arc::default(),
            join: None,
            last_words: None,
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

    pub fn join_with(&mut self, join: Join) {
        self.join = Some(join);
    }

    /// Whether it has once become a member, as its machine's installer sees it.
    pub fn is_enrolled(&self) -> bool {
        self.dir.join("enrolled").exists()
    }

    /// A copy of the machine as it is now, while it runs.
    pub fn image(&self) -> io::Result<Image> {
        let folder = self.dir.with_extension("image");
        replace_folder(&self.dir, &folder)?;
        Ok(Image { disk: self.disk.after_power_loss(Loss::All), folder })
    }

    /// The machine is again as it was then; its program must not run.
    pub fn put_back(&mut self, image: &Image) -> io::Result<()> {
        self.disk = image.disk.after_power_loss(Loss::All);
        replace_folder(&image.folder, &self.dir)
    }

    /// The machine with nothing on it; its program must not run.
    pub fn empty(&mut self) -> io::Result<()> {
        self.disk = MachineDisk::default();
        std::fs::remove_dir_all(&self.dir)?;
        std::fs::create_dir(&self.dir)
    }

    /// What the running manager shares; `None` while it does not run or has only begun.
    pub fn context(&self) -> Option<Context> {
        lock(&self.shown).clone()
    }

    fn cli(&self) -> Cli {
        let mut args = vec!["cluster-manager".to_owned(), "--data-dir".to_owned()];
        args.push(self.dir.display().to_string());
        let listen = self.address();
        args.extend(["--listen".into(), listen, "--name".into(), self.name()]);
        match &self.join {
            None => args.push("--bootstrap".into()),
            Some(Join { managers, token, spare }) => {
                let managers = managers.join(",");
                args.extend(["--join".into(), managers, "--token".into(), token.clone()]);
                args.extend(spare.then(|| "--spare".into()));
            }
        }
        Cli::parse_from(args)
    }

    pub fn start(&mut self, now: u64) -> anyhow::Result<()> {
        let ground = Ground {
            net: self.net.clone(),
            disk: Arc::new(self.disk.clone()),
            adapt: Some(Arc::new(|config: &mut RaftConfig| {
                config.threads = Threads::Callers;
                config.log = LogSettings { segment_bytes: SEGMENT_BYTES, cache_bytes: 16 << 10 };
                config.snapshot_every = SNAPSHOT_EVERY;
                config.keep_entries = KEEP_ENTRIES;
            })),
            users: None,
            handshakes: None,
        };
        self.stop = Arc::default();
        let (cli, shown, stop) = (self.cli(), self.shown.clone(), self.stop.clone());
        self.host.start(now, async move {
            cli.check().map_err(|problem| anyhow::anyhow!(problem))?;
            let mut manager = Manager::start(cli, &ground).await?;
            show(&shown, Some(manager.context().clone()));
            manager.take_part().await?;
            let ended = manager.until(async { stop.notified().await }).await;
            show(&shown, None);
            ended
        })
    }

    /// SIGTERM.
    pub fn ask_to_stop(&self) {
        self.stop.notify_one();
    }

    /// SIGKILL: nothing is said, everything written stays.
    pub fn kill(&mut self) {
        show(&self.shown, None);
        self.host.kill();
    }

    /// What the disk keeps of the unsynced writes after a loss of power.
    pub fn lose_unsynced(&mut self, loss: Loss) {
        self.disk = self.disk.after_power_loss(loss);
    }
}

fn show(shown: &Shown, context: Option<Context>) {
    *lock(shown) = context;
}

/// Makes `to` hold the files and folders of `from`, and nothing else.
fn replace_folder(from: &Path, to: &Path) -> io::Result<()> {
    if to.exists() {
        std::fs::remove_dir_all(to)?;
    }
    std::fs::create_dir(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        match entry.file_type()? {
            kind if kind.is_dir() => replace_folder(&entry.path(), &target)?,
            kind if kind.is_file() => drop(std::fs::copy(entry.path(), target)?),
            // A socket belongs to the program that listens there.
            _ => {}
        }
    }
    Ok(())
}
