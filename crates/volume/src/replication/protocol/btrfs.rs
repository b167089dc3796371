//! The production [`SnapshotTransport`], which runs `btrfs send` and `btrfs receive`.
//!
//! A send stream identifies its snapshot and the snapshot's parent by their *original UUID*: the received UUID for a
//! subvolume that came from another node, and otherwise the subvolume's own UUID. The receiver compares the parent with
//! both UUIDs of each local subvolume, so an incremental stream can also go back to the node that created the parent.
//! [`SnapshotListing`] uses the original UUID as a snapshot's identity.

use std::io;
use std::path::Path;
use std::process::{Output, Stdio};

use async_trait::async_trait;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::statvfs::{FsFlags, statvfs};
use tokio::io::{AsyncReadExt as _, BufReader};
use tokio::process::{Child, Command};

use super::legacy::BTRFS_ERROR_PREFIX;
use super::messages::MAX_FRAME_BYTES;
use super::{BtrfsError, DynReader, DynWriter, SnapshotListing, SnapshotTransport};
use crate::storage::btrfs;
use crate::unwind::blocking;

/// Maximum amount of a child process's stderr that is kept.
const MAX_STDERR_BYTES: u64 = 16 << 10;

pub struct BtrfsTransport;

#[async_trait]
impl SnapshotTransport for BtrfsTransport {
    async fn list(&self, copy_dir: &Path) -> io::Result<SnapshotListing> {
        let mut list = Command::from(btrfs::command());
        list.args(["subvolume", "list", "-c", "-u", "-q", "-R"]).arg(copy_dir).kill_on_drop(true);
        let output = check_status(list.stdin(Stdio::null()).output().await?)?;
        Ok(parse_listing(&String::from_utf8_lossy(&output.stdout)))
    }

    async fn send(
        &self,
        snapshot: &Path,
        parent: Option<&Path>,
        to: &mut DynWriter<'_>,
    ) -> io::Result<()> {
        let mut send = low_priority_command("send");
        if let Some(parent) = parent {
            send.arg("-p").arg(parent);
        }
        let mut send = send.arg(snapshot).stdout(Stdio::piped()).spawn()?;
        let stream = send.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let mut stream = BufReader::with_capacity(MAX_FRAME_BYTES, stream);
        tokio::try_join!(tokio::io::copy_buf(&mut stream, to), wait_for_success(send)).map(drop)
    }

    async fn receive(&self, dir: &Path, from: &mut DynReader<'_>) -> io::Result<()> {
        let copy_dir = dir.parent().ok_or(io::ErrorKind::InvalidInput)?;
        let mut receive = low_priority_command("receive");
        receive.args(["--chroot", "-e"]).arg(dir).stdin(Stdio::piped());
        let mut receive = spawn_with_nodev(receive, copy_dir).await?;
        let mut input = receive.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let feed = async move {
            let mut from = BufReader::with_capacity(MAX_FRAME_BYTES, from);
            tokio::io::copy_buf(&mut from, &mut input).await
        };
        let (fed, exited) = tokio::join!(feed, wait_for_success(receive));
        exited.and(fed.map(drop))
    }

    async fn has_disk_failed(&self, copy_dir: &Path) -> bool {
        let copy_dir = copy_dir.to_owned();
        let flags = blocking(move || Ok(statvfs(&copy_dir)?.flags())).await;
        flags.is_ok_and(|flags| flags.contains(FsFlags::ST_RDONLY))
    }
}

/// Builds a `btrfs` command with the lowest I/O priority that still gets a share of a busy disk.
fn low_priority_command(subcommand: &str) -> Command {
    let mut command = Command::new("ionice");
    command.args(["-t", "-c", "2", "-n", "7"]).arg(btrfs::command().get_program());
    command.args(["--quiet", subcommand]).kill_on_drop(true);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    command
}

/// Spawns the command in a mount namespace in which `copy_dir` is mounted `nodev`. A send stream can create a device
/// file and then write to it, which a chroot does not prevent. A short-lived thread creates the namespace.
async fn spawn_with_nodev(mut command: Command, copy_dir: &Path) -> io::Result<Child> {
    const NONE: Option<&str> = None;
    let (copy_dir, runtime) = (copy_dir.to_owned(), tokio::runtime::Handle::current());
    let (child_tx, child_rx) = tokio::sync::oneshot::channel();
    let mut start = move || {
        unshare(CloneFlags::CLONE_NEWNS)?;
        let restrictions = MsFlags::MS_NODEV | MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC;
        mount(NONE, &copy_dir, NONE, MsFlags::MS_BIND | MsFlags::MS_REMOUNT | restrictions, NONE)?;
        let _runtime = runtime.enter();
        command.spawn()
    };
    std::thread::Builder::new().spawn(move || drop(child_tx.send(start())))?;
    child_rx.await.map_err(io::Error::other)?
}

