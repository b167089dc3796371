//! Parts with second copies: the workers ship, hold and take them over as they really do, on simulated disks and links.
//!
//! The data of a part is one file with the number of its last write. The [`ledger`] writes it for the containers that
//! run, knows which write followed which, and judges by that.

pub mod disk;
pub mod ledger;
pub mod links;
mod shelved;

use std::fs;
use std::path::{Path, PathBuf};

use cluster_volume::storage::image_files::image;

/// The one file that tasks have.
pub const LOG: &str = "log";

/// Where tasks have the files of a copy.
pub fn files_of(copy: &Path) -> PathBuf {
    if image(copy).exists() { copy.join("data") } else { copy.to_owned() }
}

/// What is in a folder, in the same order in each run; nothing if it is not there.
fn within(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

/// The number of the last write in a folder; 0 before the first. None: the file is torn.
fn last_write(files: &Path) -> Option<usize> {
    fs::read_to_string(files.join(LOG)).map_or(Some(0), |number| number.parse().ok())
}
