//! The loop device of an image file. The file system is modified only through this device: `e2fsck` and `resize2fs`
//! refuse a device that is mounted in any namespace, whereas the file itself has no such protection.

use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::statfs::{EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC, statfs};

/// Maximum wait for the kernel to release a container's mounts, which it does shortly after the container exits.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_ATTACH_ATTEMPTS: u32 = 5;
/// Bits of the exit code of `e2fsck`: errors were corrected, and errors remain that need a manual repair.
const FSCK_CORRECTED: i32 = 1;
const FSCK_UNCORRECTED: i32 = 4;

/// An attached loop device. Once this handle is closed, even by a crash, the kernel detaches the device as soon as it
/// is no longer mounted anywhere.
pub struct LoopDevice {
    path: PathBuf,
    _file: File,
}

impl LoopDevice {
    /// Returns the image's existing loop device, or attaches a new one. Two devices for one image would not see each
    /// other's writes.
    pub fn attach(image: &Path) -> io::Result<Self> {
        // Other processes compete for free devices, and a device that was just unmounted is about to be detached.
        for _ in 1..MAX_ATTACH_ATTEMPTS {
            match Self::try_attach(image) {
                Ok(device) => return Ok(device),
                Err(_) => std::thread::sleep(RELEASE_TIMEOUT / 20),
            }
        }
        Self::try_attach(image)
    }

    fn try_attach(image: &Path) -> io::Result<Self> {
        let args = ["--find", "--show", "--nooverlap"].map(OsStr::new);
        let device_name = run("losetup", &[&args[..], &[image.as_os_str()]].concat())?;
        let path = PathBuf::from(device_name.trim());
        let file = File::open(&path)?;
        // Before it was opened, the device may have been detached and reused for another file.
        let args = ["--noheadings", "--output", "NAME", "--associated"].map(OsStr::new);
        let associated = run("losetup", &[&args[..], &[image.as_os_str()]].concat())?;
        if !associated.lines().any(|line| line.trim() == device_name.trim()) {
            return Err(io::Error::other("losetup: its loop device was taken by another file"));
        }
        // The device is open, so the kernel only marks it to be detached after its last user (autoclear).
        run("losetup", &["--detach".as_ref(), path.as_ref()])?;
        let device = Self { path, _file: file };
        if let Err(error) = device.use_direct_io(image) {
            tracing::debug!(%error, image = %image.display(), "a loop device uses buffered I/O");
        }
        Ok(device)
    }

    /// Enables direct I/O, so that the volume's data is not cached a second time as pages of the image.
    ///
    /// Direct I/O is enabled after attaching. If it were requested while attaching, the kernel would raise the device's
    /// logical block size to the disk's, and an ext4 with smaller blocks would no longer mount. On an attached device,
    /// the request only fails, and the device keeps using buffered I/O.
    fn use_direct_io(&self, image: &Path) -> io::Result<()> {
        // Pages may change while they are written directly, which breaks the checksums of btrfs and ZFS.
        if ![EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC].contains(&statfs(image)?.filesystem_type()) {
            return Err(io::Error::other("the image is on neither ext4 nor XFS"));
        }
        run("losetup", &["--direct-io=on".as_ref(), self.path.as_ref()]).map(drop)
    }

    /// Returns whether the device is not mounted in any mount namespace.
    pub fn is_unused(&self) -> io::Result<bool> {
        let mut exclusive = OpenOptions::new();
        exclusive.read(true).custom_flags(libc::O_EXCL);
        match exclusive.open(&self.path) {
            Ok(_) => Ok(true),
            Err(error) if error.raw_os_error() == Some(Errno::EBUSY as i32) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Waits briefly for recent users to release the device, and returns whether it is free.
    pub fn wait_until_unused(&self) -> io::Result<bool> {
        let started = Instant::now();
        while !self.is_unused()? {
            if started.elapsed() > RELEASE_TIMEOUT {
                return Ok(false);
            }
            std::thread::sleep(RELEASE_TIMEOUT / 50);
        }
        Ok(true)
    }

    /// Runs `e2fsck` as a host does at boot, to repair the effects of a power loss or an interrupted resize. Without
    /// `force`, a file system that is marked clean is not checked. `InvalidData` means that a manual repair is needed.
    pub fn fsck(&self, force: bool) -> io::Result<()> {
        let args = if force { "-fp" } else { "-p" };
        let output = run_unchecked("e2fsck", &[args.as_ref(), self.path.as_ref()])?;
        match output.status.code() {
            Some(0 | FSCK_CORRECTED) => Ok(()),
            Some(code) if code & FSCK_UNCORRECTED != 0 => Err(io::ErrorKind::InvalidData.into()),
            _ => Err(command_error("e2fsck", &output)),
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Updates the device's capacity to the current size of its file.
    pub fn refresh_capacity(&self) -> io::Result<()> {
        run("losetup", &["--set-capacity".as_ref(), self.path.as_ref()]).map(drop)
    }

    /// Grows an ext4 to the size of its image file. Some kernels refuse this while it is mounted.
    pub fn grow(&self) -> io::Result<()> {
        self.refresh_capacity()?;
        run("resize2fs", &[self.path.as_ref()]).map(drop)
    }

    pub fn mount(&self, dir: &Path, fs_type: &str, options: &str) -> io::Result<()> {
        let args = ["-t", fs_type, "-o", options].map(OsStr::new);
        run("mount", &[&args[..], &[self.path.as_ref(), dir.as_ref()]].concat()).map(drop)
    }
}

pub fn run(program: &str, args: &[&OsStr]) -> io::Result<String> {
    let output = run_unchecked(program, args)?;
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        Err(command_error(program, &output))
    }
}

fn run_unchecked(program: &str, args: &[&OsStr]) -> io::Result<Output> {
    let output = Command::new(program).args(args).output();
    output.map_err(|error| io::Error::new(error.kind(), format!("running {program}: {error}")))
}

fn command_error(program: &str, output: &Output) -> io::Error {
    let stderr = String::from_utf8_lossy(&output.stderr);
    // The last line is the reason: some tools print their version first. `mount` appends a hint about dmesg, which is
    // skipped.
    let is_reason = |line: &&str| !line.trim().is_empty() && !line.contains("dmesg(1)");
    let reason = stderr.lines().rfind(is_reason).unwrap_or("no reason given").trim();
    let reason =
        reason.strip_prefix(program).map_or(reason, |rest| rest.trim_start_matches([':', ' ']));
    io::Error::other(format!("{program}: {reason}"))
}
