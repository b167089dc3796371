//! Loop devices of nodes' volumes. They belong to the kernel that all nodes share, and go with their last mount; but
//! a worker that lost power between two steps leaves one that was never told to.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Detaches the devices of all images in a node's data folder. One that is still mounted goes with its mount.
pub(crate) fn detach(data: &Path) {
    let files = entries(&data.join("parts")).into_iter().flat_map(|volume| entries(&volume));
    for image in files.filter(|file| file.extension() == Some("img".as_ref())) {
        let how = ["--noheadings", "--output", "NAME", "--associated"];
        // Without the program no worker has attached one.
        let Ok(found) = Command::new("losetup").args(how).arg(&image).output() else { return };
        for device in String::from_utf8_lossy(&found.stdout).split_whitespace() {
            // While it is open, it cannot go and come back as another file's.
            let Ok(_open) = fs::File::open(device) else { continue };
            let still = Command::new("losetup").args(how).arg(&image).output();
            let names = |said: &[u8]| {
                String::from_utf8_lossy(said).split_whitespace().any(|it| it == device)
            };
            if still.is_ok_and(|still| names(&still.stdout)) {
                let _ = Command::new("losetup").args(["--detach", device]).output();
            }
        }
    }
}

fn entries(folder: &Path) -> Vec<PathBuf> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_that_was_never_mounted_goes() {
        let data = tempfile::tempdir().unwrap();
        let image = data.path().join("parts/db-1/1-1.img");
        fs::create_dir_all(image.parent().unwrap()).unwrap();
        fs::write(&image, [0; 4096]).unwrap();
        let losetup = |how| Command::new("losetup").arg(how).arg(&image).output().unwrap().stdout;
        losetup("--find");
        assert!(!losetup("--associated").is_empty());
        detach(data.path());
        assert!(losetup("--associated").is_empty());
    }
}
