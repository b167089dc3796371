//! The folder that a backup of files reads. Blocking.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::volumes::claims::Claim;
use crate::volumes::file_systems::{Form, Kind};
use crate::volumes::subvolumes::Shelf;
use crate::volumes::{Volumes, sized};

/// Files of several names are counted once, as long as there are no more of them.
const LINKED_MAX: usize = 1_000_000;

pub struct Source {
    pub folder: PathBuf,
    pub bytes: u64,
    /// It is on [`Shelf::Backup`] under the ticket, until the caller deletes it.
    pub is_snapshot: bool,
}

/// Makes nothing that is missing: empty backups would push the good ones out.
pub fn open(volumes: &Volumes, claim: &Claim, form: Form, ticket: u64) -> io::Result<Source> {
    let (file_systems, copy) = (&volumes.node.parts.file_systems, claim.copy());
    let missing = |path: &Path| {
        let (name, path) = (&volumes.node.name, path.display());
        io::Error::other(format!("its data is missing on {name}: {path} is not there"))
    };
    let kind = match form.size_bytes {
        0 => None,
        _ if file_systems.kind(copy)?.is_none() => {
            return Err(missing(&sized::kept(copy, form.size_bytes)));
        }
        _ => Some(file_systems.mount(claim, form)?),
    };
    let subvolumes = volumes.subvolumes(copy);
    let folder = match kind {
        None => copy.to_owned(),
        Some(Kind::Ext4) => subvolumes.data(),
        Some(Kind::Btrfs) => {
            // Of a try that broke off.
            subvolumes.delete(Shelf::Backup, ticket)?;
            match subvolumes.data().try_exists()? {
                true => subvolumes.snapshot(Shelf::Backup, ticket)?,
                false => {
                    subvolumes.folder(Shelf::Backup)?;
                    let _alone = subvolumes.alone()?;
                    let round = subvolumes
                        .newest_whole_round()?
                        .ok_or_else(|| missing(&subvolumes.data()))?;
                    let pinned = subvolumes.path(Shelf::Backup, ticket);
                    file_systems.snapshot(
                        &subvolumes.path(Shelf::Shipped, round),
                        &pinned,
                        false,
                    )?;
                    pinned
                }
            }
        }
    };
    if !folder.try_exists()? {
        return Err(missing(&folder));
    }
    Ok(Source { bytes: size(&folder), folder, is_snapshot: kind == Some(Kind::Btrfs) })
}

/// Of the files in it. What goes meanwhile does not count, and restic reports what cannot be read.
fn size(folder: &Path) -> u64 {
    let (mut folders, mut linked, mut bytes) = (vec![folder.to_owned()], BTreeSet::new(), 0u64);
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            let Ok(file) = entry.metadata() else { continue };
            let may_repeat = file.nlink() > 1 && linked.len() < LINKED_MAX;
            if file.is_dir() {
                folders.push(entry.path());
            } else if file.is_file() && (!may_repeat || linked.insert(file.ino())) {
                bytes = bytes.saturating_add(file.len());
            }
        }
    }
    bytes
}
