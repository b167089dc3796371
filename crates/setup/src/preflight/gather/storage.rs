//! Probes the data directory and its file system. The probes use a scratch directory inside the data directory, or
//! inside its nearest existing ancestor.

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::dir::Dir;
use nix::fcntl::OFlag;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::Mode;
use nix::sys::statvfs::{FsFlags, statvfs};
use tempfile::TempDir;

use crate::preflight::facts::DataDirFacts;

pub(super) fn probe_data_dir(path: &Path) -> DataDirFacts {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let nearest_existing = path.ancestors().find(|dir| dir.is_dir());
    let nearest_existing = nearest_existing.map_or_else(|| PathBuf::from("/"), Path::to_owned);
    let (flags, free_bytes) = match statvfs(&nearest_existing) {
        Ok(stats) => {
            (stats.flags(), stats.blocks_available().saturating_mul(stats.fragment_size()))
        }
        Err(_) => (FsFlags::empty(), 0),
    };
    DataDirFacts {
        read_only: flags.contains(FsFlags::ST_RDONLY),
        no_exec: flags.contains(FsFlags::ST_NOEXEC),
        free_bytes,
        write_probe: create_scratch_dir(&nearest_existing)
            .map(drop)
            .map_err(|error| error.to_string()),
        sync_time: time_syncs(&nearest_existing).ok(),
        path,
        nearest_existing,
    }
}

fn time_syncs(dir: &Path) -> io::Result<Duration> {
    let mut file = tempfile::tempfile_in(dir)?;
    let mut times = [Duration::ZERO; 5];
    for time in &mut times {
        let started = Instant::now();
        file.write_all(&[0; 4096])?;
        file.sync_data()?;
        *time = started.elapsed();
    }
    times.sort();
    Ok(times[times.len() / 2])
}

pub(super) fn create_scratch_dir(dir: &Path) -> io::Result<TempDir> {
    tempfile::Builder::new().prefix(".cluster-preflight-").tempdir_in(dir)
}

/// Probes the file system for overlayfs and extended attribute support, and returns the results in that order. The
/// overlay is mounted in a temporary mount namespace.
pub(super) fn probe_layer_support(base_dir: &Path) -> (Result<(), String>, Result<(), String>) {
    let scratch = match create_scratch_dir(base_dir) {
        Ok(scratch) => scratch,
        Err(error) => return (Err(error.to_string()), Err(error.to_string())),
    };
    let xattr_result = xattr::set(scratch.path(), "trusted.cluster.probe", b"1");
    let dir = scratch.path().to_owned();
    let overlay_result = std::thread::Builder::new()
        .name("overlay".to_owned())
        .spawn(move || probe_overlay(&dir))
        .and_then(|thread| {
            thread.join().unwrap_or_else(|_| Err(io::Error::other("the thread panicked")))
        });
    let stringify = |result: io::Result<()>| result.map_err(|error| error.to_string());
    (stringify(overlay_result), stringify(xattr_result))
}

fn probe_overlay(dir: &Path) -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    let none = None::<&str>;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
    let subdir = |name: &str| dir.join(name);
    for name in ["lower", "upper", "work", "merged"] {
        fs::create_dir(subdir(name))?;
    }
    fs::write(subdir("lower").join("below"), b"1")?;
    if !supports_d_type(dir)? {
        return Err(io::Error::other(
            "its directories do not tell the types of files (as XFS made with ftype=0), so what containers \
             remove would show again",
        ));
    }
    let options = format!(
        "lowerdir={},upperdir={},workdir={},xino=off",
        subdir("lower").display(),
        subdir("upper").display(),
        subdir("work").display()
    );
    let merged = subdir("merged");
    mount(Some("overlay"), &merged, Some("overlay"), MsFlags::empty(), Some(options.as_str()))?;
    // Exercise copy-up and whiteouts, as containers do.
    let result = fs::write(merged.join("below"), b"2")
        .and_then(|()| fs::remove_file(merged.join("below")))
        .and_then(|()| fs::write(merged.join("above"), b"3"));
    umount2(&merged, MntFlags::MNT_DETACH)?;
    result
}

/// Returns whether directory entries report their file type (`d_type`). overlayfs needs this, but the kernel mounts an
/// overlay even without it.
fn supports_d_type(dir: &Path) -> io::Result<bool> {
    let mut entries = Dir::open(dir, OFlag::O_RDONLY | OFlag::O_DIRECTORY, Mode::empty())?;
    for entry in entries.iter() {
        if entry?.file_type().is_none() {
            return Ok(false);
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_dir_is_probed_at_nearest_ancestor() {
        let dir = tempfile::tempdir().unwrap();
        let facts = probe_data_dir(&dir.path().join("a/b"));
        assert_eq!(facts.nearest_existing, dir.path());
        assert!(facts.free_bytes > 0 && !facts.read_only);
        assert_eq!(facts.write_probe, Ok(()));
        assert!(facts.sync_time.is_some());
        let unwritable = probe_data_dir(Path::new("/proc/cluster"));
        assert!(unwritable.write_probe.is_err(), "{unwritable:?}");
    }

    #[test]
    fn layer_probe_leaves_no_files() {
        // The default temporary directory may be on overlayfs, which cannot hold another overlay.
        let dir = tempfile::tempdir_in("/var/tmp").unwrap();
        let (overlay, xattr) = probe_layer_support(dir.path());
        assert_eq!((overlay, xattr), (Ok(()), Ok(())));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        let (overlay, xattr) = probe_layer_support(Path::new("/proc"));
        assert!(overlay.is_err() && xattr.is_err());
    }
}