async fn wait_for_success(mut child: Child) -> io::Result<()> {
    let mut stderr = Vec::new();
    if let Some(mut pipe) = child.stderr.take() {
        (&mut pipe).take(MAX_STDERR_BYTES).read_to_end(&mut stderr).await?;
        tokio::io::copy(&mut pipe, &mut tokio::io::sink()).await?;
    }
    check_status(Output { status: child.wait().await?, stdout: Vec::new(), stderr }).map(drop)
}

fn check_status(output: Output) -> io::Result<Output> {
    if output.status.success() {
        return Ok(output);
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let reason = stderr.lines().find_map(|line| line.strip_prefix("ERROR: "));
    Err(match reason.or(stderr.lines().next_back()) {
        Some(reason) => io::Error::other(BtrfsError(format!("{BTRFS_ERROR_PREFIX}{reason}"))),
        None => io::Error::other(format!("btrfs ended with {}", output.status)),
    })
}

/// A line of `btrfs subvolume list`.
struct SubvolumeEntry<'a> {
    path: &'a str,
    /// The transaction that last changed the subvolume.
    generation: u64,
    /// The transaction that created the subvolume.
    created_generation: u64,
    uuid: &'a str,
    parent_uuid: &'a str,
    received_uuid: Option<&'a str>,
}

impl<'a> SubvolumeEntry<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let (fields, path) = line.split_once(" path ")?;
        let field = |name| fields.split_whitespace().skip_while(|word| *word != name).nth(1);
        Some(Self {
            path,
            generation: field("gen")?.parse().ok()?,
            created_generation: field("cgen")?.parse().ok()?,
            uuid: field("uuid")?,
            parent_uuid: field("parent_uuid")?,
            received_uuid: field("received_uuid").filter(|uuid| *uuid != "-"),
        })
    }
}

fn parse_listing(output: &str) -> SnapshotListing {
    let subvolumes: Vec<SubvolumeEntry<'_>> =
        output.lines().filter_map(SubvolumeEntry::parse).collect();
    let data = subvolumes.iter().find(|subvolume| subvolume.path == "data");
    let mut listing = SnapshotListing::default();
    for subvolume in &subvolumes {
        let Some((dir, name)) = subvolume.path.split_once('/') else { continue };
        let identity = subvolume.received_uuid.unwrap_or(subvolume.uuid).to_owned();
        match (dir, name.parse()) {
            ("data", _) => listing.nested = Some(name.to_owned()),
            ("snapshots", Ok(number)) => drop(listing.snapshots.insert(number, identity)),
            // The directory `shipped` holds the rounds (replicated snapshots).
            ("shipped", Ok(number)) => {
                listing.rounds.insert(number, identity);
                // A snapshot is the last operation in its transaction, so it contains all changes of that generation.
                if data.is_some_and(|data| {
                    subvolume.parent_uuid == data.uuid
                        && data.generation <= subvolume.created_generation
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
    use std::fs::File;

    use nix::sys::stat::{Mode, SFlag, makedev, mknod};

    use super::*;
    use crate::replication::protocol::is_btrfs_error;
    use crate::storage::image_files::fixture::VolumeFixture;

    #[tokio::test]
    async fn receiver_cannot_open_devices_and_rejects_invalid_streams() {
        let fixture = VolumeFixture::new();
        let subvolumes = fixture.btrfs_copy(1);
        let null_device = subvolumes.data_path().join("null");
        mknod(&null_device, SFlag::S_IFCHR, Mode::S_IRWXU, makedev(1, 3)).expect("created");
        let mut cat = Command::new("cat");
        cat.arg(&null_device).stderr(Stdio::piped());
        let cat = spawn_with_nodev(cat, subvolumes.copy_dir()).await.expect("started");
        wait_for_success(cat).await.expect_err("the receiver cannot open the device");
        File::open(null_device).expect("tasks can open the device");

        let refused = BtrfsTransport.receive(&subvolumes.data_path(), &mut &[7; 100][..]).await;
        let error = refused.expect_err("the stream is invalid");
        assert!(is_btrfs_error(&error) && error.to_string().starts_with("btrfs: "), "{error}");
    }

    #[tokio::test]
    async fn read_only_file_system_counts_as_failed() {
        let (fixture, none) = (VolumeFixture::new(), None::<&str>);
        let subvolumes = fixture.btrfs_copy(1);
        assert!(!BtrfsTransport.has_disk_failed(subvolumes.copy_dir()).await);
        let flags = MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY;
        mount(none, subvolumes.copy_dir(), none, flags, none).expect("remounted");
        assert!(BtrfsTransport.has_disk_failed(subvolumes.copy_dir()).await);
    }
}
