//! Powers individual nodes on and off, and controls their agents. A node's *agent* is its manager or worker daemon.

use std::fs;
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::mount::{MsFlags, mount};
use nix::sched::CloneFlags;
use nix::sys::signal::Signal;
use nix::sys::stat::Mode;

use crate::binaries::missing_binary_error;
use crate::cgroup::{CgroupHierarchy, node_path};
use crate::child_setup::ChildSetup;
use crate::error::{LabError, Result};
use crate::init::{InitFiles, InitSpec};
use crate::mount_table::is_mount_point;
use crate::netns;
use crate::process::{NodeProcess, ProcessHandle, innermost_pid, wait_for};
use crate::relay::{LaneRule, RelayConfig};
use crate::state::{LabNode, LabPaths, LabState, write_root_only};
use crate::switch::LabSwitch;

/// Name of the leaf cgroup of the agent and its shims. Containers use [`CONTAINERS_CGROUP`].
pub(crate) const AGENT_CGROUP: &str = "agent";
const CONTAINERS_CGROUP: &str = "ctr";
const AGENT_TIMEOUT: Duration = Duration::from_secs(5);

/// Performs low-level operations on the nodes of one lab.
pub(crate) struct NodeDriver<'a> {
    pub paths: &'a LabPaths,
    pub cgroups: &'a CgroupHierarchy,
    pub switch: &'a LabSwitch,
}

/// Returns the parent cgroup for a node's containers, which is passed to the runtime.
pub(crate) fn container_cgroup(lab: &str, node: &str) -> String {
    format!("/{}/{CONTAINERS_CGROUP}", node_path(lab, node))
}

