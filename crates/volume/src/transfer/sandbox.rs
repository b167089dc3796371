//! Runs rsync in a sandbox, whose root contains only the system binaries, the data, and the socket to the worker.
//!
//! A task may keep writing while its data is copied, and replace a directory with a symlink after rsync has inspected
//! it. The peer worker may also be compromised. In the sandbox, no such path leads to other files of this host.
//!
//! rsync and the C library modify some files through `/proc/self/fd`, so the sandbox has a `/proc`. It shows only
//! rsync's own PID namespace, because the entries of other processes would lead back to the host's files.

use std::env;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{OpenOptionsExt as _, symlink};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Args;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use nix::sys::statvfs::{FsFlags, statvfs};
use nix::unistd::{chdir, pivot_root};
use tokio::process::Command;

use crate::dirs::VolumeDirs;
use crate::error::RSYNC_NOT_INSTALLED;

/// Paths of the source and the destination inside the sandbox.
pub const SOURCE_DIR: &str = "/from/";
pub const DESTINATION_DIR: &str = "/to/";
/// The value of rsync's `--rsh` option.
pub const RSH_COMMAND: &str = "/cluster-worker volume-pipe /socket";

/// Host paths that binaries need, which are mounted if they exist. Nix and Guix keep binaries in per-package
/// directories.
const SYSTEM_PATHS: [&str; 12] = [
    "usr",
    "bin",
    "sbin",
    "lib",
    "lib32",
    "lib64",
    "libx32",
    "nix/store",
    "gnu/store",
    "etc/alternatives",
    "etc/ld.so.cache",
    "etc/ld.so.conf",
];

/// Run rsync in a sandbox.
#[derive(Debug, Args)]
pub struct RsyncArgs {
    /// A directory to mount the sandbox root on, visible only to this process.
    root: PathBuf,
    #[arg(long)]
    from: Option<PathBuf>,
    #[arg(long)]
    to: Option<PathBuf>,
    /// The socket of the worker that started this process.
    #[arg(long)]
    socket: Option<PathBuf>,
    /// The parent's PID. It is set only in the re-executed child, which is PID 1 of the new PID namespace.
    #[arg(long)]
    starter: Option<u32>,
    #[arg(last = true)]
    args: Vec<String>,
}

/// The host paths that are mounted into the sandbox.
#[derive(Default)]
pub struct SandboxMounts<'a> {
    pub from: Option<&'a Path>,
    pub to: Option<&'a Path>,
    pub socket: Option<&'a Path>,
}

/// Builds the command for a sandboxed rsync, to which the caller appends the arguments. Fails with `NotFound` if rsync
/// is not installed.
pub fn rsync_command(dirs: &VolumeDirs, mounts: &SandboxMounts<'_>) -> io::Result<Command> {
    find_rsync()?;
    // `/proc/self/exe` works even if an upgrade has replaced the binary.
    let mut command = Command::new("/proc/self/exe");
    command.arg0("cluster-worker").arg("volume-rsync").arg(dirs.root());
    for (name, path) in [("--from", mounts.from), ("--to", mounts.to), ("--socket", mounts.socket)]
    {
        if let Some(path) = path {
            command.arg(name).arg(path);
        }
    }
    command.arg("--").kill_on_drop(true);
    Ok(command)
}

/// Returns the canonical path of rsync. On some systems its symlinks pass through directories that the sandbox lacks.
fn find_rsync() -> io::Result<PathBuf> {
    let search_path = env::var_os("PATH").unwrap_or_default();
    let mut candidates = env::split_paths(&search_path).map(|dir| dir.join("rsync"));
    candidates.find(|path| path.is_file()).ok_or(io::ErrorKind::NotFound)?.canonicalize()
}

pub fn run(args: &RsyncArgs) -> anyhow::Result<()> {
    let Some(parent_pid) = args.starter else { return reexec_in_pid_namespace() };
    exit_with_parent(parent_pid).context("tying rsync to its parent process")?;
    let program = find_rsync().context(RSYNC_NOT_INSTALLED)?;
    enter_sandbox(args).context("creating the sandbox for rsync")?;
    let error = std::process::Command::new(program).args(&args.args).exec();
    match error.kind() {
        io::ErrorKind::NotFound => anyhow::bail!(RSYNC_NOT_INSTALLED),
        _ => Err(error).context("starting rsync"),
    }
}

/// Runs this binary again as PID 1 of a new PID namespace, and exits with its exit code.
fn reexec_in_pid_namespace() -> anyhow::Result<()> {
    unshare(CloneFlags::CLONE_NEWPID).context("creating a PID namespace for rsync")?;
    let mut command = std::process::Command::new("/proc/self/exe");
    command.arg0("cluster-worker").arg("volume-rsync");
    command.arg("--starter").arg(std::process::id().to_string()).args(env::args_os().skip(2));
    let status = command.status().context("starting rsync")?;
    match status.code() {
        Some(code) => std::process::exit(code),
        None => anyhow::bail!("rsync ended with {status}"),
    }
}

