//! [`Differences`] for simulations, whose snapshots are [plain folders](crate::storage::file_systems::plain). Each is
//! sent whole, but is refused as btrfs refuses it where its parent is missing.

use std::collections::BTreeMap;
use std::fs;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{Differences, Listing, Reader, Writer};
use crate::storage::image_files::read_folder;

/// A copy that has a file of this name counts as one with I/O errors.
pub const FAILED: &str = ".failed";
/// As in the plain folders.
const READ_ONLY: &str = ".read-only";

pub struct WholeFolders;

type Files = BTreeMap<PathBuf, Vec<u8>>;

#[derive(Serialize, Deserialize)]
struct Stream {
    name: PathBuf,
    parent: Option<String>,
    files: Files,
}

#[async_trait]
impl Differences for WholeFolders {
    async fn list(&self, copy: &Path) -> io::Result<Listing> {
        let rounds = identities(&copy.join("shipped"))?;
        let data = identity(&copy.join("data"))?;
        let unchanged = rounds.iter().filter(|(_, identity)| **identity == data);
        Ok(Listing {
            unchanged_since: unchanged.map(|(round, _)| *round).collect(),
            snapshots: identities(&copy.join("snapshots"))?,
            rounds,
            nested: None,
        })
    }

    async fn send(
        &self,
        snapshot: &Path,
        parent: Option<&Path>,
        to: &mut Writer<'_>,
    ) -> io::Result<()> {
        snapshot.metadata()?;
        let name = snapshot.file_name().unwrap_or_default().into();
        let stream =
            Stream { name, parent: parent.map(identity).transpose()?, files: files(snapshot)? };
        to.write_all(&serde_json::to_vec(&stream)?).await
    }

    async fn receive(&self, folder: &Path, from: &mut Reader<'_>) -> io::Result<()> {
        let mut bytes = Vec::new();
        from.read_to_end(&mut bytes).await?;
        let Stream { name, parent, files } = serde_json::from_slice(&bytes)?;
        let here = self.list(folder.parent().unwrap_or(folder)).await?;
        let mut here = here.rounds.values().chain(here.snapshots.values());
        if parent.is_some_and(|parent| !here.any(|identity| *identity == parent)) {
            return Err(io::Error::other("cannot find parent subvolume"));
        }
        let snapshot = folder.join(name);
        fs::create_dir(&snapshot)?;
        for (path, content) in files {
            let path = snapshot.join(path);
            fs::create_dir_all(path.parent().unwrap_or(&snapshot))?;
            fs::write(path, content)?;
        }
        fs::write(snapshot.join(READ_ONLY), "")
    }

    async fn has_failed(&self, copy: &Path) -> bool {
        copy.join(FAILED).exists()
    }
}

fn identities(shelf: &Path) -> io::Result<BTreeMap<u64, String>> {
    let numbered = |path: PathBuf| Some((path.file_name()?.to_str()?.parse().ok()?, path));
    let snapshots = read_folder(shelf)?.into_iter().filter_map(numbered);
    snapshots.map(|(number, path)| Ok((number, identity(&path)?))).collect()
}

fn identity(snapshot: &Path) -> io::Result<String> {
    let mut hasher = DefaultHasher::new();
    files(snapshot)?.hash(&mut hasher);
    Ok(hasher.finish().to_string())
}

fn files(snapshot: &Path) -> io::Result<Files> {
    let (mut files, mut left) = (Files::new(), read_folder(snapshot)?);
    while let Some(path) = left.pop() {
        if path.is_dir() {
            left.extend(read_folder(&path)?);
        } else if !path.ends_with(READ_ONLY) {
            files.insert(path.strip_prefix(snapshot).unwrap_or(&path).into(), fs::read(&path)?);
        }
    }
    Ok(files)
}
