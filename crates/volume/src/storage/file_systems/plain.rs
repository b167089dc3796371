//! Folders that pretend to be file systems, for simulations: nothing is mounted, and a snapshot is a copy.

use std::fs;
use std::io;
use std::path::Path;

use async_trait::async_trait;

use super::{FileSystems, Form, Kind, Space};
use crate::error::TransferError;
use crate::storage::files;
use crate::storage::image_files::image;
use crate::storage::mount_refs::Claim;

/// Files in a folder that stands for a subvolume.
const NOTE: &str = ".note";
const READ_ONLY: &str = ".read-only";
/// What the file of an image holds.
const BTRFS: &str = "btrfs";

/// They are never full.
pub struct PlainFolders;

#[async_trait]
impl FileSystems for PlainFolders {
    fn kind(&self, copy: &Path) -> io::Result<Option<Kind>> {
        let said = files::read(&image(copy))?;
        Ok(said.map(|said| if said == BTRFS.as_bytes() { Kind::Btrfs } else { Kind::Ext4 }))
    }

    fn mount(&self, claim: &Claim, form: Form) -> io::Result<Kind> {
        fs::create_dir_all(claim.copy())?;
        if let Some(kind) = self.kind(claim.copy())? {
            return Ok(kind);
        }
        fs::write(image(claim.copy()), if form.btrfs { BTRFS } else { "" })?;
        Ok(if form.btrfs { Kind::Btrfs } else { Kind::Ext4 })
    }

    fn unmount(&self, _copy: &Path) -> io::Result<()> {
        Ok(())
    }

    fn close(&self, copy: &Path) -> io::Result<()> {
        absent_is_fine(fs::remove_file(image(copy)))
    }

    fn waits_for_room(&self, _copy: &Path) -> bool {
        false
    }

    fn space(&self, _copy: &Path) -> io::Result<Space> {
        Ok(Space { size_bytes: u64::MAX, free_bytes: u64::MAX })
    }

    fn sync(&self, _copy: &Path) -> io::Result<()> {
        Ok(())
    }

    async fn copy_files(&self, from: &Path, to: &Path) -> Result<(), TransferError> {
        let copied = self.delete(to).and_then(|()| {
            fs::create_dir_all(to.parent().unwrap_or(to))?;
            self.snapshot(from, to, true)
        });
        Ok(copied?)
    }

    fn create(&self, subvolume: &Path) -> io::Result<()> {
        fs::create_dir(subvolume)
    }

    fn snapshot(&self, from: &Path, to: &Path, writable: bool) -> io::Result<()> {
        copy_folder(from, to)?;
        match writable {
            true => absent_is_fine(fs::remove_file(to.join(READ_ONLY))),
            false => fs::write(to.join(READ_ONLY), ""),
        }
    }

    fn delete(&self, subvolume: &Path) -> io::Result<()> {
        absent_is_fine(fs::remove_dir_all(subvolume))
    }

    fn reclaim(&self, _copy: &Path) -> io::Result<()> {
        Ok(())
    }

    fn is_read_only(&self, subvolume: &Path) -> io::Result<bool> {
        subvolume.join(READ_ONLY).try_exists()
    }

    fn note(&self, subvolume: &Path) -> io::Result<Option<Vec<u8>>> {
        files::read(&subvolume.join(NOTE))
    }

    fn set_note(&self, subvolume: &Path, note: &[u8]) -> io::Result<()> {
        fs::write(subvolume.join(NOTE), note)
    }
}

fn copy_folder(from: &Path, to: &Path) -> io::Result<()> {
    let entries = fs::read_dir(from)?;
    fs::create_dir(to)?;
    for entry in entries {
        let entry = entry?;
        let target = to.join(entry.file_name());
        match entry.file_type()?.is_dir() {
            true => copy_folder(&entry.path(), &target)?,
            false => drop(fs::copy(entry.path(), target)?),
        }
    }
    Ok(())
}

fn absent_is_fine(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}
