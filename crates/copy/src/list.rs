//! Lists a directory. Each entry is `KIND MODE UID GID SIZE MTIME NAME`, and ends with a zero byte, which no name contains.

use std::fs::{self, Metadata};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use crate::{CopyError, error_context};

/// Maximum number of entries of a listing, apart from the directory itself.
pub const LISTED_ENTRIES_MAX: usize = 10_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryKind {
    Directory,
    File,
    /// A device, a socket, a pipe, or a symlink without a target.
    Other,
}

/// An entry of a directory. A symlink has the attributes of its target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirectoryEntry {
    /// The directory itself is the first entry, and has the name `.`. Bytes that are not UTF-8 are replaced.
    pub name: String,
    pub kind: EntryKind,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub size_bytes: u64,
    pub modified_s: i64,
}

/// Writes the directory and at most [`LISTED_ENTRIES_MAX`] of its entries, in the order of the file system.
pub fn list(dir: &Path, mut out: impl Write) -> Result<(), CopyError> {
    let mut write_all = || {
        write_entry(&mut out, b".", &fs::metadata(dir)?)?;
        for entry in fs::read_dir(dir)?.take(LISTED_ENTRIES_MAX) {
            let entry = entry?;
            // A file may be deleted while the directory is read.
            if let Ok(metadata) = fs::metadata(entry.path()).or_else(|_| entry.metadata()) {
                write_entry(&mut out, entry.file_name().as_bytes(), &metadata)?;
            }
        }
        out.flush()
    };
    write_all().map_err(error_context("listing", dir))
}

fn write_entry(out: &mut impl Write, name: &[u8], metadata: &Metadata) -> io::Result<()> {
    let kind = match metadata {
        _ if metadata.is_dir() => 'd',
        _ if metadata.is_file() => 'f',
        _ => 'o',
    };
    let (mode, uid, gid) = (metadata.mode() & 0o7777, metadata.uid(), metadata.gid());
    write!(out, "{kind} {mode} {uid} {gid} {} {} ", metadata.len(), metadata.mtime())?;
    out.write_all(name)?;
    out.write_all(&[0])
}

/// Parses the output of [`list`], and skips malformed entries.
pub fn parse_listing(listing: &[u8]) -> Vec<DirectoryEntry> {
    let parse = |entry: &[u8]| {
        let entry = String::from_utf8_lossy(entry);
        let mut fields = entry.splitn(7, ' ');
        Some(DirectoryEntry {
            kind: match fields.next()? {
                "d" => EntryKind::Directory,
                "f" => EntryKind::File,
                _ => EntryKind::Other,
            },
            mode: fields.next()?.parse().ok()?,
            uid: fields.next()?.parse().ok()?,
            gid: fields.next()?.parse().ok()?,
            size_bytes: fields.next()?.parse().ok()?,
            modified_s: fields.next()?.parse().ok()?,
            name: fields.next()?.to_owned(),
        })
    };
    listing.split(|byte| *byte == 0).filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listing_keeps_any_name_and_follows_symlinks() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("a b\nc"), "four").unwrap();
        std::os::unix::fs::symlink(".", dir.path().join("here")).unwrap();
        std::os::unix::fs::symlink("missing", dir.path().join("stale")).unwrap();
        let mut listing = Vec::new();
        list(dir.path(), &mut listing).unwrap();
        let mut entries = parse_listing(&listing);
        entries[1..].sort_by(|a, b| a.name.cmp(&b.name));
        let found = Vec::from_iter(entries.iter().map(|entry| (entry.name.as_str(), entry.kind)));
        let (directory, file) = (EntryKind::Directory, EntryKind::File);
        assert_eq!(
            found,
            [(".", directory), ("a b\nc", file), ("here", directory), ("stale", EntryKind::Other)]
        );
        assert_eq!(entries[1].size_bytes, 4);
    }
}