impl NodeDriver<'_> {
    fn init_files(&self, node: &str) -> InitFiles {
        InitFiles::new(&self.paths.node_dir(node))
    }

    /// Powers a node on: creates its namespaces and veth pairs, and starts its init process, which starts the agent.
    pub fn power_on(&self, state: &LabState, name: &str) -> Result<ProcessHandle> {
        let node = state.node(name)?;
        let program = state.helper_binary.display().to_string();
        if !state.helper_binary.is_file() {
            let fix = "the lab was created with this program; put it back, or remove the lab with `clusterctl lab down`";
            return Err(missing_binary_error(&program, fix));
        }
        self.switch.attach(name, node.original_address(), &node.interfaces())?;
        let cgroup = self.cgroups.create(&state.name, name, AGENT_CGROUP)?;
        self.cgroups.create(&state.name, name, CONTAINERS_CGROUP)?;
        let spec_path = self.write_spec(state, node)?;
        let mut command = Command::new(&state.helper_binary);
        command
            .args(["lab", "__node-init"])
            .arg(&spec_path)
            .env_clear()
            .current_dir("/")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let new_namespaces =
            CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWUTS | CloneFlags::CLONE_NEWPID;
        ChildSetup::default()
            .new_session()
            .join_cgroup(&cgroup)?
            .join_namespace(&netns::path(&self.switch.namespace(name)), CloneFlags::CLONE_NEWNET)?
            .unshare(new_namespaces)
            .apply(&mut command);
        let output = command.output().map_err(|source| LabError::Spawn { program, source })?;
        let stdout = String::from_utf8_lossy(&output.stdout);
        let start_error = |reason: &str| LabError::StartFailed {
            node: name.to_owned(),
            reason: reason.to_owned(),
        };
        if let Some(reason) = stdout.lines().find_map(|line| line.strip_prefix("error ")) {
            return Err(start_error(reason));
        }
        if !stdout.lines().any(|line| line == "ready") {
            return Err(start_error(&format!(
                "process 1 ended early ({}): {}",
                output.status,
                stdout.trim()
            )));
        }
        let pid = stdout.lines().find_map(|line| line.strip_prefix("pid ")?.parse().ok());
        pid.and_then(ProcessHandle::from_pid).ok_or_else(|| start_error("process 1 is gone"))
    }

    fn write_spec(&self, state: &LabState, node: &LabNode) -> Result<PathBuf> {
        let dir = self.paths.node_dir(&node.name);
        fs::create_dir_all(&dir).map_err(|source| LabError::file("creating", &dir, source))?;
        self.mount_disk(state, &node.name)?;
        let files = self.init_files(&node.name);
        for stale in [&files.pid, &files.exit] {
            remove_if_exists(stale)?;
        }
        match nix::unistd::mkfifo(&files.control, Mode::S_IRUSR | Mode::S_IWUSR) {
            Ok(()) | Err(nix::Error::EEXIST) => {}
            Err(errno) => return Err(LabError::file("creating", files.control, errno.into())),
        }
        let spec = InitSpec {
            node: node.name.clone(),
            argv: node.argv.clone(),
            env: node.env.clone(),
            clock_offset_ms: node.clock_offset_ms,
            can_delay_syncs: state.disk_size(node.role).is_some(),
            sandbox_data_dir: node.confined.then(|| self.paths.data_dir(&node.name)),
            log: self.paths.log_file(&node.name),
            hosts: self.paths.hosts_file(),
            files,
        };
        let path = dir.join("init.json");
        let text = serde_json::to_vec(&spec)
            .map_err(|source| LabError::InvalidJson { path: path.clone(), source })?;
        write_root_only(&path, &text)?;
        Ok(path)
    }

    /// Mounts a tmpfs as the node's data directory, if the node has a size-limited disk. The mount survives power-offs.
    fn mount_disk(&self, state: &LabState, name: &str) -> Result<()> {
        let Some(bytes) = state.disk_size(state.node(name)?.role) else { return Ok(()) };
        let path = self.paths.data_dir(name);
        fs::create_dir_all(&path).map_err(|source| LabError::file("creating", &path, source))?;
        if is_mount_point(&path) {
            return Ok(());
        }
        let options = format!("size={bytes},mode=700");
        let fs_type = Some("tmpfs");
        mount(fs_type, &path, fs_type, MsFlags::empty(), Some(options.as_str()))
            .map_err(|errno| LabError::file("mounting a disk at", path, errno.into()))
    }

    /// Powers a node off. The veth pairs are deleted before the processes are killed, so that peers do not see the
    /// sockets close. Succeeds if the node is already off or only partly started.
    pub fn power_off(&self, lab: &str, name: &str, init: Option<ProcessHandle>) -> Result<()> {
        self.switch.detach(name)?;
        if let Some(init) = init {
            init.kill()?;
        }
        self.cgroups.destroy(lab, Some(name))?;
        self.switch.remove_namespace(name)?;
        let files = self.init_files(name);
        remove_if_exists(&files.pid)
    }

    /// Returns the agent process of a node, or `None` if the agent is not running.
    pub fn find_agent_process(&self, lab: &str, name: &str) -> Result<Option<NodeProcess>> {
        let Ok(text) = fs::read_to_string(self.init_files(name).pid) else {
            return Ok(None);
        };
        let Ok(ns_pid) = text.trim().parse::<i32>() else {
            return Ok(None);
        };
        let mut processes = self.cgroups.processes(lab, name)?.into_iter();
        // Also match the cgroup, because containers have nested PID namespaces that reuse the same pids.
        Ok(processes.find(|process| {
            process.cgroup == AGENT_CGROUP && innermost_pid(process.pid) == Some(ns_pid)
        }))
    }

    /// Sends SIGKILL to the agent only. Containers and shims keep running.
    pub fn kill_agent(&self, lab: &str, name: &str) -> Result<()> {
        let Some(agent) = self
            .find_agent_process(lab, name)?
            .and_then(|agent| ProcessHandle::from_pid(agent.pid))
        else {
            return Ok(());
        };
        agent.kill()?;
        let has_exited = || (!self.init_files(name).pid.exists()).then_some(());
        wait_for(AGENT_TIMEOUT, has_exited)
            .ok_or_else(|| self.agent_timeout_error(name, "the exit of the agent"))
    }

    /// Sends a signal to the agent only. Succeeds if the agent is not running.
    pub fn signal_agent(&self, lab: &str, name: &str, signal: Signal) -> Result<()> {
        match self
            .find_agent_process(lab, name)?
            .and_then(|agent| ProcessHandle::from_pid(agent.pid))
        {
            Some(agent) => agent.signal(signal),
            None => Ok(()),
        }
    }

    /// Starts a relay, the process that applies link shaping, and inserts it between the node's switch port and the
    /// bridge.
    pub fn start_relay(
        &self,
        state: &LabState,
        name: &str,
        lanes: Vec<LaneRule>,
    ) -> Result<ProcessHandle> {
        let (port, trunk) = self.switch.divert_to_relay(name)?;
        let config = RelayConfig { port, trunk, seed: relay_seed(name), lanes };
        let path = self.paths.node_dir(name).join("relay.json");
        let text = serde_json::to_vec(&config)
            .map_err(|source| LabError::InvalidJson { path: path.clone(), source })?;
        write_root_only(&path, &text)?;
        let mut command = Command::new(&state.helper_binary);
        command
            .args(["lab", "__relay"])
            .arg(&path)
            .env_clear()
            .current_dir("/")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let cgroup = self.cgroups.create(&state.name, "relay", AGENT_CGROUP)?;
        let namespace = netns::path(&self.switch.namespace("switch"));
        ChildSetup::default()
            .new_session()
            .join_cgroup(&cgroup)?
            .join_namespace(&namespace, CloneFlags::CLONE_NEWNET)?
            .apply(&mut command);
        let program = state.helper_binary.display().to_string();
        let spawn_error = |source| LabError::Spawn { program: program.clone(), source };
        let mut child = command.spawn().map_err(spawn_error)?;
        let mut output = String::new();
        if let Some(mut stdout) = child.stdout.take() {
            io::Read::read_to_string(&mut stdout, &mut output).map_err(spawn_error)?;
        }
        let relay = i32::try_from(child.id()).ok().and_then(ProcessHandle::from_pid);
        // Reap the relay on a background thread, so that it does not remain a zombie in a long-lived process.
        std::thread::spawn(move || child.wait());
        match relay {
            Some(relay) if output.lines().any(|line| line == "ready") => Ok(relay),
            _ => Err(LabError::StartFailed {
                node: format!("the relay of {name}"),
                reason: output.trim().to_owned(),
            }),
        }
    }

    /// Restarts the agent of a running node. Succeeds if the agent is already running.
    pub fn start_agent(&self, lab: &str, name: &str) -> Result<()> {
        self.send_start(name)?;
        let started = wait_for(AGENT_TIMEOUT, || match self.find_agent_process(lab, name) {
            Ok(None) => None,
            Ok(Some(_)) => Some(Ok(())),
            Err(error) => Some(Err(error)),
        });
        started.unwrap_or_else(|| Err(self.agent_timeout_error(name, "the start of the agent")))
    }

    /// Starts the agent and waits for its exit status. Returns `None` if it is still running after `timeout`.
    pub fn start_agent_until_exit(&self, name: &str, timeout: Duration) -> Result<Option<String>> {
        let files = self.init_files(name);
        remove_if_exists(&files.exit)?;
        self.send_start(name)?;
        let exit_status =
            || (!files.pid.exists()).then(|| fs::read_to_string(&files.exit).ok()).flatten();
        Ok(wait_for(timeout, exit_status))
    }

    fn send_start(&self, name: &str) -> Result<()> {
        let control = self.init_files(name).control;
        let opened = fs::File::options().read(true).write(true).open(&control);
        opened
            .and_then(|mut fifo| fifo.write_all(b"start\n"))
            .map_err(|source| LabError::file("writing", control, source))
    }

    /// Returns the exit status of the node's agent, if the agent has exited.
    pub fn agent_exit_status(&self, name: &str) -> Option<String> {
        let files = self.init_files(name);
        if files.pid.exists() {
            return None;
        }
        fs::read_to_string(files.exit).ok()
    }

    fn agent_timeout_error(&self, name: &str, operation: &str) -> LabError {
        let detail = format!("see {}", self.paths.log_file(name).display());
        LabError::TimedOut {
            operation: format!("{operation} of {name}"),
            timeout: AGENT_TIMEOUT,
            detail,
        }
    }
}

/// Derives a relay's random seed from the node's name, so that it differs between nodes and is the same in every run.
fn relay_seed(name: &str) -> u64 {
    name.bytes().fold(0, |seed: u64, byte| seed.wrapping_mul(257).wrapping_add(byte.into()))
}

fn remove_if_exists(path: &std::path::Path) -> Result<()> {
    match fs::remove_file(path) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            Err(LabError::file("removing", path, source))
        }
        _ => Ok(()),
    }
}
