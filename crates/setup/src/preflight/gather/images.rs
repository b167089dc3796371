//! Whether this machine can keep volumes in images. Tried with a sparse file in a scratch folder.

use std::fs::{self, File};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use cluster_model::volume::protection::MKFS_BTRFS_OPTIONS;
use tokio::process::Command;

use super::storage;
use crate::preflight::facts::ImageTrial;

/// The smallest image that workers make of btrfs.
const IMAGE_BYTES: u64 = 128 << 20;
/// The first mount loads kernel modules, some of which run benchmarks.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(30);

/// Makes a file system of this kind, and mounts it where nobody sees it.
pub(super) async fn try_image(existing: &Path, kind: &str) -> ImageTrial {
    let prepared = storage::scratch(existing).and_then(|scratch| {
        File::create(scratch.path().join("image"))?.set_len(IMAGE_BYTES)?;
        fs::create_dir(scratch.path().join("mounted"))?;
        Ok(scratch)
    });
    let scratch = match prepared {
        Ok(scratch) => scratch,
        Err(error) => return ImageTrial::Fails(error.to_string()),
    };
    // Some kernels mount btrfs with its default sector size, but not with the one that volumes use.
    let options: &[&str] = if kind == "btrfs" { &MKFS_BTRFS_OPTIONS } else { &["-q"] };
    match run(scratch.path(), &format!("mkfs.{kind}"), &[options, &["image"]].concat()).await {
        ImageTrial::Works => {}
        other => return other,
    }
    // The mount ends with its namespace, and the loop device with the mount.
    let mount = ["--mount", "mount", "-t", kind, "-o", "loop", "image", "mounted"];
    match run(scratch.path(), "unshare", &mount).await {
        ImageTrial::NotInstalled => ImageTrial::Fails("unshare is not installed".to_owned()),
        other => other,
    }
}

async fn run(folder: &Path, program: &str, args: &[&str]) -> ImageTrial {
    let mut command = Command::new(program);
    // The worker's service has the sbin directories in its PATH, but the caller of `doctor` may not.
    command.env("PATH", format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap_or_default()));
    command.args(args).current_dir(folder).stdin(Stdio::null()).kill_on_drop(true);
    match tokio::time::timeout(PROGRAM_TIMEOUT, command.output()).await {
        Ok(Ok(output)) if output.status.success() => ImageTrial::Works,
        Ok(Ok(output)) => {
            let said = String::from_utf8_lossy(&output.stderr);
            ImageTrial::Fails(said.lines().next().unwrap_or("no reason given").to_owned())
        }
        Ok(Err(error)) if error.kind() == std::io::ErrorKind::NotFound => ImageTrial::NotInstalled,
        Ok(Err(error)) => ImageTrial::Fails(format!("{program}: {error}")),
        Err(_) => ImageTrial::TimedOut,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn images_are_tried_and_leave_nothing() {
        let folder = tempfile::tempdir().unwrap();
        for kind in ["ext4", "btrfs"] {
            assert_eq!(try_image(folder.path(), kind).await, ImageTrial::Works, "{kind}");
        }
        assert_eq!(try_image(folder.path(), "unheard-of").await, ImageTrial::NotInstalled);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
        assert!(matches!(try_image(Path::new("/proc"), "btrfs").await, ImageTrial::Fails(_)));
    }
}
