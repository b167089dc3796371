//! The real [`Differences`]: `btrfs send` and `btrfs receive`.
//!
//! A stream names its snapshot and its parent by the UUID that each was first made with: the received UUID where there
//! is one, else its own. The receiver looks for the parent under both. So a difference also goes back to the node that
//! made the parent, and that UUID is the identity in a [`Listing`].

use std::fs::File;
use std::io;
use std::path::Path;
use std::process::{Output, Stdio};

use async_trait::async_trait;
use nix::fcntl::{Flock, FlockArg};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::statvfs::{FsFlags, statvfs};
use tokio::io::{AsyncReadExt as _, BufReader};
use tokio::process::{Child, Command};

use super::legacy::BTRFS_ERROR_PREFIX;
use super::messages::FRAME_MAX;
use super::{BtrfsError, Differences, Listing, Reader, Writer};
use crate::storage::{btrfs, image_files};
use crate::unwind::blocking;

/// So much of what a program complains about is kept.
const COMPLAINT_MAX: u64 = 16 << 10;

pub struct SendStreams;

#[async_trait]
impl Differences for SendStreams {
    async fn list(&self, copy: &Path) -> io::Result<Listing> {
        let mut list = Command::from(btrfs::command());
        list.args(["subvolume", "list", "-c", "-u", "-q", "-R"]).arg(copy).kill_on_drop(true);
        let output = judge(list.stdin(Stdio::null()).output().await?)?;
        Ok(listing(&String::from_utf8_lossy(&output.stdout)))
    }

    async fn send(
        &self,
        snapshot: &Path,
        parent: Option<&Path>,
        to: &mut Writer<'_>,
    ) -> io::Result<()> {
        let mut send = gently("send");
        if let Some(parent) = parent {
            send.arg("-p").arg(parent);
        }
        let mut send = send.arg(snapshot).stdout(Stdio::piped()).spawn()?;
        let stream = send.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let mut stream = BufReader::with_capacity(FRAME_MAX, stream);
        tokio::try_join!(tokio::io::copy_buf(&mut stream, to), end(send)).map(drop)
    }

    async fn receive(&self, folder: &Path, from: &mut Reader<'_>) -> io::Result<()> {
        let copy = folder.parent().ok_or(io::ErrorKind::InvalidInput)?;
        let mut receive = gently("receive");
        receive.args(["--chroot", "-e"]).arg(folder).stdin(Stdio::piped());
        let mut receive = start_without_devices(receive, copy).await?;
        let mut input = receive.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let feed = async move {
            let mut from = BufReader::with_capacity(FRAME_MAX, from);
            tokio::io::copy_buf(&mut from, &mut input).await
        };
        let (fed, ended) = tokio::join!(feed, end(receive));
        ended.and(fed.map(drop))
    }

    async fn has_failed(&self, copy: &Path) -> bool {
        let copy = copy.to_owned();
        let flags = blocking(move || Ok(statvfs(&copy)?.flags())).await;
        flags.is_ok_and(|flags| flags.contains(FsFlags::ST_RDONLY))
    }

    async fn shrink(&self, copy: &Path, size_bytes: u64) -> io::Result<()> {
        let (image, size_bytes) = (image_files::image(copy), size_bytes.max(btrfs::GROWN_MIN));
        if tokio::fs::metadata(&image).await?.len() <= size_bytes {
            return Ok(());
        }
        let mut resize = gently("filesystem");
        end(resize.args(["resize", &size_bytes.to_string()]).arg(copy).spawn()?).await?;
        let copy = copy.to_owned();
        blocking(move || {
            // Whoever mounts a copy takes this lock, and makes its file system as large as the file.
            let volume = File::open(copy.parent().unwrap_or(&copy))?;
            let _alone =
                Flock::lock(volume, FlockArg::LockExclusive).map_err(|(_, errno)| errno)?;
            nix::unistd::syncfs(File::open(&copy)?)?;
            let file = File::options().read(true).write(true).open(&image)?;
            match btrfs::size(&file)?.is_some_and(|own| own <= size_bytes) {
                true => file.set_len(size_bytes),
                false => Err(io::Error::other("its file system has grown again")),
            }
        })
        .await
    }
}

/// With the lowest priority that still gets a share of a busy disk.
fn gently(verb: &str) -> Command {
    let mut command = Command::new("ionice");
    command.args(["-t", "-c", "2", "-n", "7"]).arg(btrfs::command().get_program());
    command.args(["--quiet", verb]).kill_on_drop(true);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    command
}

