//! How far restores came, so that none is done twice after a restart: a dump that is read twice doubles rows, and files
//! that are restored twice replace what a task has written since.
//!
//! Each step is an empty file named `TICKET.STEP`, so none can be half written. Blocking.

use std::fs;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use cluster_daemon::fsx;

use crate::dirs::VolumeDirs;
use crate::storage::image_files::read_folder;

/// Far longer than the managers take to hear of a restore.
const KEPT: Duration = Duration::from_secs(90 * 24 * 60 * 60);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A task may have read some of a dump.
    Begun,
    Done,
}

/// The last step of this restore.
pub fn read(data: &VolumeDirs, ticket: u64) -> io::Result<Option<Step>> {
    for step in [Step::Done, Step::Begun] {
        if path(data, ticket, step).try_exists()? {
            return Ok(Some(step));
        }
    }
    Ok(None)
}

/// Durable when this returns.
pub fn note(data: &VolumeDirs, ticket: u64, step: Step) -> io::Result<()> {
    fs::create_dir_all(folder(data))?;
    fsx::write_atomic(&path(data, ticket, step), b"", 0o600).map_err(io::Error::other)?;
    for above in [data.backups().as_path(), data.root()] {
        fsx::sync_dir(above).map_err(io::Error::other)?;
    }
    Ok(())
}

pub fn forget_old(data: &VolumeDirs) -> io::Result<()> {
    for file in read_folder(&folder(data))? {
        let age = file.metadata().ok().and_then(|file| file.modified().ok()?.elapsed().ok());
        if age.is_some_and(|age| age > KEPT) {
            fs::remove_file(file)?;
        }
    }
    Ok(())
}

fn folder(data: &VolumeDirs) -> PathBuf {
    data.backups().join("restores")
}

fn path(data: &VolumeDirs, ticket: u64, step: Step) -> PathBuf {
    let step = match step {
        Step::Begun => "begun",
        Step::Done => "done",
    };
    folder(data).join(format!("{ticket}.{step}"))
}
