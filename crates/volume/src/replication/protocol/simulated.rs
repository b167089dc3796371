//! A [`SnapshotTransport`] for simulations, whose snapshots are [plain
//! directories](crate::storage::file_systems::simulated). Every snapshot is sent in full, but a stream whose parent is
//! missing is rejected, as in btrfs.

use std::collections::BTreeMap;
use std::fs;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{DynReader, DynWriter, SnapshotListing, SnapshotTransport};
use crate::storage::image_files::list_dir;

/// If a volume's directory contains a file with this name, its file system simulates I/O errors.
pub const FAILED_MARKER: &str = ".failed";
/// Marks a snapshot as read-only. The simulated file systems use the same name.
const READ_ONLY_MARKER: &str = ".read-only";

pub struct SimulatedTransport;

type FileContents = BTreeMap<PathBuf, Vec<u8>>;

#[derive(Serialize, Deserialize)]
struct SnapshotStream {
    name: PathBuf,
    parent: Option<String>,
    files: FileContents,
}

#[async_trait]
impl SnapshotTransport for SimulatedTransport {
    async fn list(&self, copy_dir: &Path) -> io::Result<SnapshotListing> {
        // The directory `shipped` holds the rounds (replicated snapshots).
        let rounds = identities_in(&copy_dir.join("shipped"))?;
        let data_identity = content_identity(&copy_dir.join("data"))?;
        let unchanged = rounds.iter().filter(|(_, identity)| **identity == data_identity);
        Ok(SnapshotListing {
            unchanged_since: unchanged.map(|(round, _)| *round).collect(),
            snapshots: identities_in(&copy_dir.join("snapshots"))?,
            rounds,
            nested: None,
        })
    }

    async fn send(
        &self,
        snapshot: &Path,
        parent: Option<&Path>,
        to: &mut DynWriter<'_>,
    ) -> io::Result<()> {
        snapshot.metadata()?;
        let name = snapshot.file_name().unwrap_or_default().into();
        let stream = SnapshotStream {
            name,
            parent: parent.map(content_identity).transpose()?,
            files: read_files(snapshot)?,
        };
        to.write_all(&serde_json::to_vec(&stream)?).await
    }

    async fn receive(&self, dir: &Path, from: &mut DynReader<'_>) -> io::Result<()> {
        let mut bytes = Vec::new();
        from.read_to_end(&mut bytes).await?;
        let SnapshotStream { name, parent, files } = serde_json::from_slice(&bytes)?;
        let local = self.list(dir.parent().unwrap_or(dir)).await?;
        let mut identities = local.rounds.values().chain(local.snapshots.values());
        if parent.is_some_and(|parent| !identities.any(|identity| *identity == parent)) {
            return Err(io::Error::other("cannot find parent subvolume"));
        }
        let snapshot = dir.join(name);
        fs::create_dir(&snapshot)?;
        for (path, content) in files {
            let path = snapshot.join(path);
            fs::create_dir_all(path.parent().unwrap_or(&snapshot))?;
            fs::write(path, content)?;
        }
        fs::write(snapshot.join(READ_ONLY_MARKER), "")
    }

    async fn has_disk_failed(&self, copy_dir: &Path) -> bool {
        copy_dir.join(FAILED_MARKER).exists()
    }
}

fn identities_in(dir: &Path) -> io::Result<BTreeMap<u64, String>> {
    let numbered = |path: PathBuf| Some((path.file_name()?.to_str()?.parse().ok()?, path));
    let snapshots = list_dir(dir)?.into_iter().filter_map(numbered);
    snapshots.map(|(number, path)| Ok((number, content_identity(&path)?))).collect()
}

fn content_identity(snapshot: &Path) -> io::Result<String> {
    let mut hasher = DefaultHasher::new();
    read_files(snapshot)?.hash(&mut hasher);
    Ok(hasher.finish().to_string())
}

fn read_files(snapshot: &Path) -> io::Result<FileContents> {
    let (mut files, mut pending) = (FileContents::new(), list_dir(snapshot)?);
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            pending.extend(list_dir(&path)?);
        } else if !path.ends_with(READ_ONLY_MARKER) {
            files.insert(path.strip_prefix(snapshot).unwrap_or(&path).into(), fs::read(&path)?);
        }
    }
    Ok(files)
}
