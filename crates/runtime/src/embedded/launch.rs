//! Starts shims, and cleans up after removed containers.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::Command;
use tokio::task::JoinHandle;

use crate::embedded::entry::{ContainerEntry, EntryPhase, EntryStatus, InitHandle};
use crate::embedded::lock::{LockOutcome, lock_holder, try_lock};
use crate::embedded::{EmbeddedInner, SHIM_EXIT_TIMEOUT, io_error, run_blocking};
use crate::error::{Result, RuntimeError};
use crate::process::unix_nanos;
use crate::shim::external::bundle_dir;
use crate::shim::files::{ContainerDir, IsolationRecord, StateRecord, read_json, write_json};
use crate::shim::protocol::ShimReply;
use crate::shim::{SEARCH_PATH, ShimArgs, VOLUME_CREATION_TIMEOUT};
use crate::spec::ContainerId;
use crate::status::ContainerState;
use crate::sys::{self, MountAttributes};

/// Maximum time for a shim to set up a container. Each of the shim's forked helper processes times out after 30 s.
const LAUNCH_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum size of the reply that a new shim prints on stdout.
const MAX_REPLY_BYTES: u64 = 1 << 20;
/// Maximum time for killed processes to leave a cgroup.
const CGROUP_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The shim binary, accessed through a read-only mount so that containers cannot overwrite it. Between fork and exec, a
/// container's process is still this binary, so `/proc/self/exe` points to it.
pub struct ShimBinary {
    path: PathBuf,
    /// Keeps the read-only mount alive.
    _mount: OwnedFd,
}

impl ShimBinary {
    /// Locates the binary, by default next to the current executable.
    pub fn find(configured: Option<&Path>) -> Result<Self> {
        let path = match configured {
            Some(path) => path.to_owned(),
            None => {
                let current_exe = std::env::current_exe().map_err(io_error(
                    "find the current executable",
                    Path::new("/proc/self/exe"),
                ))?;
                current_exe.with_file_name("cluster-shim")
            }
        };
        fs::metadata(&path).map_err(io_error("find the shim program", &path))?;
        let mount = sys::clone_mount(
            &path,
            MountAttributes { read_only: true, ..MountAttributes::default() },
        )
        .map_err(io_error("create a read-only mount of the shim binary", &path))?;
        Ok(Self {
            path: PathBuf::from(format!("/proc/self/fd/{}", mount.as_raw_fd())),
            _mount: mount,
        })
    }
}

/// Creates a container by starting its shim. On failure, everything that was created is removed.
pub async fn create(
    inner: &Arc<EmbeddedInner>,
    entry: &Arc<ContainerEntry>,
) -> Result<EntryStatus> {
    let _permit = inner
        .create_permits
        .acquire()
        .await
        .map_err(|_| RuntimeError::ShutDown { action: "create" })?;
    let warm_up = spawn_migration_warm_up(inner);
    let (entry_clone, parent_cgroup) =
        (entry.clone(), inner.hierarchies.cgroup(&inner.config.cgroup_parent));
    let prepare_result = run_blocking("create", move || {
        parent_cgroup.create_dirs().map_err(io_error("make the cgroup", parent_cgroup.path()))?;
        prepare_dir(&entry_clone)
    })
    .await;
    let launched = match prepare_result {
        Ok(timeout) => {
            start_shim(inner, &entry.spec.id, &entry.dir, "create", false, timeout).await
        }
        Err(error) => Err(error),
    };
    // The warm-up has normally finished by now. Await it anyway, so that `create_permits` also bounds the number of
    // warm-ups. The result can be ignored, because the panic hook logs any panic.
    let _ = warm_up.await;
    let status = match launched {
        Ok(()) => {
            let dir = entry.dir.clone();
            run_blocking("create", move || read_status(&dir)).await
        }
        Err(error) => Err(error),
    };
    if status.is_err()
        && let Err(error) = clean_up(inner, entry).await
    {
        tracing::warn!(id = %entry.spec.id, %error, "failed to clean up after a failed create; the next recovery will retry");
    }
    status
}

/// Speeds up the shim's move of the container's process into its cgroup (a *migration*), which happens about 10 ms from
/// now. The first migration after an idle period waits for an RCU grace period in the kernel. Triggering that wait now,
/// in the background, shortens it for the shim.
fn spawn_migration_warm_up(inner: &EmbeddedInner) -> JoinHandle<()> {
    let hierarchies = inner.hierarchies.clone();
    tokio::task::spawn_blocking(move || {
        if let Err(error) = hierarchies.warm_up_migration() {
            tracing::debug!(%error, "failed to warm up cgroup migration");
        }
    })
}

