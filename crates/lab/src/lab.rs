//! The public API of a lab: a whole cluster on one host, with simulated hosts as its nodes. A node's *agent* is its
//! manager or worker daemon.
//!
//! A `Lab` stores only its location. Every call reads `lab.json`, and changes are made under a lock, so a test and a
//! concurrent `clusterctl lab` see the same state.

mod address_change;
mod disk;
mod faults;
mod link_shaping;
mod rejoin;
mod restart;
mod startup_wait;
mod status;

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Output, Stdio};

use crate::bringup;
use crate::cgroup::CgroupHierarchy;
use crate::error::{LabError, Result};
use crate::exec::{self, ExecTarget};
use crate::netns::{self, CLIENT};
use crate::node::NodeDriver;
use crate::options::{LabMachine, LabOptions, validate_name};
use crate::port_forward;
use crate::process::NodeProcess;
use crate::role::NodeRole;
use crate::state::{LabPaths, LabState};
use crate::switch::LabSwitch;
use crate::teardown;

pub use self::startup_wait::StartupReport;
pub use self::status::{NodeState, NodeStatus};

/// A handle to an existing lab.
#[derive(Debug)]
pub struct Lab {
    name: String,
    paths: LabPaths,
    cgroups: CgroupHierarchy,
}

impl Lab {
    /// Creates the lab and returns when every node is ready. On failure the lab is removed, and the error includes the
    /// tail of the relevant log.
    pub fn up(options: &LabOptions) -> Result<Self> {
        bringup::up(options)
    }

    /// Creates only the simulated hosts, for benchmarks of third-party software. `argv` returns the command that each
    /// host runs instead of a cluster daemon. Returns once all hosts have started, without waiting for readiness.
    pub fn up_hosts_only(
        options: &LabOptions,
        argv: impl Fn(&LabMachine<'_>) -> Vec<String>,
    ) -> Result<Self> {
        bringup::up_hosts_only(options, argv)
    }

    /// Opens the lab `name` under [`crate::default_labs_dir`].
    pub fn open(name: &str) -> Result<Self> {
        Self::open_in(&crate::default_labs_dir(), name)
    }

    /// Opens the lab `name` under `labs_dir`.
    pub fn open_in(labs_dir: &Path, name: &str) -> Result<Self> {
        let lab = Self::locate(labs_dir, name)?;
        lab.load()?;
        Ok(lab)
    }

    /// Returns a handle to a lab that may not exist yet.
    pub(crate) fn locate(labs_dir: &Path, name: &str) -> Result<Self> {
        require_root()?;
        validate_name(name)?;
        let paths = LabPaths { root: labs_dir.join(name) };
        Ok(Self { name: name.to_owned(), paths, cgroups: CgroupHierarchy::detect()? })
    }

    /// Returns the names of the labs under `labs_dir`.
    pub fn names_in(labs_dir: &Path) -> Vec<String> {
        let entries = fs::read_dir(labs_dir).into_iter().flatten().flatten();
        let mut names: Vec<_> = entries
            .filter(|entry| entry.path().join("lab.json").is_file())
            .filter_map(|entry| entry.file_name().into_string().ok())
            .filter(|name| validate_name(name).is_ok())
            .collect();
        names.sort();
        names
    }

    /// Returns all labs under `labs_dir`, including incomplete labs.
    pub fn all_in(labs_dir: &Path) -> Result<Vec<Self>> {
        // Without root, the directory would wrongly appear to be empty.
        require_root()?;
        Self::names_in(labs_dir).iter().map(|name| Self::locate(labs_dir, name)).collect()
    }

    /// Removes the lab's processes, namespaces, cgroups, mounts and directory.
    pub fn down(self) -> Result<()> {
        teardown::remove(&self)
    }

    /// Removes the lab `name`, even if it is incomplete. Succeeds if the lab does not exist.
    pub fn remove_in(labs_dir: &Path, name: &str) -> Result<()> {
        teardown::remove(&Self::locate(labs_dir, name)?)
    }

    /// Lists the remaining cgroups, namespaces, mounts and directory of the lab `name`. The list is empty after a
    /// successful `down`.
    pub fn leftovers_in(labs_dir: &Path, name: &str) -> Result<Vec<String>> {
        let lab = Self::locate(labs_dir, name)?;
        Ok(teardown::list_leftovers(name, lab.dir(), lab.cgroups.leftover_dirs(name)))
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn dir(&self) -> &Path {
        &self.paths.root
    }

    /// Returns the path of the context file for programs on the host, which lists the forwarded loopback ports.
    pub fn context_file(&self) -> PathBuf {
        self.paths.context_file()
    }

    /// Returns the path of the context file for programs in the client namespace, which simulates a user's machine.
    pub fn client_context_file(&self) -> PathBuf {
        self.paths.client_context_file()
    }

    /// Returns the path of the log file of the node's agent.
    pub fn log_path(&self, node: &str) -> PathBuf {
        self.paths.log_file(node)
    }

    /// Returns the lines of all nodes' panic records (`cluster_daemon::panics`), each prefixed with its node's name.
    pub fn panics(&self) -> Vec<String> {
        let node_panics = |name: &str| {
            let record = std::fs::read_to_string(self.data_path(name).join("panics.log"));
            let text = record.unwrap_or_default();
            text.lines().map(|line| format!("{name}: {line}")).collect::<Vec<_>>()
        };
        // A lab that was removed has no nodes.
        let nodes = self.load().map(|state| state.nodes).unwrap_or_default();
        nodes.iter().flat_map(|node| node_panics(&node.name)).collect()
    }

    /// Returns the data directory of the node's agent.
    pub fn data_path(&self, node: &str) -> PathBuf {
        self.paths.data_dir(node)
    }

    /// Returns the agent's last exit code or signal, or `None` if the agent is running.
    pub fn agent_exit_status(&self, node: &str) -> Result<Option<String>> {
        self.load()?.node(node)?;
        Ok(self.with_driver(|driver| driver.agent_exit_status(node)))
    }

    /// Lists all processes of the node, including its containers, with their host pids.
    pub fn processes(&self, node: &str) -> Result<Vec<NodeProcess>> {
        self.load()?.node(node)?;
        self.cgroups.processes(&self.name, node)
    }

    /// Builds a command that runs on a node or in the client namespace. The caller spawns it.
    pub fn command<'a, S: AsRef<OsStr>>(
        &self,
        target: impl Into<ExecTarget<'a>>,
        argv: &[S],
    ) -> Result<Command> {
        exec::build_command(&self.load()?, &self.paths, &self.cgroups, target.into(), argv)
    }

    /// Runs a command to completion with inherited standard streams.
    pub fn exec<'a, S: AsRef<OsStr>>(
        &self,
        target: impl Into<ExecTarget<'a>>,
        argv: &[S],
    ) -> Result<ExitStatus> {
        let mut command = self.command(target, argv)?;
        command.status().map_err(|source| LabError::Spawn { program: program_name(argv), source })
    }