/// A stream may make a device file and then write to it, which no changed root prevents. So the program gets a view of
/// the copy in which such files do not open. A thread of its own makes that view, and ends.
async fn start_without_devices(mut command: Command, copy: &Path) -> io::Result<Child> {
    const NONE: Option<&str> = None;
    let (copy, runtime) = (copy.to_owned(), tokio::runtime::Handle::current());
    let (started, child) = tokio::sync::oneshot::channel();
    let mut start = move || {
        unshare(CloneFlags::CLONE_NEWNS)?;
        let limits = MsFlags::MS_NODEV | MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC;
        mount(NONE, &copy, NONE, MsFlags::MS_BIND | MsFlags::MS_REMOUNT | limits, NONE)?;
        let _runtime = runtime.enter();
        command.spawn()
    };
    std::thread::Builder::new().spawn(move || drop(started.send(start())))?;
    child.await.map_err(io::Error::other)?
}

async fn end(mut child: Child) -> io::Result<()> {
    let mut stderr = Vec::new();
    if let Some(mut complaints) = child.stderr.take() {
        (&mut complaints).take(COMPLAINT_MAX).read_to_end(&mut stderr).await?;
        tokio::io::copy(&mut complaints, &mut tokio::io::sink()).await?;
    }
    judge(Output { status: child.wait().await?, stdout: Vec::new(), stderr }).map(drop)
}

fn judge(output: Output) -> io::Result<Output> {
    if output.status.success() {
        return Ok(output);
    }
    let said = String::from_utf8_lossy(&output.stderr);
    let reason = said.lines().find_map(|line| line.strip_prefix("ERROR: "));
    Err(match reason.or(said.lines().next_back()) {
        Some(reason) => io::Error::other(BtrfsError(format!("{BTRFS_ERROR_PREFIX}{reason}"))),
        None => io::Error::other(format!("btrfs ended with {}", output.status)),
    })
}

/// A line of `btrfs subvolume list`.
struct Subvolume<'a> {
    path: &'a str,
    /// The transactions that changed it last, and that made it.
    changed: u64,
    made: u64,
    uuid: &'a str,
    made_from: &'a str,
    received_as: Option<&'a str>,
}

impl<'a> Subvolume<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let (fields, path) = line.split_once(" path ")?;
        let field = |name| fields.split_whitespace().skip_while(|word| *word != name).nth(1);
        Some(Self {
            path,
            changed: field("gen")?.parse().ok()?,
            made: field("cgen")?.parse().ok()?,
            uuid: field("uuid")?,
            made_from: field("parent_uuid")?,
            received_as: field("received_uuid").filter(|uuid| *uuid != "-"),
        })
    }
}

fn listing(said: &str) -> Listing {
    let all: Vec<Subvolume<'_>> = said.lines().filter_map(Subvolume::parse).collect();
    let data = all.iter().find(|subvolume| subvolume.path == "data");
    let mut listing = Listing::default();
    for subvolume in &all {
        let Some((folder, name)) = subvolume.path.split_once('/') else { continue };
        let identity = subvolume.received_as.unwrap_or(subvolume.uuid).to_owned();
        match (folder, name.parse()) {
            ("data", _) => listing.nested = Some(name.to_owned()),
            ("snapshots", Ok(number)) => drop(listing.snapshots.insert(number, identity)),
            ("shipped", Ok(number)) => {
                listing.rounds.insert(number, identity);
                // A snapshot is the last thing that happens in its transaction.
                if data.is_some_and(|data| {
                    subvolume.made_from == data.uuid && data.changed <= subvolume.made
                }) {
                    listing.unchanged_since.push(number);
                }
            }
            _ => {}
        }
    }
    listing
}

#[cfg(test)]
mod tests {
    use nix::sys::stat::{Mode, SFlag, makedev, mknod};

    use super::*;
    use crate::replication::protocol::is_btrfs_error;
    use crate::storage::image_files::fixture::Bench;

    #[tokio::test]
    async fn what_a_stream_makes_opens_no_device_and_other_bytes_are_refused() {
        let bench = Bench::new();
        let copy = bench.btrfs(1);
        let null = copy.data().join("null");
        mknod(&null, SFlag::S_IFCHR, Mode::S_IRWXU, makedev(1, 3)).expect("made");
        let mut read = Command::new("cat");
        read.arg(&null).stderr(Stdio::piped());
        let read = start_without_devices(read, copy.copy()).await.expect("started");
        end(read).await.expect_err("it does not open");
        File::open(null).expect("for tasks it does");

        let refused = SendStreams.receive(&copy.data(), &mut &[7; 100][..]).await;
        let error = refused.expect_err("the bytes are no stream");
        assert!(is_btrfs_error(&error) && error.to_string().starts_with("btrfs: "), "{error}");
    }

    #[tokio::test]
    async fn a_file_system_that_turned_read_only_has_failed() {
        let (bench, none) = (Bench::new(), None::<&str>);
        let copy = bench.btrfs(1);
        assert!(!SendStreams.has_failed(copy.copy()).await);
        let how = MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY;
        mount(none, copy.copy(), none, how, none).expect("remounted");
        assert!(SendStreams.has_failed(copy.copy()).await);
    }
}