/// Starts a new shim that adopts a container whose shim is gone.
pub async fn start_adopting_shim(
    inner: &Arc<EmbeddedInner>,
    id: &ContainerId,
    dir: &ContainerDir,
) -> Result<()> {
    start_shim(inner, id, dir, "adopt", true, LAUNCH_TIMEOUT).await
}

/// Creates the container's directory and writes its spec. Returns the timeout for starting the shim.
fn prepare_dir(entry: &ContainerEntry) -> Result<Duration> {
    let dir = entry.dir.path();
    fs::create_dir(dir).map_err(io_error("make the container's directory", dir))?;
    if entry.isolation != IsolationRecord::default() {
        let path = entry.dir.isolation_path();
        write_json(&path, &entry.isolation, false).map_err(io_error("write", &path))?;
    }
    write_json(&entry.dir.spec_path(), &entry.spec, false)
        .map_err(io_error("write", &entry.dir.spec_path()))?;
    let creates_volumes = entry.spec.creates_volumes();
    Ok(if creates_volumes { LAUNCH_TIMEOUT + VOLUME_CREATION_TIMEOUT } else { LAUNCH_TIMEOUT })
}

fn read_status(dir: &ContainerDir) -> Result<EntryStatus> {
    let record: Option<StateRecord> =
        read_json(&dir.state_path()).map_err(io_error("read", &dir.state_path()))?;
    let record = record
        .ok_or_else(|| io_error("read", &dir.state_path())(io::ErrorKind::NotFound.into()))?;
    Ok(EntryStatus {
        phase: EntryPhase::Visible(ContainerState::Created),
        init_process: Some(InitHandle::new(record.init)),
        created_unix_ms: record.created_unix_ms,
        started_unix_ms: record.started_unix_ms,
    })
}

/// Starts a shim and waits for it to report success or failure on stdout.
async fn start_shim(
    inner: &Arc<EmbeddedInner>,
    id: &ContainerId,
    dir: &ContainerDir,
    action: &'static str,
    adopt: bool,
    timeout: Duration,
) -> Result<()> {
    let shim_error = |source| RuntimeError::Shim { id: id.clone(), action, source };
    // The attempt file names the latest launch, so that the shim of an earlier launch cannot take over the container.
    let attempt = format!("{:x}.{:x}", std::process::id(), unix_nanos());
    let (attempt_file, attempt_id) = (dir.attempt_path(), attempt.clone());
    run_blocking(action, move || {
        write_atomically(&attempt_file, &attempt_id).map_err(io_error("write", &attempt_file))
    })
    .await?;
    let shim_args = ShimArgs {
        container_dir: dir.path().to_owned(),
        socket: inner.socket_path(id),
        cgroup: inner.cgroup_path(id),
        attempt_id: attempt,
        adopt,
        cdi_dirs: inner.config.cdi_dirs.clone(),
    };
    let (program, args) = (inner.shim_binary.path.clone(), shim_args.to_args());
    let log_path = dir.join("shim.log");
    let log_path_clone = log_path.clone();
    let runtime = tokio::runtime::Handle::current();
    let mut child = tokio::task::spawn_blocking(move || {
        let _context = runtime.enter();
        spawn_shim(&program, args, &log_path_clone)
    })
    .await
    .map_err(|_| RuntimeError::ShutDown { action })?
    .map_err(shim_error)?;
    let line = match child.stdout.take() {
        Some(stdout) => tokio::time::timeout(timeout, read_first_line(stdout)).await,
        None => Ok(Ok(Vec::new())),
    };
    let line = match line {
        Ok(line) => line.map_err(shim_error)?,
        Err(_) => {
            child.start_kill().map_err(shim_error)?;
            return Err(shim_error(io::ErrorKind::TimedOut.into()));
        }
    };
    // Do not wait for the shim: Tokio reaps a dropped child when it exits.
    drop(child);
    match serde_json::from_slice(&line) {
        Ok(ShimReply::Pid { .. }) => Ok(()),
        Ok(reply) => Err(crate::embedded::reply_error(id, action, reply)),
        Err(_) => {
            let log_text = tokio::fs::read_to_string(&log_path).await.unwrap_or_default();
            let reason = format!(
                "the shim exited without a response; its log ends with `{}`",
                log_text.trim()
            );
            Err(RuntimeError::Refused { id: id.clone(), action, reason })
        }
    }
}

fn write_atomically(path: &Path, text: &str) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    fs::write(&temporary, text)?;
    fs::rename(&temporary, path)
}

