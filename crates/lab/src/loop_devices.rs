//! Detaches the loop devices of a node's volumes.
//!
//! Loop devices belong to the kernel that all nodes share, and are normally detached with their last unmount. A worker
//! that is powered off before it has enabled this auto-detach leaks the device.

use std::fs;
use std::path::{Path, PathBuf};

use crate::binaries::system_command;

/// Detaches the loop devices of all volume disk images (`parts/*/*.img`) in a node's data directory. A device that is
/// still mounted is detached when it is unmounted.
pub(crate) fn detach(data_dir: &Path) {
    let files = list_dir(&data_dir.join("parts")).into_iter().flat_map(|volume| list_dir(&volume));
    for image in files.filter(|file| file.extension() == Some("img".as_ref())) {
        let args = ["--noheadings", "--output", "NAME", "--associated"];
        // If losetup is missing, no worker can have attached a device.
        let Ok(listing) = system_command("losetup").args(args).arg(&image).output() else { return };
        for device in String::from_utf8_lossy(&listing.stdout).split_whitespace() {
            // Keep the device open, so that it cannot be detached and reused for another file during the second check.
            let Ok(_open) = fs::File::open(device) else { continue };
            let recheck = system_command("losetup").args(args).arg(&image).output();
            let lists_device = |stdout: &[u8]| {
                String::from_utf8_lossy(stdout).split_whitespace().any(|name| name == device)
            };
            if recheck.is_ok_and(|recheck| lists_device(&recheck.stdout)) {
                let _ = system_command("losetup").args(["--detach", device]).output();
            }
        }
    }
}

fn list_dir(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn never_mounted_device_is_detached() {
        let data_dir = tempfile::tempdir().unwrap();
        let image = data_dir.path().join("parts/db-1/1-1.img");
        fs::create_dir_all(image.parent().unwrap()).unwrap();
        fs::write(&image, [0; 4096]).unwrap();
        let losetup =
            |flag| system_command("losetup").arg(flag).arg(&image).output().unwrap().stdout;
        losetup("--find");
        assert!(!losetup("--associated").is_empty());
        detach(data_dir.path());
        assert!(losetup("--associated").is_empty());
    }
}
