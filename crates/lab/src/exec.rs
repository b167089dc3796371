//! Runs commands on a node or in the client namespace.
//!
//! On a node, the command joins all of the node's namespaces. Joining a PID namespace takes effect only after another
//! fork, so the intermediate process `__enter` starts the command and forwards its exit code.
//!
//! The *client* simulates a user's machine. It consists only of a network namespace and the lab's hosts file.

use std::ffi::{OsStr, OsString};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::sched::CloneFlags;
use nix::sys::signal::{SigSet, Signal};

use crate::binaries::search_path_with_sbin;
use crate::cgroup::CgroupHierarchy;
use crate::child_setup::{ChildSetup, unblock_signals};
use crate::error::{LabError, Result};
use crate::netns::{self, CLIENT};
use crate::node::AGENT_CGROUP;
use crate::preload::PreloadSettings;
use crate::state::{LabNode, LabPaths, LabState};
use crate::switch::LabSwitch;

const EXIT_NOT_FOUND: i32 = 127;

/// The location in which a command runs: the client namespace or a named node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExecTarget<'a> {
    Client,
    Node(&'a str),
}

impl<'a> From<&'a str> for ExecTarget<'a> {
    fn from(name: &'a str) -> Self {
        if name == CLIENT { Self::Client } else { Self::Node(name) }
    }
}

impl<'a> From<&'a String> for ExecTarget<'a> {
    fn from(name: &'a String) -> Self {
        Self::from(name.as_str())
    }
}

/// Builds a command that runs in `target`. It inherits the standard streams unless the caller overrides them.
pub(crate) fn build_command<S: AsRef<OsStr>>(
    state: &LabState,
    paths: &LabPaths,
    cgroups: &CgroupHierarchy,
    target: ExecTarget<'_>,
    argv: &[S],
) -> Result<Command> {
    let [program, args @ ..] = argv else {
        return Err(LabError::BadOption {
            option: "command",
            value: String::new(),
            fix: "give a command after --",
        });
    };
    let mut command = match target {
        ExecTarget::Client => {
            let mut command = Command::new(program);
            command.args(args);
            client_setup(state, paths, cgroups)?.apply(&mut command);
            command
        }
        ExecTarget::Node(name) => {
            let mut command = Command::new(&state.helper_binary);
            command.args(["lab", "__enter", "--"]).arg(program).args(args);
            let node = state.node(name)?;
            node_setup(state, cgroups, node)?.apply(&mut command);
            command.envs(
                PreloadSettings { clock_offset_ms: node.clock_offset_ms, can_delay_syncs: false }
                    .env_vars(),
            );
            command
        }
    };
    command
        .env("CLUSTERCTL_CONTEXT_FILE", paths.client_context_file())
        .env("PATH", search_path(&state.bin_dir));
    Ok(command)
}

fn client_setup(
    state: &LabState,
    paths: &LabPaths,
    cgroups: &CgroupHierarchy,
) -> Result<ChildSetup> {
    let switch = LabSwitch::new(&state.name);
    switch.require_exists()?;
    let namespace = netns::path(&switch.namespace(CLIENT));
    let cgroup = cgroups.create(&state.name, CLIENT, AGENT_CGROUP)?;
    ChildSetup::default()
        .join_cgroup(&cgroup)?
        .join_namespace(&namespace, CloneFlags::CLONE_NEWNET)?
        .bind_mount(&paths.hosts_file(), Path::new("/etc/hosts"))
}

fn node_setup(state: &LabState, cgroups: &CgroupHierarchy, node: &LabNode) -> Result<ChildSetup> {
    let Some(init) = node.running_init() else {
        let fix = "start it first";
        return Err(LabError::WrongNodeState { node: node.name.clone(), state: "stopped", fix });
    };
    if cgroups.is_frozen(&state.name, &node.name) {
        return Err(LabError::WrongNodeState {
            node: node.name.clone(),
            state: "paused",
            fix: "resume it first",
        });
    }
    let cgroup = cgroups.create(&state.name, &node.name, AGENT_CGROUP)?;
    let namespace = |kind: &str| PathBuf::from(format!("/proc/{}/ns/{kind}", init.pid));
    // Join the mount namespace last, because it changes how paths resolve.
    ChildSetup::default()
        .join_cgroup(&cgroup)?
        .join_namespace(&namespace("net"), CloneFlags::CLONE_NEWNET)?
        .join_namespace(&namespace("uts"), CloneFlags::CLONE_NEWUTS)?
        .join_namespace(&namespace("pid"), CloneFlags::CLONE_NEWPID)?
        .join_namespace(&namespace("mnt"), CloneFlags::CLONE_NEWNS)
}

/// Returns a `PATH` that starts with `bin_dir`, so that `lab exec client -- clusterctl` runs this lab's binary.
fn search_path(bin_dir: &Path) -> OsString {
    let mut path = bin_dir.as_os_str().to_owned();
    path.push(":");
    path.push(search_path_with_sbin());
    path
}

/// Entry point of `__enter -- COMMAND…`. Runs the command in the PID namespace that this process has joined. Returns
/// its exit code, or 128 plus the number of the signal that killed it.
pub fn enter_main(args: &[String]) -> i32 {
    let argv = args.strip_prefix(&["--".to_owned()]).unwrap_or(args);
    let [program, args @ ..] = argv else {
        eprintln!("lab: no command given");
        return 2;
    };
    // Ctrl-C also reaches the command, which is in the same process group. Block it here, so that this process survives
    // to report the exit status.
    let mut terminal_signals = SigSet::empty();
    terminal_signals.add(Signal::SIGINT);
    terminal_signals.add(Signal::SIGQUIT);
    if let Err(errno) = terminal_signals.thread_block() {
        eprintln!("lab: blocking signals: {errno}");
        return 1;
    }
    let mut command = Command::new(program);
    command.args(args);
    unblock_signals(&mut command);
    match command.status() {
        Ok(status) => status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0)),
        Err(error) => {
            eprintln!("lab: running {program}: {error}");
            EXIT_NOT_FOUND
        }
    }
}
