//! The member file, which persists a worker's name, its number of starts and the last known manager addresses.
//!
//! This file is read before any other in the data directory and is written at every start, so its version serves as the
//! version of the whole directory. A release that writes any file in a format that older releases would misread must
//! raise this version. Older binaries then refuse the directory before they modify it.

use std::path::PathBuf;
use std::sync::Mutex;

use cluster_daemon::lock;
use serde::{Deserialize, Serialize};

use crate::node::atomic_file;
use crate::node::data_dir::DataDir;

const FIRST_VERSION: u32 = 1;
/// The version of a data directory that has ever contained a volume with a btrfs disk image, which older workers would
/// treat as ext4.
const VERSION: u32 = 2;
/// Serializes writes, because each write reads the current version and writes it back.
static WRITE_LOCK: Mutex<()> = Mutex::new(());
/// Maximum number of manager addresses to store.
const MAX_MANAGERS: usize = 16;

#[derive(Debug, thiserror::Error)]
pub enum MemberFileError {
    #[error(transparent)]
    File(#[from] atomic_file::FileError),
    #[error("encoding the member file")]
    Encode(#[source] serde_json::Error),
    #[error("the file {} is damaged", path.display())]
    Damaged {
        path: PathBuf,
        #[source]
        source: serde_json::Error,
    },
    #[error(
        "the file {} has version {found}, and this program knows version {VERSION}: start the newer \
         cluster-worker that wrote this directory",
        path.display()
    )]
    UnknownVersion { path: PathBuf, found: u32 },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberRecord {
    pub name: String,
    /// Number of worker starts with this data directory, counted from 1.
    pub start_count: u64,
    pub managers: Vec<String>,
}

#[derive(Serialize, Deserialize)]
struct MemberFile {
    version: u32,
    name: String,
    #[serde(rename = "boot")]
    start_count: u64,
    managers: Vec<String>,
}

impl MemberRecord {
    /// Loads the record. Returns `None` before the first join.
    pub fn load(dir: &DataDir) -> Result<Option<Self>, MemberFileError> {
        let path = dir.member_file();
        let Some(bytes) = atomic_file::read(&path)? else { return Ok(None) };
        let damaged = |source| MemberFileError::Damaged { path: path.clone(), source };
        let found = atomic_file::parse_version(&bytes).map_err(damaged)?;
        if !(FIRST_VERSION..=VERSION).contains(&found) {
            return Err(MemberFileError::UnknownVersion { path, found });
        }
        let stored: MemberFile = serde_json::from_slice(&bytes).map_err(damaged)?;
        let MemberFile { name, start_count: boot, managers, .. } = stored;
        Ok(Some(Self { name, start_count: boot, managers }))
    }

    pub fn store(&self, dir: &DataDir) -> Result<(), MemberFileError> {
        let _guard = lock(&WRITE_LOCK);
        let stored_version = atomic_file::read(&dir.member_file())?
            .and_then(|bytes| atomic_file::parse_version(&bytes).ok());
        self.store_with_version(dir, stored_version.unwrap_or(FIRST_VERSION))
    }

    fn store_with_version(&self, dir: &DataDir, version: u32) -> Result<(), MemberFileError> {
        let stored = MemberFile {
            version,
            name: self.name.clone(),
            start_count: self.start_count,
            managers: self.managers.clone(),
        };
        let bytes = serde_json::to_vec_pretty(&stored).map_err(MemberFileError::Encode)?;
        Ok(atomic_file::replace(&dir.member_file(), &bytes)?)
    }

    /// Replaces the managers' addresses; returns whether they changed.
    pub fn update_managers(&mut self, mut managers: Vec<String>) -> bool {
        managers.sort();
        managers.dedup();
        managers.truncate(MAX_MANAGERS);
        if managers.is_empty() || managers == self.managers {
            return false;
        }
        self.managers = managers;
        true
    }
}

/// Raises the data directory's version. Must be called before a btrfs image is created.
pub fn raise_version_for_btrfs(dir: &DataDir) -> Result<(), MemberFileError> {
    let _guard = lock(&WRITE_LOCK);
    MemberRecord::load(dir)?.map_or(Ok(()), |member| member.store_with_version(dir, VERSION))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn btrfs_raises_the_version_permanently() {
        let dir = tempfile::tempdir().unwrap();
        let dir = DataDir::new(dir.path());
        let version =
            || atomic_file::parse_version(&std::fs::read(dir.member_file()).unwrap()).unwrap();
        let member =
            MemberRecord { name: "worker-1".into(), start_count: 3, managers: vec!["a:1".into()] };
        member.store(&dir).unwrap();
        assert_eq!(version(), 1);
        raise_version_for_btrfs(&dir).unwrap();
        assert_eq!(MemberRecord::load(&dir).unwrap().as_ref(), Some(&member));
        member.store(&dir).unwrap();
        assert_eq!(version(), 2);
    }

    #[test]
    fn manager_addresses_are_normalized_and_persisted() {
        let dir = tempfile::tempdir().unwrap();
        let dir = DataDir::new(dir.path());
        assert_eq!(MemberRecord::load(&dir).unwrap(), None);
        let mut member = MemberRecord { name: "worker-1".into(), start_count: 3, managers: vec![] };
        assert!(member.update_managers(vec!["b:1".into(), "a:1".into(), "b:1".into()]));
        assert!(!member.update_managers(vec!["a:1".into(), "b:1".into()]));
        assert!(!member.update_managers(vec![]), "an empty list is ignored");
        member.store(&dir).unwrap();
        assert_eq!(MemberRecord::load(&dir).unwrap(), Some(member));
        std::fs::write(dir.member_file(), b"{").unwrap();
        let error = MemberRecord::load(&dir).unwrap_err();
        assert!(error.to_string().contains("member.json"), "{error}");
    }
}
