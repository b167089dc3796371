//! The id of this boot of this server, and the marker that keeps a copy of a worker's disk from acting as its node; see
//! [`cluster_model::node_instance`]. All functions block.

use std::path::PathBuf;
use std::{fs, io};

use crate::node::atomic_file::{self, FileError, io_context};
use crate::node::data_dir::DataDir;

/// The managers have refused this server, because another one runs as the same node.
#[derive(Debug, thiserror::Error)]
#[error(
    "the server {other} runs as the same node, so one of the two disks is a copy of the other. To use this server as a \
     new node, give it its own host name and run `clusterctl node add` for it. To make it the node instead, switch \
     {other} off for good, delete {}, and start the worker again",
    marker.display()
)]
pub struct DuplicateNodeError {
    other: String,
    marker: PathBuf,
}

/// Returns the id, which lasts as long as the runtime directory. It is never 0.
pub fn load_or_create_id(data: &DataDir) -> Result<u64, FileError> {
    let path = data.instance_file();
    let stored = atomic_file::read(&path)?.and_then(|bytes| bytes.try_into().ok());
    if let Some(bytes) = stored {
        return Ok(u64::from_le_bytes(bytes));
    }
    let id = rand::random::<u64>().max(1);
    fs::create_dir_all(data.run_dir()).map_err(io_context("creating", data.run_dir()))?;
    atomic_file::replace_unsynced(&path, &id.to_le_bytes())?;
    Ok(id)
}

/// Records the refusal. Without it, this server would take over with its old data when the other one reboots.
pub fn mark_duplicate(data: &DataDir, other_address: &str) -> Result<(), FileError> {
    atomic_file::replace(&data.duplicate_marker(), other_address.as_bytes())?;
    // The managers never admit a refused id, so a user who deletes the marker needs a new one.
    let path = data.instance_file();
    fs::remove_file(&path).map_err(io_context("removing", &path))
}

pub fn check_not_duplicate(data: &DataDir) -> Result<(), DuplicateNodeError> {
    let marker = data.duplicate_marker();
    match fs::read_to_string(&marker) {
        Ok(other) => Err(DuplicateNodeError { other, marker }),
        Err(_) => Ok(()),
    }
}

/// Moves the contents of a refused data directory into a subdirectory, so that the server can join as a new node. Returns
/// the subdirectory. The marker moves last, so that an interrupted call can be repeated.
pub fn set_duplicate_aside(data: &DataDir) -> io::Result<PathBuf> {
    let marker = data.duplicate_marker();
    let candidates = (1..).map(|number| data.root().join(format!("copied-{number}")));
    let is_unfinished = |dir: &PathBuf| !dir.join("duplicate").exists();
    let target = candidates.into_iter().find(is_unfinished).ok_or(io::ErrorKind::Other)?;
    fs::create_dir_all(&target)?;
    for entry in fs::read_dir(data.root())? {
        let entry = entry?;
        if entry.path() != marker && !entry.file_name().to_string_lossy().starts_with("copied-") {
            fs::rename(entry.path(), target.join(entry.file_name()))?;
        }
    }
    fs::rename(marker, target.join("duplicate"))?;
    Ok(target)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_directory_is_set_aside_whole() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::new(dir.path());
        for name in ["copied-1", "copied-2"] {
            assert_eq!(load_or_create_id(&data).unwrap(), load_or_create_id(&data).unwrap());
            fs::write(data.member_file(), name).unwrap();
            mark_duplicate(&data, "10.0.0.1").unwrap();
            assert!(check_not_duplicate(&data).unwrap_err().to_string().contains("10.0.0.1"));
            let aside = set_duplicate_aside(&data).unwrap();
            assert_eq!(aside, dir.path().join(name));
            assert_eq!(fs::read_to_string(aside.join("member.json")).unwrap(), name);
            assert!(check_not_duplicate(&data).is_ok() && !data.member_file().exists());
        }
    }
}
