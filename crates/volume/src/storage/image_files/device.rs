//! The loop device that shows a file system in a file to the kernel. Nothing changes the file system but through it: a
//! mounted device, wherever it is mounted, is refused to `e2fsck` and `resize2fs`, while the file is open to all.

use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::statfs::{EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC, statfs};

/// What a container had mounted the kernel lets go of soon after its end.
const PATIENCE: Duration = Duration::from_secs(1);
const ATTACHING_MAX: u32 = 5;
/// Bits of what `e2fsck` ends with: it found errors and mended them; it leaves some to people.
const MENDED: i32 = 1;
const UNMENDED: i32 = 4;

/// Dropped, the device goes with its last mount, however this process ends.
pub struct Device {
    path: PathBuf,
    _open: File,
}

impl Device {
    /// The one that the file has, or a new one: two would not know of each other's writes.
    pub fn attach(image: &Path) -> io::Result<Self> {
        // Others on this kernel take free devices too, and one that was just unmounted is about to go.
        for _ in 1..ATTACHING_MAX {
            match Self::try_to_attach(image) {
                Ok(device) => return Ok(device),
                Err(_) => std::thread::sleep(PATIENCE / 20),
            }
        }
        Self::try_to_attach(image)
    }

    fn try_to_attach(image: &Path) -> io::Result<Self> {
        let how = ["--find", "--show", "--nooverlap"].map(OsStr::new);
        let shown = run("losetup", &[&how[..], &[image.as_os_str()]].concat())?;
        let path = PathBuf::from(shown.trim());
        let open = File::open(&path)?;
        // Until it was opened it might go, and come back as another file's.
        let how = ["--noheadings", "--output", "NAME", "--associated"].map(OsStr::new);
        let own = run("losetup", &[&how[..], &[image.as_os_str()]].concat())?;
        if !own.lines().any(|line| line.trim() == shown.trim()) {
            return Err(io::Error::other("losetup: its loop device was taken by another file"));
        }
        // While somebody has it, the kernel only notes that it is to go with the last one.
        run("losetup", &["--detach".as_ref(), path.as_ref()])?;
        let device = Self { path, _open: open };
        if let Err(error) = device.use_direct_io(image) {
            tracing::debug!(%error, image = %image.display(), "a loop device uses buffered I/O");
        }
        Ok(device)
    }

    /// Keeps the volume's data from being cached a second time, as pages of the image.
    ///
    /// This is a separate step after attaching, because the kernel would otherwise raise the device's logical block size
    /// to that of the disk, and an ext4 with smaller blocks would no longer mount. Here it refuses instead.
    fn use_direct_io(&self, image: &Path) -> io::Result<()> {
        // Pages may change while they are written directly, which breaks the checksums of btrfs and ZFS.
        if ![EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC].contains(&statfs(image)?.filesystem_type()) {
            return Err(io::Error::other("the image is on neither ext4 nor XFS"));
        }
        run("losetup", &["--direct-io=on".as_ref(), self.path.as_ref()]).map(drop)
    }

    /// Whether nobody has it mounted, in any container or other place.
    pub fn is_free(&self) -> io::Result<bool> {
        let mut alone = OpenOptions::new();
        alone.read(true).custom_flags(libc::O_EXCL);
        match alone.open(&self.path) {
            Ok(_) => Ok(true),
            Err(error) if error.raw_os_error() == Some(Errno::EBUSY as i32) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// The same, after those who just had it were given a moment.
    pub fn gets_free(&self) -> io::Result<bool> {
        let begun = Instant::now();
        while !self.is_free()? {
            if begun.elapsed() > PATIENCE {
                return Ok(false);
            }
            std::thread::sleep(PATIENCE / 50);
        }
        Ok(true)
    }

    /// What a machine does with its disks when it starts: a power cut, or a resize that broke off, leaves something to
    /// mend. Without `all` it believes a file system that says it is clean. `InvalidData`: it is for people to mend.
    pub fn check(&self, all: bool) -> io::Result<()> {
        let how = if all { "-fp" } else { "-p" };
        let output = output("e2fsck", &[how.as_ref(), self.path.as_ref()])?;
        match output.status.code() {
            Some(0 | MENDED) => Ok(()),
            Some(code) if code & UNMENDED != 0 => Err(io::ErrorKind::InvalidData.into()),
            _ => Err(problem("e2fsck", &output)),
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// It gets the size that its file has now.
    pub fn follow_file(&self) -> io::Result<()> {
        run("losetup", &["--set-capacity".as_ref(), self.path.as_ref()]).map(drop)
    }

    /// ext4 takes all room of its file. While it is mounted, some kernels refuse that.
    pub fn grow(&self) -> io::Result<()> {
        self.follow_file()?;
        run("resize2fs", &[self.path.as_ref()]).map(drop)
    }

    pub fn mount(&self, folder: &Path, kind: &str, options: &str) -> io::Result<()> {
        let how = ["-t", kind, "-o", options].map(OsStr::new);
        run("mount", &[&how[..], &[self.path.as_ref(), folder.as_ref()]].concat()).map(drop)
    }
}

pub fn run(program: &str, args: &[&OsStr]) -> io::Result<String> {
    let output = output(program, args)?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(problem(program, &output)),
    }
}

fn output(program: &str, args: &[&OsStr]) -> io::Result<Output> {
    let output = Command::new(program).args(args).output();
    output.map_err(|error| io::Error::new(error.kind(), format!("running {program}: {error}")))
}

fn problem(program: &str, output: &Output) -> io::Error {
    let said = String::from_utf8_lossy(&output.stderr);
    // First some say who they are, and `mount` at last where there may be more.
    let is_reason = |line: &&str| !line.trim().is_empty() && !line.contains("dmesg(1)");
    let reason = said.lines().rfind(is_reason).unwrap_or("no reason given").trim();
    let reason =
        reason.strip_prefix(program).map_or(reason, |rest| rest.trim_start_matches([':', ' ']));
    io::Error::other(format!("{program}: {reason}"))
}
