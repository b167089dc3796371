//! Marks in the data folder: small files whose existence says how far this manager has come.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use cluster_daemon::fsx;

const MODE: u32 = 0o600;

/// The log of this manager was begun.
///
/// A certificate without a log has two explanations: a crash broke a join off before the log was
/// made, and joining may go on; or the log was lost. A manager that lost its log has forgotten what
/// it acknowledged and for whom it voted, so it must never take part again under the same id. This
/// mark tells the two apart: it is made when the log is there, before anybody is answered.
pub const LOG_BEGUN: Mark = Mark { file: "begun", text: "the log of this manager was begun\n" };

/// The managers made this one a member.
///
/// `init` and `join` wait for it: a certificate alone is not membership, and the token is needed until then.
pub const MEMBER: Mark =
    Mark { file: "enrolled", text: "this manager became a member of its cluster\n" };

pub struct Mark {
    file: &'static str,
    /// For people who open the file.
    text: &'static str,
}

impl Mark {
    pub fn is_set(&self, data_dir: &Path) -> io::Result<bool> {
        data_dir.join(self.file).try_exists()
    }

    /// Makes the mark, if it is not there; durable when this returns.
    pub fn set(&self, data_dir: &Path) -> Result<(), fsx::Error> {
        let path = data_dir.join(self.file);
        if path.exists() {
            return Ok(());
        }
        fsx::write_atomic(&path, self.text.as_bytes(), MODE)
    }

    /// Takes the mark away, if it is there.
    pub fn clear(&self, data_dir: &Path) -> io::Result<()> {
        match fs::remove_file(data_dir.join(self.file)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => File::open(data_dir)?.sync_all(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_stays_and_says_one_thing() {
        let folder = tempfile::tempdir().expect("a folder");
        let is_set = |mark: &Mark| mark.is_set(folder.path()).expect("looked for");
        assert!(!is_set(&LOG_BEGUN));
        LOG_BEGUN.set(folder.path()).expect("made");
        LOG_BEGUN.set(folder.path()).expect("made again");
        assert!(is_set(&LOG_BEGUN) && !is_set(&MEMBER));
        LOG_BEGUN.clear(folder.path()).expect("taken away");
        LOG_BEGUN.clear(folder.path()).expect("taken away again");
        assert!(!is_set(&LOG_BEGUN));
    }
}
