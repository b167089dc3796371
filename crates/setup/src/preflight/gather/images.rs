//! Probes whether this host can store volumes in file system images, using a sparse file in a scratch directory.

use std::fs::{self, File};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use cluster_model::volume::protection::MKFS_BTRFS_OPTIONS;
use tokio::process::Command;

use super::storage;
use crate::preflight::facts::ImageProbe;

/// Size of the smallest btrfs image that workers create.
const IMAGE_BYTES: u64 = 128 << 20;
/// Timeout for each command. It is long because the first mount loads kernel modules, some of which run benchmarks when
/// they are loaded.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// Creates a file system of type `fs_type` below `dir`, and mounts it in a private mount namespace.
pub(super) async fn probe_image(dir: &Path, fs_type: &str) -> ImageProbe {
    let prepared = storage::create_scratch_dir(dir).and_then(|scratch| {
        File::create(scratch.path().join("image"))?.set_len(IMAGE_BYTES)?;
        fs::create_dir(scratch.path().join("mounted"))?;
        Ok(scratch)
    });
    let scratch = match prepared {
        Ok(scratch) => scratch,
        Err(error) => return ImageProbe::Fails(error.to_string()),
    };
    // Use the same mkfs options as real volumes, because some kernels mount btrfs with its default sector size but not
    // with the sector size of volumes.
    let mkfs_options: &[&str] = if fs_type == "btrfs" { &MKFS_BTRFS_OPTIONS } else { &["-q"] };
    match run_probe_step(
        scratch.path(),
        &format!("mkfs.{fs_type}"),
        &[mkfs_options, &["image"]].concat(),
    )
    .await
    {
        ImageProbe::Works => {}
        other => return other,
    }
    // The mount disappears with its namespace, and the loop device is detached with the mount.
    let unshare_args = ["--mount", "mount", "-t", fs_type, "-o", "loop", "image", "mounted"];
    match run_probe_step(scratch.path(), "unshare", &unshare_args).await {
        ImageProbe::NotInstalled => ImageProbe::Fails("unshare is not installed".to_owned()),
        other => other,
    }
}

async fn run_probe_step(dir: &Path, program: &str, args: &[&str]) -> ImageProbe {
    let mut command = Command::new(program);
    // The worker's service has the sbin directories in its PATH, but the caller of `doctor` may not.
    command.env("PATH", format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap_or_default()));
    command.args(args).current_dir(dir).stdin(Stdio::null()).kill_on_drop(true);
    match tokio::time::timeout(COMMAND_TIMEOUT, command.output()).await {
        Ok(Ok(output)) if output.status.success() => ImageProbe::Works,
        Ok(Ok(output)) => {
            let stderr = String::from_utf8_lossy(&output.stderr);
            ImageProbe::Fails(stderr.lines().next().unwrap_or("no reason given").to_owned())
        }
        Ok(Err(error)) if error.kind() == std::io::ErrorKind::NotFound => ImageProbe::NotInstalled,
        Ok(Err(error)) => ImageProbe::Fails(format!("{program}: {error}")),
        Err(_) => ImageProbe::TimedOut,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn image_probe_leaves_no_files() {
        let dir = tempfile::tempdir().unwrap();
        for fs_type in ["ext4", "btrfs"] {
            assert_eq!(probe_image(dir.path(), fs_type).await, ImageProbe::Works, "{fs_type}");
        }
        assert_eq!(probe_image(dir.path(), "unheard-of").await, ImageProbe::NotInstalled);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        assert!(matches!(probe_image(Path::new("/proc"), "btrfs").await, ImageProbe::Fails(_)));
    }
}
