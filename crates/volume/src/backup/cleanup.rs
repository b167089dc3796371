//! Removes what backups leave behind when the worker dies. Blocking.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::journal;
use crate::dirs::VolumeDirs;
use crate::storage::file_systems::Kind;
use crate::storage::image_files::read_folder;
use crate::storage::subvolumes::Shelf;
use crate::volumes::Volumes;

/// A restic that was just killed may still finish the files that it had begun.
const TRIES: usize = 3;

/// For a trial restore.
pub fn scratch(data: &VolumeDirs, ticket: u64) -> PathBuf {
    scratches(data).join(ticket.to_string())
}

fn scratches(data: &VolumeDirs) -> PathBuf {
    data.backups().join("scratch")
}

/// Leaves what belongs to these tickets.
pub fn tidy(volumes: &Volumes, busy: &[u64]) -> io::Result<()> {
    let data = &volumes.node.data;
    for folder in read_folder(&scratches(data))? {
        if !busy.iter().any(|ticket| scratch(data, *ticket) == folder) {
            remove(&folder)?;
        }
    }
    journal::forget_old(data)?;
    let in_volume = |volume: &PathBuf| read_folder(volume).unwrap_or_default();
    for copy in read_folder(&data.parts())?.iter().flat_map(in_volume) {
        // In any other copy a folder of that name is the user's.
        if !copy.is_dir()
            || volumes.node.file_systems.kind(&copy).ok().flatten() != Some(Kind::Btrfs)
        {
            continue;
        }
        let subvolumes = volumes.subvolumes(&copy);
        for ticket in
            subvolumes.list(Shelf::Backup)?.into_iter().filter(|ticket| !busy.contains(ticket))
        {
            let _claim = volumes.claims.claim(copy.clone(), ticket);
            subvolumes.delete(Shelf::Backup, ticket)?;
        }
    }
    Ok(())
}

/// One that is not there is fine.
pub fn remove(folder: &Path) -> io::Result<()> {
    let mut tries = 1..;
    loop {
        match fs::remove_dir_all(folder) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error)
                if error.kind() == io::ErrorKind::DirectoryNotEmpty
                    && tries.next() < Some(TRIES) => {}
            removed => return removed,
        }
    }
}
