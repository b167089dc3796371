//! The init process (PID 1) of a node: its two-stage start and the mounts that it sets up. The *agent* is the node's
//! manager or worker daemon, and the *helper* is the binary with the hidden lab commands, normally `clusterctl`.
//!
//! *Flow.* The lab starts the helper as `__node-init SPEC`, where `SPEC` is the path of an [`InitSpec`] in JSON. This
//! first stage runs in the node's network namespace and cgroup, with new mount, UTS and PID namespaces. Only its
//! children enter the new PID namespace, so it spawns itself again with `--first`, prints the child's pid for the lab,
//! and exits.
//!
//! The child is PID 1 of the node. It mounts a private /proc, /sys, /run and hosts file over the host's, starts the
//! agent and prints `ready`. After that it only reaps children and waits for `start` on a FIFO.
//!
//! *Guarantees.* Init never restarts the agent on its own. When init dies, the kernel kills every process of the node,
//! which simulates a power-off. The node's mounts, including the run directory, disappear at the same moment. Each
//! start has a new boot id, so agents observe a reboot.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::stat::{Mode, umask};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

use crate::child_setup::unblock_signals;
use crate::preload::PreloadSettings;

const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";

/// Configuration of a node's init process. The lab writes it next to the node's data directory.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct InitSpec {
    pub node: String,
    pub argv: Vec<String>,
    pub env: Vec<(String, String)>,
    #[serde(default)]
    pub clock_offset_ms: i64,
    #[serde(default)]
    pub can_delay_syncs: bool,
    /// If set, the agent runs sandboxed, with this path as its data directory.
    #[serde(default)]
    #[serde(rename = "confined")]
    pub sandbox_data_dir: Option<PathBuf>,
    pub log: PathBuf,
    pub hosts: PathBuf,
    pub files: InitFiles,
}

impl InitSpec {
    fn preload(&self) -> PreloadSettings {
        PreloadSettings {
            clock_offset_ms: self.clock_offset_ms,
            can_delay_syncs: self.can_delay_syncs,
        }
    }
}

/// The files through which the lab communicates with a node's init process.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct InitFiles {
    /// A FIFO. Writing the line `start` to it starts the agent, unless the agent is running.
    pub control: PathBuf,
    /// Contains the agent's pid in the node's PID namespace while the agent runs.
    pub pid: PathBuf,
    /// Contains the agent's last exit status.
    pub exit: PathBuf,
    pub boot_id: PathBuf,
}

impl InitFiles {
    pub fn new(node_dir: &Path) -> Self {
        Self {
            control: node_dir.join("control"),
            pid: node_dir.join("agent.pid"),
            exit: node_dir.join("agent.exit"),
            boot_id: node_dir.join("boot_id"),
        }
    }
}

/// Entry point of `__node-init [--first] SPEC`. Returns the exit code.
pub fn node_init_main(args: &[String]) -> i32 {
    let result = match args {
        [flag, spec_path] if flag == "--first" => run_init(Path::new(spec_path)),
        [spec_path] => spawn_init(spec_path),
        _ => Err(io::Error::new(io::ErrorKind::InvalidInput, "usage: __node-init SPEC")),
    };
    match result {
        Ok(()) => 0,
        Err(error) => {
            // The lab reads stdout and reports this line as the error.
            print_line(&format!("error {error}"));
            1
        }
    }
}

/// Prints a line for the lab. Write errors are ignored: the lab may have closed the pipe, which must not stop the node.
fn print_line(line: &str) {
    let _ = writeln!(io::stdout().lock(), "{line}");
}

fn spawn_init(spec_path: &str) -> io::Result<()> {
    let program = std::env::current_exe()?;
    let child = Command::new(program).args(["lab", "__node-init", "--first", spec_path]).spawn()?;
    print_line(&format!("pid {}", child.id()));
    Ok(())
}

fn run_init(path: &Path) -> io::Result<()> {
    let spec: InitSpec = serde_json::from_slice(&fs::read(path)?)?;
    // Use systemd's default. With a stricter umask of the user, the manager could not traverse its mount points.
    umask(Mode::from_bits_truncate(0o022));
    nix::unistd::sethostname(&spec.node)?;
    prepare_mounts(&spec)
        .map_err(|error| io::Error::other(format!("preparing mounts: {error}")))?;
    // Raise the limit as a service manager would: containers and connections need many file descriptors.
    let (_, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit)?;

    let mut sigchld = SigSet::empty();
    sigchld.add(Signal::SIGCHLD);
    sigchld.thread_block()?;
    let signals = SignalFd::with_flags(&sigchld, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
    // A FIFO that is opened for reading and writing never reports EOF when its other writers close it.
    let mut control = File::options().read(true).write(true).open(&spec.files.control)?;
    let mut agent = AgentProcess { spec: &spec, pid: None };
    agent.start()?;
    print_line("ready");
    close_output()?;

    loop {
        let (woken_by_signal, woken_by_control) = {
            let mut poll_fds = [
                PollFd::new(signals.as_fd(), PollFlags::POLLIN),
                PollFd::new(control.as_fd(), PollFlags::POLLIN),
            ];
            match poll(&mut poll_fds, PollTimeout::NONE) {
                Ok(_) => {}
                Err(nix::Error::EINTR) => continue,
                Err(errno) => return Err(errno.into()),
            }
            (poll_fds[0].any().unwrap_or(false), poll_fds[1].any().unwrap_or(false))
        };
        if woken_by_signal {
            while signals.read_signal()?.is_some() {}
        }
        agent.reap()?;
        if woken_by_control {
            let mut command = [0u8; 64];
            let count = control.read(&mut command)?;
            if command[..count].starts_with(b"start") {
                agent.start()?;
            }
        }
    }
}

/// Closes the pipe to the lab, which reads it until EOF.
fn close_output() -> io::Result<()> {
    let null = File::options().read(true).write(true).open("/dev/null")?;
    nix::unistd::dup2_stdin(&null)?;
    nix::unistd::dup2_stdout(&null)?;
    Ok(())
}

struct AgentProcess<'a> {
    spec: &'a InitSpec,
    pid: Option<Pid>,
}

