//! rsync in a root of its own: the system's programs, the data, and the way to another worker.
//!
//! A program may go on writing while its data is copied, and put a link where rsync just saw a folder; and the worker
//! at the other end may be somebody else's by now. Wherever rsync is led, nothing else of this machine is there.
//!
//! rsync and the C library change some files through `/proc/self/fd`. So there is a `/proc`, but of rsync's own
//! processes alone, as through those of others the way would lead back to the machine.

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
use crate::error::NO_RSYNC;

/// Where rsync finds what it is to read and to write.
pub const FROM: &str = "/from/";
pub const TO: &str = "/to/";
/// For `--rsh`.
pub const PIPE: &str = "/cluster-worker volume-pipe /socket";

/// What programs need of a machine, as far as it is there. Some have theirs in folders that are named after packages.
const SYSTEM: [&str; 12] = [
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

/// Start rsync in a root of its own.
#[derive(Debug, Args)]
pub struct RsyncArgs {
    /// A folder over which that root is mounted, seen by this process alone.
    root: PathBuf,
    #[arg(long)]
    from: Option<PathBuf>,
    #[arg(long)]
    to: Option<PathBuf>,
    /// Where the worker waits that started this.
    #[arg(long)]
    socket: Option<PathBuf>,
    /// The process that waits for this one, which is then the first of its own.
    #[arg(long)]
    starter: Option<u32>,
    #[arg(last = true)]
    args: Vec<String>,
}

/// What rsync gets of this machine's own.
#[derive(Default)]
pub struct Given<'a> {
    pub from: Option<&'a Path>,
    pub to: Option<&'a Path>,
    pub socket: Option<&'a Path>,
}

/// Its arguments follow. `NotFound`: there is no rsync here.
pub fn rsync(data: &VolumeDirs, given: &Given<'_>) -> io::Result<Command> {
    program()?;
    // Also when the program was replaced by a newer one since.
    let mut command = Command::new("/proc/self/exe");
    command.arg0("cluster-worker").arg("volume-rsync").arg(data.root());
    for (name, path) in [("--from", given.from), ("--to", given.to), ("--socket", given.socket)] {
        if let Some(path) = path {
            command.arg(name).arg(path);
        }
    }
    command.arg("--").kill_on_drop(true);
    Ok(command)
}

/// Where rsync is, without links: those of some systems lead through folders that it does not see.
fn program() -> io::Result<PathBuf> {
    let folders = env::var_os("PATH").unwrap_or_default();
    let mut places = env::split_paths(&folders).map(|folder| folder.join("rsync"));
    places.find(|path| path.is_file()).ok_or(io::ErrorKind::NotFound)?.canonicalize()
}

pub fn run(args: &RsyncArgs) -> anyhow::Result<()> {
    let Some(starter) = args.starter else { return start_apart() };
    end_with(starter).context("following the process that waits for rsync")?;
    let program = program().context(NO_RSYNC)?;
    enclose(args).context("giving rsync a root of its own")?;
    let error = std::process::Command::new(program).args(&args.args).exec();
    match error.kind() {
        io::ErrorKind::NotFound => anyhow::bail!(NO_RSYNC),
        _ => Err(error).context("starting rsync"),
    }
}

/// Starts this program once more, as the first of processes that see no others, and ends as it does.
fn start_apart() -> anyhow::Result<()> {
    unshare(CloneFlags::CLONE_NEWPID).context("giving rsync processes of its own")?;
    let mut again = std::process::Command::new("/proc/self/exe");
    again.arg0("cluster-worker").arg("volume-rsync");
    again.arg("--starter").arg(std::process::id().to_string()).args(env::args_os().skip(2));
    let ended = again.status().context("starting rsync")?;
    match ended.code() {
        Some(code) => std::process::exit(code),
        None => anyhow::bail!("rsync ended with {ended}"),
    }
}

