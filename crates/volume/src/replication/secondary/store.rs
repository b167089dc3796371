//! A copy that takes rounds in, on its disk. Blocking.
//!
//! A snapshot arrives in `incoming`, where nothing counts. Once it is whole and synced it gets its place in `shipped`
//! or `snapshots`, in one step, and only then older rounds go. So there is always a whole round, once there was one.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use cluster_model::mutants::{Mutant, is};
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedMutexGuard;

use crate::replication::protocol::Name;
use crate::storage::file_systems::{FileSystems, Form, Kind};
use crate::storage::files;
use crate::storage::image_files::{image, read_folder};
use crate::storage::mount_refs::Claim;
use crate::storage::subvolumes::{Shelf, Subvolumes};
use crate::unwind::blocking;

const INCOMING: &str = "incoming";
const NOTE: &str = "held.json";
const NOTE_VERSION: u32 = 1;

/// Whoever has it, or a clone, is the only one who changes the copy's rounds.
#[derive(Clone)]
pub struct Store {
    pub subvolumes: Subvolumes,
    pub file_systems: Arc<dyn FileSystems>,
    pub claim: Arc<Claim>,
    pub _turn: Arc<OwnedMutexGuard<()>>,
}

/// What a holder remembers over a restart. One that is missing or not understood counts as late.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Note {
    version: u32,
    pub is_late: bool,
    /// By this machine's date.
    as_of_ms: Option<u64>,
}

impl Store {
    /// The work goes on to its end, and keeps the turn, even if nobody waits for it any more.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let own = self.clone();
        blocking(move || work(&own)).await
    }

    pub fn copy(&self) -> &Path {
        self.claim.copy()
    }

    pub fn exists(&self) -> io::Result<bool> {
        Ok(self.file_systems.kind(self.copy())?.is_some())
    }

    pub fn mount(&self, size_bytes: u64) -> io::Result<()> {
        mount(&*self.file_systems, &self.claim, size_bytes)
    }

    /// Gives an earlier copy this one's name. Its writable data is dealt with first, so that data under the new name is
    /// never taken for that of an old home.
    pub fn continue_from(&self, earlier: &Claim, set_aside: u64) -> io::Result<()> {
        let (folder, file_systems) = (earlier.copy(), &*self.file_systems);
        // After I/O errors, only a new mount takes writes again.
        file_systems.unmount(folder)?;
        mount(file_systems, earlier, 0)?;
        let subvolumes = Subvolumes::new(&self.file_systems, folder);
        match set_aside {
            0 => subvolumes.drop_data()?,
            number => subvolumes.set_aside(number)?,
        }
        let _ = fs::remove_file(folder.join(NOTE));
        file_systems.unmount(folder)?;
        fs::rename(image(folder), image(self.copy()))?;
        // Plain folders have their content here, and a real one is empty.
        fs::rename(folder, self.copy())?;
        File::open(folder.parent().unwrap_or(folder))?.sync_all()
    }

    pub fn incoming(&self) -> PathBuf {
        self.copy().join(INCOMING)
    }

    fn arrival(&self, name: Name) -> PathBuf {
        let (Name::Round(number) | Name::Snapshot(number)) = name;
        self.incoming().join(number.to_string())
    }

    /// Before a snapshot is taken in: throws away what has arrived and has no place.
    pub fn clear(&self) -> io::Result<()> {
        for path in read_folder(&self.incoming())? {
            // A stream may have left anything.
            match path.symlink_metadata()?.is_dir() {
                true => self.file_systems.delete(&path).or_else(|_| fs::remove_dir_all(&path))?,
                false => fs::remove_file(&path)?,
            }
        }
        fs::create_dir_all(self.incoming())
    }

    /// Finishes a commit that broke off between the copies of one round: where one of the `others` has the round in
    /// its place, it was durable here too.
    pub fn settle(&self, others: &[PathBuf]) -> io::Result<()> {
        let number = |path: &PathBuf| path.file_name()?.to_str()?.parse().ok();
        for round in read_folder(&self.incoming())?.iter().filter_map(number).map(Name::Round) {
            let has =
                |other: &PathBuf| round.path(&Subvolumes::new(&self.file_systems, other)).exists();
            if others.iter().any(has) && self.has(round)? {
                self.place(round)?;
            }
        }
        self.clear()
    }

    /// It is in its place, or has arrived whole.
    pub fn has(&self, name: Name) -> io::Result<bool> {
        let arrival = self.arrival(name);
        let is_folder = arrival.symlink_metadata().is_ok_and(|it| it.is_dir());
        Ok(name.path(&self.subvolumes).try_exists()?
            || is_folder && self.file_systems.is_read_only(&arrival)?)
    }

    pub fn sync(&self) -> io::Result<()> {
        if is(Mutant::AnswerBeforeSync) {
            return Ok(());
        }
        self.file_systems.sync(self.copy())
    }

    /// A read-only subvolume cannot be renamed into another folder. Its snapshot keeps the UUID that it was sent with.
    pub fn place(&self, name: Name) -> io::Result<()> {
        let place = name.path(&self.subvolumes);
        if place.try_exists()? {
            return Ok(());
        }
        fs::create_dir_all(place.parent().unwrap_or(&place))?;
        self.file_systems.snapshot(&self.arrival(name), &place, false)
    }

    /// Backups take the same lock while they make their own snapshot of the newest round.
    pub fn drop_rounds_but(&self, kept: Option<u64>) -> io::Result<()> {
        let _alone = self.subvolumes.alone()?;
        let rounds = self.subvolumes.list(Shelf::Shipped)?.into_iter();
        let mut others = rounds.filter(|round| Some(*round) != kept);
        others.try_for_each(|round| self.subvolumes.delete(Shelf::Shipped, round))
    }

    /// A whole copy must fit beside the one that it replaces, so the image grows for it until that is gone.
    pub fn make_room(&self, whole_bytes: Option<u64>, size_bytes: u64) -> io::Result<()> {
        let space = self.subvolumes.space()?;
        let needed = whole_bytes.map(|bytes| bytes.min(size_bytes) + size_bytes / 4);
        if space.free_bytes >= needed.unwrap_or(space.size_bytes / 4) {
            return Ok(());
        }
        self.subvolumes.reclaim()?;
        let is_used = |shelf| self.subvolumes.list(shelf).is_ok_and(|all| !all.is_empty());
        let has_aside = is_used(Shelf::Aside);
        // What is set aside takes room that the home has free.
        let needed = needed.filter(|_| has_aside || is_used(Shelf::Shipped));
        let needed = needed.or(has_aside.then_some(size_bytes / 4)).unwrap_or(0);
        match needed.saturating_sub(self.subvolumes.space()?.free_bytes) {
            0 => Ok(()),
            lacks => self.mount((space.size_bytes + lacks).next_multiple_of(32 << 20)),
        }
    }
}

