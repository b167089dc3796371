//! Shim start-up: detaches from the worker, locks the container's directory, creates the container or adopts it from a
//! shim that died, and runs the event loop.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::time::{Duration, Instant};

use cluster_daemon::unix_time_ms;
use nix::fcntl::{FcntlArg, fcntl};
use nix::unistd::setsid;

use super::error::{ErrorContext as _, ShimError};
use crate::cgroup::CgroupHierarchies;
use crate::process::ProcessId;
use crate::shim::backend::ContainerHandle;
use crate::shim::exec_cgroup::ExecCgroup;
use crate::shim::external::{ExternalContainer, bundle_dir};
use crate::shim::files::{ContainerDir, IsolationRecord, StateRecord, read_json, write_json};
use crate::shim::output::OutputCollector;
use crate::shim::protocol::ShimReply;
use crate::shim::server::{InitProcess, ShimServer};
use crate::shim::youki::StdioFds;
use crate::shim::{OciBackend, ShimArgs, output, print_reply, rootfs};
use crate::spec::ContainerSpec;
use crate::status::ContainerState;
use crate::sys;

/// Maximum time that a failed create waits for its processes to leave the cgroup.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum time to wait for the directory's lock, which the shim of an earlier start attempt may hold briefly.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs the shim until the container exits.
pub fn run(args: &ShimArgs) -> Result<(), ShimError> {
    let dir = ContainerDir::new(&args.container_dir);
    detach().context("detach from the worker")?;
    let lock = acquire_lock(&dir).context(format_args!("lock {}", dir.path().display()))?;
    // Before modifying anything, check that the directory's `attempt` file still names this shim's start attempt. The
    // worker process that started this shim may have died, and the restarted worker may have replaced the directory
    // with a new one of the same name.
    let current_attempt = fs::read_to_string(dir.attempt_path()).unwrap_or_default();
    if current_attempt != args.attempt_id {
        return Err(ShimError::Refused(format!(
            "start {} was superseded by `{current_attempt}`",
            args.attempt_id
        )));
    }
    let listener =
        listen(&args.socket).context(format_args!("listen on {}", args.socket.display()))?;
    let spec: ContainerSpec = read_json(&dir.spec_path())
        .context("read the spec")?
        .ok_or_else(|| ShimError::refused("there is no spec.json"))?;
    let output = OutputCollector::open(&dir, spec.log).context("open the log")?;
    let hierarchies = CgroupHierarchies::detect().context("find the cgroup mounts")?;
    let signals = block_child_signal().context("block SIGCHLD")?;
    let existing_record: Option<StateRecord> =
        if args.adopt { read_json(&dir.state_path()).context("read the state")? } else { None };
    let oci_container_id = match &existing_record {
        Some(record) => record.oci_container_id.clone(),
        None => format!("{}.{:x}", spec.id, unix_time_ms()),
    };
    let cgroup_path = args.cgroup.clone();
    let IsolationRecord { command, first_host_id } = IsolationRecord::read(&dir, &spec)
        .ok_or_else(|| ShimError::refused("isolation.json does not match the container's spec"))?;
    let external = command.map(|command| ExternalContainer {
        command,
        bundle: bundle_dir(&args.socket),
        id: oci_container_id.clone(),
    });
    let console_socket = args.socket.with_extension("t");
    let cdi_dirs = args.cdi_dirs.clone();
    let handle = ContainerHandle {
        dir,
        spec,
        external,
        first_host_id,
        oci_container_id,
        cgroup_path,
        hierarchies,
        console_socket,
        cdi_dirs,
    };
    let (record, init) = match existing_record {
        Some(record) => {
            // Kill leftover execs, whose client connections closed with the previous shim. Dropping an `ExecCgroup`
            // kills its processes.
            drop(ExecCgroup::find_stale(&handle.hierarchies.cgroup(&handle.cgroup_path)));
            adopt(record)?
        }
        None if args.adopt => return Err(ShimError::refused("there is nothing to adopt")),
        None => create(&handle, &output)?,
    };
    print_reply(&ShimReply::Pid { pid: record.init.pid, at_unix_ms: record.created_unix_ms });
    redirect_stdout_to_null().context("close the pipe to the worker")?;
    let server = ShimServer::new(handle, record, init, output, listener, signals);
    let result = server.serve();
    let _ = fs::remove_file(&args.socket);
    drop(lock);
    result.context("serve")
}

/// Starts a new session, so that signals for the worker do not reach the shim. Also makes the shim a subreaper, so that
/// it inherits the processes that its short-lived helper forks leave behind.
fn detach() -> io::Result<()> {
    // This fails only for a process group leader, which a manually started shim may be.
    let _ = setsid();
    let _ = nix::sys::prctl::set_name(c"cluster-shim");
    nix::sys::prctl::set_child_subreaper(true)?;
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022));
    nix::unistd::setgroups(&[])?;
    // The OOM killer must not choose the shim. Containers set their own score.
    let _ = fs::write("/proc/self/oom_score_adj", "-999");
    std::env::set_current_dir("/")
}