/// Makes this process die with its parent, because a caller that cancels rsync kills only the parent.
fn exit_with_parent(parent_pid: u32) -> io::Result<()> {
    set_pdeathsig(Signal::SIGKILL)?;
    // The parent may have exited already. `getppid` cannot detect that, because the parent is outside this PID
    // namespace.
    let status = fs::read_to_string("/proc/self/status")?;
    let parent = status.lines().find_map(|line| line.strip_prefix("PPid:"));
    if parent.and_then(|parent| parent.trim().parse().ok()) == Some(parent_pid) {
        Ok(())
    } else {
        Err(io::Error::other("the parent process has exited"))
    }
}

fn enter_sandbox(args: &RsyncArgs) -> io::Result<()> {
    const NONE: Option<&str> = None;
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE)?;
    // The paths are opened first, because the new root may hide them.
    let mut binds = Vec::new();
    let mut symlinks = Vec::new();
    for path in SYSTEM_PATHS {
        let system_path = Path::new("/").join(path);
        match fs::read_link(&system_path) {
            Ok(target) => symlinks.push((path, target)),
            Err(_) if system_path.exists() => binds.push((open_path(&system_path)?, path, false)),
            Err(_) => {}
        }
    }
    if args.socket.is_some() {
        binds.push((open_path(&current_binary()?)?, "cluster-worker", false));
    }
    for (host_path, name, is_writable) in
        [(&args.from, "from", false), (&args.to, "to", true), (&args.socket, "socket", true)]
    {
        if let Some(path) = host_path {
            binds.push((open_path(path)?, name, is_writable));
        }
    }
    let root = &args.root;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    mount(Some("root"), root, Some("tmpfs"), flags, Some("mode=0755,size=1m"))?;
    for (path, target) in symlinks {
        symlink(target, prepare_path(root, path)?)?;
    }
    for (file, path, is_writable) in binds {
        let mount_point = prepare_path(root, path)?;
        if file.metadata()?.is_dir() {
            fs::create_dir(&mount_point)?
        } else {
            drop(File::create(&mount_point)?)
        }
        let source = format!("/proc/self/fd/{}", file.as_raw_fd());
        mount(Some(source.as_str()), &mount_point, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE)?;
        let access = if is_writable { MsFlags::empty() } else { MsFlags::MS_RDONLY };
        let remount = MsFlags::MS_BIND
            | MsFlags::MS_REMOUNT
            | flags
            | access
            | inherited_flags(&mount_point)?;
        mount(NONE, &mount_point, NONE, remount, NONE)?;
    }
    let flags = flags | MsFlags::MS_NOEXEC | MsFlags::MS_RDONLY;
    let proc_dir = prepare_path(root, "proc")?;
    fs::create_dir(&proc_dir)?;
    mount(Some("proc"), &proc_dir, Some("proc"), flags, Some("subset=pid"))?;
    chdir(root)?;
    pivot_root(".", ".")?;
    umount2(".", MntFlags::MNT_DETACH)?;
    Ok(chdir("/")?)
}

/// Returns the restrictions that a mount already has. A remount without them would lift them, which the kernel refuses
/// inside a container.
fn inherited_flags(mount_point: &Path) -> io::Result<MsFlags> {
    let current = statvfs(mount_point)?.flags();
    let mapping =
        [(FsFlags::ST_RDONLY, MsFlags::MS_RDONLY), (FsFlags::ST_NOEXEC, MsFlags::MS_NOEXEC)];
    Ok(mapping
        .into_iter()
        .filter(|(flag, _)| current.contains(*flag))
        .map(|(_, mount_flag)| mount_flag)
        .collect())
}

/// Returns the path of this binary, or of the upgrade that replaced it. A bind mount needs a path in this process's
/// mount namespace.
fn current_binary() -> io::Result<PathBuf> {
    let path = env::current_exe()?.into_os_string().into_string();
    let path =
        path.map_err(|_| io::Error::other("the path of cluster-worker is not valid UTF-8"))?;
    Ok(path.trim_end_matches(" (deleted)").into())
}

/// Returns a path below the sandbox root, and creates its parent directories.
fn prepare_path(root: &Path, path: &str) -> io::Result<PathBuf> {
    let mount_point = root.join(path);
    fs::create_dir_all(mount_point.parent().unwrap_or(root))?;
    Ok(mount_point)
}

fn open_path(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).custom_flags(libc::O_PATH);
    options
        .open(path)
        .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
}
