//! Manager processes on the loopback device, each with its own data directory.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use cluster_identity::Context as ContextFile;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::api::ApiClient;
use crate::cpu_limit::CpuLimit;
use crate::process::ProcessUsage;

const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for which managers are paused. It exceeds both a worker's timeout for an unresponsive manager and its lease.
const PAUSE_DURATION: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

struct ManagerProcess {
    name: String,
    address: SocketAddr,
    dir: PathBuf,
    child: Option<Child>,
}

/// The managers of one Raft group.
pub struct ManagerGroup {
    binary: PathBuf,
    processes: Vec<ManagerProcess>,
    pub api: ApiClient,
}

impl ManagerGroup {
    /// Starts `count` managers and waits until all of them are voters.
    pub async fn start(bin_dir: &Path, dir: &Path, count: u32) -> Result<Self> {
        let binary = bin_dir.join("cluster-manager");
        ensure!(binary.is_file(), "field `--bin-dir`: {} does not exist", binary.display());
        let ports = free_ports(count)?;
        let mut processes: Vec<ManagerProcess> = (1u32..)
            .zip(ports)
            .map(|(number, address)| {
                let name = format!("manager-{number}");
                ManagerProcess { dir: dir.join(&name), name, address, child: None }
            })
            .collect();
        let first = processes.first_mut().context("at least one manager is required")?;
        first.launch(&binary, &["--bootstrap"])?;
        let context = wait_for("the first manager", first.child.as_mut(), || {
            Ok(ContextFile::load(&first.dir.join("admin.json")).ok())
        })
        .await?;
        let join = first.address.to_string();
        let mut api = ApiClient::new(context)?;
        let start = Instant::now();
        // The context file is written before the bootstrap is committed, so the request may fail at first.
        let token = loop {
            match api.join_token("manager").await {
                Ok(token) => break token,
                Err(error) if start.elapsed() > START_TIMEOUT => return Err(error),
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        };
        for manager in processes.iter_mut().skip(1) {
            manager.launch(&binary, &["--join", &join, "--token", &token])?;
        }
        let addresses = processes.iter().map(|manager| manager.address.to_string()).collect();
        api.set_managers(addresses)?;
        let mut managers = Self { binary, processes, api };
        managers.wait_for_voters(count as usize).await?;
        Ok(managers)
    }

    async fn wait_for_voters(&mut self, count: usize) -> Result<()> {
        let start = Instant::now();
        loop {
            self.ensure_running()?;
            let cluster = self.api.cluster().await;
            if cluster
                .is_ok_and(|cluster| cluster.managers.iter().filter(|m| m.voter).count() == count)
            {
                return Ok(());
            }
            ensure!(
                start.elapsed() < START_TIMEOUT,
                "not all managers are voters after {START_TIMEOUT:?}"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns an error if a manager has exited unexpectedly.
    pub fn ensure_running(&mut self) -> Result<()> {
        for manager in &mut self.processes {
            if let Some(child) = &mut manager.child
                && let Some(status) =
                    child.try_wait().context("checking a manager's exit status")?
            {
                bail!("{} exited unexpectedly ({status}): {}", manager.name, manager.log_tail());
            }
        }
        Ok(())
    }

    pub fn addresses(&self) -> Vec<String> {
        self.processes.iter().map(|manager| manager.address.to_string()).collect()
    }

    /// Returns the path of the context file that the first manager wrote.
    pub fn context_file(&self) -> PathBuf {
        self.processes.first().map(|manager| manager.dir.join("admin.json")).unwrap_or_default()
    }

    /// Returns the resource usage of each running manager, in order.
    pub fn usage(&self) -> Result<Vec<ProcessUsage>> {
        let running = self.processes.iter().filter_map(|manager| manager.child.as_ref());
        running.map(|child| ProcessUsage::from_pid(child.id())).collect()
    }

    /// Limits each running manager to `cores`, until the result is dropped.
    pub fn limit_cpu(&self, cores: f64) -> Result<Vec<CpuLimit>> {
        let running = self.processes.iter().filter_map(|manager| manager.child.as_ref());
        running.map(|child| CpuLimit::apply(child.id(), cores)).collect()
    }

    /// Returns the index of the leader.
    pub async fn leader_index(&mut self) -> Result<usize> {
        let cluster = self.api.cluster().await?;
        let leader = cluster.managers.iter().find(|manager| manager.leader);
        let name = &leader.context("there is no leader")?.name;
        let index = self.processes.iter().position(|manager| manager.name == *name);
        index.with_context(|| format!("the leader {name} is not in this group"))
    }

    /// Kills a manager with SIGKILL.
    pub fn kill(&mut self, index: usize) -> Result<()> {
        let manager = &mut self.processes[index];
        if let Some(mut child) = manager.child.take() {
            child.kill().with_context(|| format!("killing {}", manager.name))?;
            child.wait().with_context(|| format!("waiting for {}", manager.name))?;
        }
        Ok(())
    }

    /// Suspends all managers with SIGSTOP, and resumes them after [`PAUSE_DURATION`].
    pub async fn pause(&self) -> Result<()> {
        self.signal(Signal::SIGSTOP)?;
        tokio::time::sleep(PAUSE_DURATION).await;
        self.signal(Signal::SIGCONT)
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        for child in self.processes.iter().filter_map(|manager| manager.child.as_ref()) {
            let pid = Pid::from_raw(i32::try_from(child.id()).context("process id out of range")?);
            kill(pid, signal).with_context(|| format!("sending {signal} to a manager"))?;
        }
        Ok(())
    }

    /// Restarts a killed manager without waiting until it is ready.
    pub fn restart(&mut self, index: usize) -> Result<()> {
        let binary = self.binary.clone();
        self.processes[index].launch(&binary, &[])
    }

    /// Returns the size of a manager's largest snapshot.
    pub fn snapshot_bytes(&self, index: usize) -> u64 {
        let dir = self.processes[index].dir.join("raft/snapshots");
        fs::read_dir(dir)
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(|e| e.metadata().ok())
            .map(|m| m.len())
            .max()
            .unwrap_or(0)
    }

    /// Returns the names of the files in a manager's snapshot directory.
    pub fn snapshot_names(&self, index: usize) -> BTreeSet<OsString> {
        let entries = fs::read_dir(self.processes[index].dir.join("raft/snapshots"));
        entries.into_iter().flatten().flatten().map(|entry| entry.file_name()).collect()
    }

    /// Returns the resource usage of one manager.
    pub fn usage_of(&self, index: usize) -> Result<ProcessUsage> {
        let child = self.processes[index].child.as_ref().context("the manager is not running")?;
        ProcessUsage::from_pid(child.id())
    }
}

impl ManagerProcess {
    fn launch(&mut self, binary: &Path, extra_args: &[&str]) -> Result<()> {
        fs::create_dir_all(&self.dir)
            .with_context(|| format!("creating {}", self.dir.display()))?;
        let log = File::options().create(true).append(true).open(self.log_path());
        let log = log.with_context(|| format!("opening {}", self.log_path().display()))?;
        let child = Command::new(binary)
            .args(["--name", &self.name, "--listen", &self.address.to_string()])
            .arg("--data-dir")
            .arg(&self.dir)
            .args(extra_args)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .with_context(|| format!("starting {}", binary.display()))?;
        self.child = Some(child);
        Ok(())
    }

    fn log_path(&self) -> PathBuf {
        self.dir.with_extension("log")
    }

    fn log_tail(&self) -> String {
        let text = fs::read_to_string(self.log_path()).unwrap_or_default();
        text.lines().rev().take(3).collect::<Vec<_>>().join(" | ")
    }
}

/// Kills the process.
impl Drop for ManagerProcess {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            // The process may have exited already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Returns distinct free ports. All listeners stay open until every port is chosen.
fn free_ports(count: u32) -> Result<Vec<SocketAddr>> {
    let listeners: Vec<TcpListener> = (0..count)
        .map(|_| TcpListener::bind(("127.0.0.1", 0)))
        .collect::<Result<_, _>>()
        .context("looking for free ports on 127.0.0.1")?;
    let addresses = listeners.iter().map(TcpListener::local_addr);
    addresses.collect::<Result<_, _>>().context("reading a port")
}

async fn wait_for<T>(
    name: &str,
    mut child: Option<&mut Child>,
    mut poll: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    let start = Instant::now();
    loop {
        if let Some(value) = poll()? {
            return Ok(value);
        }
        let exit_status = child.as_mut().and_then(|child| child.try_wait().ok().flatten());
        if let Some(status) = exit_status {
            bail!("{name} exited: {status}");
        }
        ensure!(start.elapsed() < START_TIMEOUT, "{name} is not ready after {START_TIMEOUT:?}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