/// Takes a POSIX record lock. Forks do not inherit such a lock, so it shows exactly whether this process is alive.
fn acquire_lock(dir: &ContainerDir) -> io::Result<File> {
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(dir.lock_path())?;
    let whole_file = nix::libc::flock {
        l_type: nix::libc::F_WRLCK as i16,
        l_whence: nix::libc::SEEK_SET as i16,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    };
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match fcntl(&file, FcntlArg::F_SETLK(&whole_file)) {
            Ok(_) => return Ok(file),
            // The holder may be a superseded shim that is about to exit.
            Err(_) if Instant::now() < deadline => std::thread::sleep(Duration::from_millis(1)),
            Err(_) => {
                let reason = "another shim has this container";
                return Err(io::Error::new(io::ErrorKind::AlreadyExists, reason));
            }
        }
    }
}

fn listen(path: &Path) -> io::Result<UnixListener> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(path)?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

fn block_child_signal() -> io::Result<nix::sys::signalfd::SignalFd> {
    use nix::sys::signal::{SigSet, Signal};
    use nix::sys::signalfd::{SfdFlags, SignalFd};
    let mut set = SigSet::empty();
    set.add(Signal::SIGCHLD);
    set.thread_block()?;
    Ok(SignalFd::with_flags(&set, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?)
}

fn create(
    handle: &ContainerHandle,
    output: &OutputCollector,
) -> Result<(StateRecord, InitProcess), ShimError> {
    let result = try_create(handle, output);
    if result.is_err() {
        // Every process that was started is in the cgroup. Kill them all.
        let cgroup = handle.hierarchies.cgroup(&handle.cgroup_path);
        for pid in cgroup.processes() {
            if let Ok(pidfd) = sys::pidfd_open(pid) {
                let _ = sys::pidfd_send_signal(std::os::fd::AsFd::as_fd(&pidfd), 9);
            }
        }
        while let Ok(status) =
            nix::sys::wait::waitpid(None, Some(nix::sys::wait::WaitPidFlag::WNOHANG))
        {
            if status == nix::sys::wait::WaitStatus::StillAlive {
                break;
            }
        }
        let _ = cgroup.remove(CLEANUP_TIMEOUT);
    }
    result
}

fn try_create(
    handle: &ContainerHandle,
    output: &OutputCollector,
) -> Result<(StateRecord, InitProcess), ShimError> {
    rootfs::enter_own_mount_namespace().context("create a mount namespace")?;
    if let Some(netns) =
        handle.spec.netns.as_ref().filter(|_| handle.spec.options.hides_other_netns)
    {
        rootfs::hide_other_netns(netns).context("mount the network namespace")?;
    }
    let [stdout, stderr] = output.open_writers().context("open the output")?;
    let stdin = if handle.spec.options.open_stdin {
        output::open_stdin_fifo(&handle.dir)
    } else {
        output::open_empty_stdin(handle.backend() == OciBackend::Sandbox)
    };
    let stdin = stdin.context("open the input")?.into();
    let pid = handle.create(StdioFds { stdin, stdout: stdout.into(), stderr: stderr.into() })?;
    let error_context = "the container's init process has exited";
    let init = ProcessId::from_pid(pid).context(error_context)?;
    let pidfd = sys::pidfd_open(pid).context(error_context)?;
    if handle.spec.limits.memory_bytes.is_some() {
        handle
            .hierarchies
            .cgroup(&handle.cgroup_path)
            .disable_swap_v2()
            .context("set the swap limit")?;
    }
    let record = StateRecord {
        init,
        shim_pid: std::process::id(),
        backend: handle.backend(),
        oci_container_id: handle.oci_container_id.clone(),
        cgroup: handle.cgroup_path.clone(),
        created_unix_ms: unix_time_ms(),
        started_unix_ms: None,
    };
    write_json(&handle.dir.state_path(), &record, false).context("write the state")?;
    Ok((record, InitProcess { pidfd, is_child: true, state: ContainerState::Created }))
}

fn adopt(record: StateRecord) -> Result<(StateRecord, InitProcess), ShimError> {
    let pidfd =
        record.init.open_pidfd().ok_or_else(|| ShimError::refused("the container is gone"))?;
    let state = if record.started_unix_ms.is_some() {
        ContainerState::Running
    } else {
        ContainerState::Created
    };
    let record = StateRecord { shim_pid: std::process::id(), ..record };
    Ok((record, InitProcess { pidfd, is_child: false, state }))
}

fn redirect_stdout_to_null() -> io::Result<()> {
    io::stdout().flush()?;
    let null = OpenOptions::new().write(true).open("/dev/null")?;
    sys::replace_stdio(&null, 1)
}