fn spawn_shim(
    program: &Path,
    args: Vec<OsString>,
    log_path: &Path,
) -> io::Result<tokio::process::Child> {
    let log = fs::OpenOptions::new().append(true).create(true).open(log_path)?;
    let mut command = Command::new(program);
    command
        .arg0("cluster-shim")
        .args(args)
        .env_clear()
        .env("PATH", SEARCH_PATH)
        .envs(cluster_daemon::panics::child_environment())
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(log);
    command.spawn()
}

async fn read_first_line(stdout: tokio::process::ChildStdout) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    BufReader::new(stdout).take(MAX_REPLY_BYTES).read_until(b'\n', &mut line).await?;
    Ok(line)
}

/// Removes the shim, cgroup, socket and directory of a dead container.
pub async fn clean_up(inner: &Arc<EmbeddedInner>, entry: &Arc<ContainerEntry>) -> Result<()> {
    let (inner, entry) = (inner.clone(), entry.clone());
    run_blocking("remove", move || clean_up_blocking(&inner, &entry.spec.id, &entry.dir)).await
}

/// Blocking version of [`clean_up`]. It is safe to repeat after a crash at any point.
pub fn clean_up_blocking(
    inner: &EmbeddedInner,
    id: &ContainerId,
    dir: &ContainerDir,
) -> Result<()> {
    // Hold the lock throughout, so that a late shim of a crashed worker cannot start in the directory being removed.
    let _lock = stop_shim_and_lock(dir).map_err(io_error("stop the shim of", dir.path()))?;
    kill_and_remove_cgroup(inner, id)?;
    let socket = inner.socket_path(id);
    ignore_not_found(fs::remove_file(&socket)).map_err(io_error("remove", &socket))?;
    let bundle = bundle_dir(&socket);
    ignore_not_found(fs::remove_dir_all(&bundle)).map_err(io_error("remove", &bundle))?;
    // Rename first, so that a partly deleted directory is never mistaken for a container.
    let trash = inner.config.state_dir.join(format!(".trash-{id}"));
    ignore_not_found(fs::remove_dir_all(&trash)).map_err(io_error("remove", &trash))?;
    ignore_not_found(fs::rename(dir.path(), &trash)).map_err(io_error("remove", dir.path()))?;
    ignore_not_found(fs::remove_dir_all(&trash)).map_err(io_error("remove", &trash))
}

/// Kills all processes in a container's cgroup and removes the cgroup.
pub fn kill_and_remove_cgroup(inner: &EmbeddedInner, id: &ContainerId) -> Result<()> {
    let path = inner.cgroup_path(id);
    let cgroup = inner.hierarchies.cgroup(&path);
    let deadline = Instant::now() + CGROUP_DRAIN_TIMEOUT;
    loop {
        let pids = cgroup.processes();
        if pids.is_empty() || Instant::now() > deadline {
            break;
        }
        for pidfd in pids.into_iter().filter_map(|pid| sys::pidfd_open(pid).ok()) {
            // The process may have exited already.
            let _ = sys::pidfd_send_signal(pidfd.as_fd(), 9);
        }
        std::thread::sleep(Duration::from_millis(2));
    }
    cgroup.remove(CGROUP_DRAIN_TIMEOUT).map_err(io_error("remove the cgroup", &path))
}

/// Waits for the shim to exit, kills it after a timeout, and then takes the lock on the container's directory.
fn stop_shim_and_lock(dir: &ContainerDir) -> io::Result<Option<fs::File>> {
    let deadline = Instant::now() + SHIM_EXIT_TIMEOUT;
    loop {
        match try_lock(dir)? {
            LockOutcome::Acquired(file) => return Ok(Some(file)),
            LockOutcome::NoDirectory => return Ok(None),
            LockOutcome::HeldBy(pid) if Instant::now() > deadline => kill_shim(dir, pid)?,
            LockOutcome::HeldBy(_) => std::thread::sleep(Duration::from_millis(1)),
        }
    }
}

/// Kills the shim that holds the lock on the container's directory. The container keeps running.
pub fn kill_shim(dir: &ContainerDir, pid: u32) -> io::Result<()> {
    let pidfd = sys::pidfd_open(pid)?;
    // The PID may have been reused before the pidfd was opened, so check that it still holds the lock.
    if lock_holder(dir)? == Some(pid) {
        sys::pidfd_send_signal(pidfd.as_fd(), 9)?;
    }
    let deadline = Instant::now() + Duration::from_secs(2);
    while lock_holder(dir)?.is_some() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}
