//! Simulation of volume replication. Workers run the real code for second copies and takeovers, on simulated disks and
//! network links.
//!
//! The data of a part (one node-local instance of a volume) is a single file with the number of its last write.
//! [`write_history`] writes that file on behalf of running containers, records the order of the writes, and checks the
//! data against that record.

pub mod disk;
mod disk_checks;
pub mod links;
pub mod write_history;

use std::fs;
use std::path::{Path, PathBuf};

use cluster_volume::storage::image_files::image_path;

/// Name of the only file in a simulated volume.
pub const DATA_FILE: &str = "log";

/// Returns the directory in which tasks see the files of a copy.
pub fn files_dir(copy: &Path) -> PathBuf {
    if image_path(copy).exists() { copy.join("data") } else { copy.to_owned() }
}

/// Lists a directory in a deterministic order. A missing directory counts as empty.
pub(crate) fn sorted_entries(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

/// Reads the number of the last write from a directory: 0 before the first write, `None` if the file is torn.
fn last_write(files: &Path) -> Option<usize> {
    fs::read_to_string(files.join(DATA_FILE)).map_or(Some(0), |number| number.parse().ok())
}