fn mount(file_systems: &dyn FileSystems, claim: &Claim, size_bytes: u64) -> io::Result<()> {
    match file_systems.mount(claim, Form { size_bytes, btrfs: true })? {
        Kind::Btrfs => Ok(()),
        Kind::Ext4 => Err(io::Error::other(format!("{} is not btrfs", claim.copy().display()))),
    }
}

impl Note {
    pub fn new(is_late: bool, age_ms: Option<u64>) -> Self {
        let as_of_ms = age_ms.and_then(|age_ms| now_ms().checked_sub(age_ms));
        Self { version: NOTE_VERSION, is_late, as_of_ms }
    }

    pub fn age_ms(&self) -> Option<u64> {
        now_ms().checked_sub(self.as_of_ms?)
    }

    pub fn read(copy: &Path) -> Self {
        let note = fs::read(copy.join(NOTE)).ok().and_then(|it| serde_json::from_slice(&it).ok());
        note.filter(|note: &Self| note.version == NOTE_VERSION).unwrap_or(Self::new(true, None))
    }

    pub fn write(&self, copy: &Path) -> io::Result<()> {
        let path = copy.join(NOTE);
        files::replace(&path, &serde_json::to_vec(self)?).inspect_err(|_| {
            // The one before may say that the copy is current.
            let _ = fs::remove_file(&path);
        })
    }
}

fn now_ms() -> u64 {
    let since = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_note_that_is_missing_or_not_understood_counts_as_late() {
        let copy = tempfile::tempdir().expect("a folder");
        assert!(Note::read(copy.path()).is_late);
        for (text, is_late) in [
            (r#"{"version":1,"is_late":false,"as_of_ms":1000}"#, false),
            (r#"{"version":2,"is_late":false,"as_of_ms":1000}"#, true),
            (r#"{"version":1,"is_late":fa"#, true),
        ] {
            fs::write(copy.path().join(NOTE), text).expect("written");
            let note = Note::read(copy.path());
            assert_eq!((note.is_late, note.age_ms().is_none()), (is_late, is_late), "{text}");
        }
    }
}