    /// Runs a command to completion and captures its output.
    pub fn exec_output<'a, S: AsRef<OsStr>>(
        &self,
        target: impl Into<ExecTarget<'a>>,
        argv: &[S],
    ) -> Result<Output> {
        let mut command = self.command(target, argv)?;
        command.stdin(Stdio::null());
        command.output().map_err(|source| LabError::Spawn { program: program_name(argv), source })
    }

    /// Runs `action` on a new thread in the target's network namespace, and returns its result. Sockets that are
    /// created there stay in that namespace, so tests can connect to nodes without a process for each request.
    pub fn in_netns<'a, T: Send + 'static>(
        &self,
        target: impl Into<ExecTarget<'a>>,
        action: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T> {
        let name = match target.into() {
            ExecTarget::Client => CLIENT,
            ExecTarget::Node(name) => {
                self.require_running(name)?;
                name
            }
        };
        netns::run_in(&LabSwitch::new(&self.name).namespace(name), move || Ok(action()))
    }

    /// Imports an image archive on every running worker, several workers at a time.
    pub fn load_image(&self, archive: &Path) -> Result<()> {
        let archive = fs::canonicalize(archive)
            .map_err(|source| LabError::file("opening", archive, source))?;
        let state = self.load()?;
        let workers = state
            .nodes
            .iter()
            .filter(|node| node.role == NodeRole::Worker && node.running_init().is_some());
        let workers: Vec<_> = workers.map(|node| node.name.as_str()).collect();
        for batch in workers.chunks(4) {
            let loaded: Vec<Result<()>> = std::thread::scope(|scope| {
                let load = |node: &str| self.load_image_on(&state, node, &archive);
                let threads: Vec<_> =
                    batch.iter().map(|node| scope.spawn(move || load(node))).collect();
                threads
                    .into_iter()
                    .map(|thread| {
                        thread.join().unwrap_or_else(|_| Err(panic_error("loading the image")))
                    })
                    .collect()
            });
            loaded.into_iter().collect::<Result<Vec<()>>>()?;
        }
        Ok(())
    }

    fn load_image_on(&self, state: &LabState, node: &str, archive: &Path) -> Result<()> {
        let worker_binary = state.bin_dir.join("cluster-worker");
        let data_dir = self.paths.data_dir(node);
        let argv: [&OsStr; 6] = [
            worker_binary.as_os_str(),
            "image".as_ref(),
            "load".as_ref(),
            "--data-dir".as_ref(),
            data_dir.as_os_str(),
            archive.as_os_str(),
        ];
        let output = self.exec_output(node, &argv)?;
        if output.status.success() {
            return Ok(());
        }
        let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        Err(LabError::Command {
            program: format!("cluster-worker image load on {node}"),
            status: output.status,
            stderr,
        })
    }

    /// Forwards a loopback address of the host to a port that the workers publish. Returns the bound address, which
    /// differs from `listen` if its port is 0.
    pub fn expose(&self, listen: SocketAddr, port: u16) -> Result<SocketAddr> {
        self.update(|driver, state| port_forward::expose(driver, state, listen, port))
    }

    /// Returns the forwarded host addresses, each with its published port.
    pub fn exposed_ports(&self) -> Result<Vec<(SocketAddr, u16)>> {
        Ok(self.load()?.exposed.iter().map(|exposed| (exposed.listen, exposed.port)).collect())
    }

    pub(crate) fn load(&self) -> Result<LabState> {
        self.paths.load()?.ok_or_else(|| {
            let base = self.paths.root.parent().unwrap_or(&self.paths.root).to_owned();
            LabError::NoSuchLab { name: self.name.clone(), existing: Self::names_in(&base), base }
        })
    }

    fn require_running(&self, node: &str) -> Result<()> {
        let state = self.load()?;
        if state.node(node)?.running_init().is_some() {
            return Ok(());
        }
        Err(LabError::WrongNodeState {
            node: node.to_owned(),
            state: "stopped",
            fix: "start it first",
        })
    }

    pub(crate) fn paths(&self) -> &LabPaths {
        &self.paths
    }

    pub(crate) fn cgroups(&self) -> &CgroupHierarchy {
        &self.cgroups
    }

    /// Calls `action` with the node driver, without locking or saving the lab's state.
    pub(crate) fn with_driver<T>(&self, action: impl FnOnce(&NodeDriver<'_>) -> T) -> T {
        let switch = LabSwitch::new(&self.name);
        action(&NodeDriver { paths: &self.paths, cgroups: &self.cgroups, switch: &switch })
    }

    /// Same as [`Self::update_without_network_check`], but fails if the lab's network does not exist.
    pub(crate) fn update<T>(
        &self,
        action: impl FnOnce(&NodeDriver<'_>, &mut LabState) -> Result<T>,
    ) -> Result<T> {
        self.update_without_network_check(|driver, state| {
            driver.switch.require_exists()?;
            action(driver, state)
        })
    }

    /// Modifies the lab under its lock, whether or not its network exists. The state is saved even if `action` fails,
    /// because its completed steps are not undone.
    pub(crate) fn update_without_network_check<T>(
        &self,
        action: impl FnOnce(&NodeDriver<'_>, &mut LabState) -> Result<T>,
    ) -> Result<T> {
        self.load()?;
        let _lock = self.paths.lock()?;
        let mut state = self.load()?;
        let result = self.with_driver(|driver| action(driver, &mut state));
        self.paths.save(&state)?;
        result
    }
}

pub(crate) fn require_root() -> Result<()> {
    if nix::unistd::geteuid().is_root() { Ok(()) } else { Err(LabError::NotRoot) }
}

fn panic_error(operation: &'static str) -> LabError {
    LabError::system(operation, "a node", io::Error::other("the thread panicked"))
}

fn program_name<S: AsRef<OsStr>>(argv: &[S]) -> String {
    argv.first().map_or_else(String::new, |program| program.as_ref().to_string_lossy().into_owned())
}