/// A caller that gives up on rsync ends the starter.
fn end_with(starter: u32) -> io::Result<()> {
    set_pdeathsig(Signal::SIGKILL)?;
    // It may have ended before that. The system call does not tell, as the starter is not among our processes.
    let status = fs::read_to_string("/proc/self/status")?;
    let parent = status.lines().find_map(|line| line.strip_prefix("PPid:"));
    match parent.and_then(|parent| parent.trim().parse().ok()) == Some(starter) {
        true => Ok(()),
        false => Err(io::Error::other("it has ended")),
    }
}

fn enclose(args: &RsyncArgs) -> io::Result<()> {
    const NONE: Option<&str> = None;
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE)?;
    // Before the new root may hide them.
    let mut shown = Vec::new();
    let mut links = Vec::new();
    for path in SYSTEM {
        let there = Path::new("/").join(path);
        match fs::read_link(&there) {
            Ok(target) => links.push((path, target)),
            Err(_) if there.exists() => shown.push((open(&there)?, path, false)),
            Err(_) => {}
        }
    }
    if args.socket.is_some() {
        shown.push((open(&this_program()?)?, "cluster-worker", false));
    }
    for (given, name, is_written) in
        [(&args.from, "from", false), (&args.to, "to", true), (&args.socket, "socket", true)]
    {
        if let Some(path) = given {
            shown.push((open(path)?, name, is_written));
        }
    }
    let root = &args.root;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    mount(Some("root"), root, Some("tmpfs"), flags, Some("mode=0755,size=1m"))?;
    for (path, target) in links {
        symlink(target, place(root, path)?)?;
    }
    for (file, path, is_written) in shown {
        let place = place(root, path)?;
        match file.metadata()?.is_dir() {
            true => fs::create_dir(&place)?,
            false => drop(File::create(&place)?),
        }
        let source = format!("/proc/self/fd/{}", file.as_raw_fd());
        mount(Some(source.as_str()), &place, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE)?;
        let access = if is_written { MsFlags::empty() } else { MsFlags::MS_RDONLY };
        let again = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | flags | access | limits(&place)?;
        mount(NONE, &place, NONE, again, NONE)?;
    }
    let flags = flags | MsFlags::MS_NOEXEC | MsFlags::MS_RDONLY;
    let processes = place(root, "proc")?;
    fs::create_dir(&processes)?;
    mount(Some("proc"), &processes, Some("proc"), flags, Some("subset=pid"))?;
    chdir(root)?;
    pivot_root(".", ".")?;
    umount2(".", MntFlags::MNT_DETACH)?;
    Ok(chdir("/")?)
}

/// What the mount has of limits: a new set of flags would lift them, which the kernel refuses inside of a container.
fn limits(place: &Path) -> io::Result<MsFlags> {
    let has = statvfs(place)?.flags();
    let same = [(FsFlags::ST_RDONLY, MsFlags::MS_RDONLY), (FsFlags::ST_NOEXEC, MsFlags::MS_NOEXEC)];
    Ok(same.into_iter().filter(|(flag, _)| has.contains(*flag)).map(|(_, limit)| limit).collect())
}

/// This program, or the newer one that took its place: the way to it has to lead through the mounts of this process.
fn this_program() -> io::Result<PathBuf> {
    let path = env::current_exe()?.into_os_string().into_string();
    let path = path.map_err(|_| io::Error::other("the path of cluster-worker is no text"))?;
    Ok(path.trim_end_matches(" (deleted)").into())
}

/// Where it will be, with the folders above.
fn place(root: &Path, path: &str) -> io::Result<PathBuf> {
    let place = root.join(path);
    fs::create_dir_all(place.parent().unwrap_or(root))?;
    Ok(place)
}

fn open(path: &Path) -> io::Result<File> {
    let mut place = File::options();
    place.read(true).custom_flags(libc::O_PATH);
    place
        .open(path)
        .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
}