impl AgentProcess<'_> {
    fn start(&mut self) -> io::Result<()> {
        if self.pid.is_some() {
            return Ok(());
        }
        let log = File::options().create(true).append(true).open(&self.spec.log)?;
        let Some((program, args)) = self.spec.argv.split_first() else {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "no agent to start"));
        };
        let mut command = match &self.spec.sandbox_data_dir {
            Some(data_dir) => {
                // `__confine` executes the agent, so the pid stays the same.
                let mut command = Command::new(std::env::current_exe()?);
                command.args(["lab", "__confine"]).arg(data_dir).args(["--", program]);
                command
            }
            None => Command::new(program),
        };
        command
            .args(args)
            .env_clear()
            .envs(self.spec.env.iter().map(|(name, value)| (name, value)))
            .envs(self.spec.preload().env_vars())
            .envs(self.spec.sandbox_data_dir.iter().map(|data_dir| ("HOME", data_dir)))
            .current_dir("/")
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        unblock_signals(&mut command);
        let child = command
            .spawn()
            .map_err(|error| io::Error::other(format!("starting {program}: {error}")))?;
        let pid = i32::try_from(child.id()).map_err(io::Error::other)?;
        // The child handle is not waited on, because init reaps all processes in `reap`.
        self.pid = Some(Pid::from_raw(pid));
        write_atomic(&self.spec.files.pid, &pid.to_string())
    }

    fn reap(&mut self) -> io::Result<()> {
        loop {
            let status = match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
                Ok(WaitStatus::StillAlive) | Err(nix::Error::ECHILD) => return Ok(()),
                Ok(status) => status,
                Err(nix::Error::EINTR) => continue,
                Err(errno) => return Err(errno.into()),
            };
            if status.pid().is_none() || status.pid() != self.pid {
                continue;
            }
            let description = match status {
                WaitStatus::Exited(_, code) => format_exit_status(code),
                WaitStatus::Signaled(_, signal, _) => format!("killed by {signal}"),
                _ => continue,
            };
            self.pid = None;
            write_atomic(&self.spec.files.exit, &description)?;
            fs::remove_file(&self.spec.files.pid)?;
        }
    }
}

/// Replaces a file atomically, so that readers that poll it never see partial content.
fn write_atomic(path: &Path, text: &str) -> io::Result<()> {
    let temp_path = path.with_extension("partial");
    fs::write(&temp_path, text)?;
    fs::rename(temp_path, path)
}

/// Sets up the node's private mounts: /proc, /sys, an empty /run, and a hosts file that lists the other nodes.
fn prepare_mounts(spec: &InitSpec) -> io::Result<()> {
    let none = None::<&str>;
    let restricted = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    // With slave propagation, the node's mounts do not reach the host, but the host's unmounts reach the node.
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)?;
    // The node inherits the mounts of other nodes' network namespace files, which would keep these namespaces alive.
    if let Ok(entries) = fs::read_dir("/run/netns") {
        for entry in entries.flatten() {
            let _ = umount2(&entry.path(), MntFlags::MNT_DETACH);
        }
    }
    mount(Some("proc"), "/proc", Some("proc"), restricted, none)?;
    mount(
        Some("tmpfs"),
        "/run",
        Some("tmpfs"),
        MsFlags::MS_NOSUID | MsFlags::MS_NODEV,
        Some("mode=755"),
    )?;
    for dir in ["/run/netns", "/run/lock", "/run/cgroup"] {
        fs::create_dir(dir)?;
    }
    // A new sysfs shows this namespace's interfaces but hides the cgroup mounts, so preserve them with a bind mount.
    let recursive = MsFlags::MS_BIND | MsFlags::MS_REC;
    mount(Some("/sys/fs/cgroup"), "/run/cgroup", none, recursive, none)?;
    // If the old cgroup mounts stayed below the new sysfs, the node and each of its containers would have every cgroup
    // mount twice. Unmounting may fail if the host is itself a container.
    let _ = umount2("/sys/fs/cgroup", MntFlags::MNT_DETACH);
    mount(Some("sysfs"), "/sys", Some("sysfs"), restricted, none)?;
    mount(Some("/run/cgroup"), "/sys/fs/cgroup", none, recursive, none)?;
    umount2("/run/cgroup", MntFlags::MNT_DETACH)?;
    fs::remove_dir("/run/cgroup")?;
    mount(Some(&spec.hosts), "/etc/hosts", none, MsFlags::MS_BIND, none)?;
    spec.preload().install()?;
    // With the host's boot id, a restarted node would not detect that it was powered off.
    let boot_id = fs::read_to_string("/proc/sys/kernel/random/uuid")?;
    write_atomic(&spec.files.boot_id, &boot_id)?;
    mount(Some(&spec.files.boot_id), BOOT_ID_PATH, none, MsFlags::MS_BIND, none)?;
    // Use shared propagation, as systemd does, so that later mounts appear in mount namespaces that were created
    // earlier.
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SHARED, none)?;
    Ok(())
}

/// Returns the content of the exit file for an agent that exited with `code`.
pub(crate) fn format_exit_status(code: i32) -> String {
    format!("exited with code {code}")
}
