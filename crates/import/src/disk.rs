//! How much a volume holds, where its folder can be seen. Docker tells only for all volumes at once, which takes minutes
//! on large ones, and never the last write. Also which files were written.

use std::fs;
use std::time::SystemTime;

use crate::Holder;

const ENTRIES_MAX: usize = 50_000;

pub struct Contents {
    pub entries: usize,
    pub bytes: u64,
    pub last_write: SystemTime,
    /// If not, there is more, and perhaps newer.
    pub is_all: bool,
}

/// `None` on another machine, or without the right to look.
pub fn contents(holder: &Holder) -> Option<Contents> {
    // The socket may be forwarded from elsewhere.
    let own_name = fs::read_to_string("/proc/sys/kernel/hostname").ok()?;
    if !holder.is_local || own_name.trim() != holder.hostname {
        return None;
    }
    let last_write = fs::metadata(&holder.folder).and_then(|it| it.modified()).ok()?;
    let mut found = Contents { entries: 0, bytes: 0, last_write, is_all: true };
    let mut folders = vec![holder.folder.clone()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).ok()?.flatten() {
            if found.entries == ENTRIES_MAX {
                return Some(Contents { is_all: false, ..found });
            }
            // Its program may just have removed it.
            let Ok(metadata) = entry.metadata() else { continue };
            found.entries += 1;
            found.last_write = found.last_write.max(metadata.modified().ok()?);
            match metadata.is_dir() {
                true => folders.push(entry.path()),
                false => found.bytes += metadata.len(),
            }
        }
    }
    Some(found)
}

/// Whether it is a file that has changed since a time, as Docker writes times.
pub fn is_file_written_since(path: &str, time: &str) -> bool {
    let changed =
        fs::metadata(path).ok().filter(fs::Metadata::is_file).and_then(|it| it.modified().ok());
    changed.zip(humantime::parse_rfc3339(time).ok()).is_some_and(|(changed, time)| changed > time)
}
