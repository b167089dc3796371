//! Packs a file or a directory tree into a tar stream.

use std::collections::HashMap;
use std::fs::{self, Metadata, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use tar::{Builder, EntryType, Header};

use crate::{CopyError, error_context};

/// Packs `path` under the archive name `name`; the name `.` packs only the contents of a directory. With
/// `follow_symlink`, a symlink at `path` itself is followed; symlinks inside a directory never are. Returns the number
/// of skipped special files, such as devices and sockets.
pub fn pack(
    path: &Path,
    name: &Path,
    follow_symlink: bool,
    out: impl Write,
) -> Result<u64, CopyError> {
    let mut packer =
        TarPacker { builder: Builder::new(out), hard_links: HashMap::new(), skipped: 0 };
    let stat_result = if follow_symlink { fs::metadata(path) } else { fs::symlink_metadata(path) };
    // Use an explicit stack, because recursion could overflow on deeply nested directories.
    let mut pending = vec![(path.to_owned(), name.to_owned(), stat_result)];
    while let Some((path, name, stat_result)) = pending.pop() {
        let metadata = stat_result.map_err(error_context("reading", &path))?;
        packer.add(&path, &name, &metadata).map_err(error_context("packing", &path))?;
        if metadata.is_dir() {
            let children = fs::read_dir(&path).map_err(error_context("reading", &path))?;
            for entry in children {
                let entry = entry.map_err(error_context("reading", &path))?;
                pending.push((entry.path(), name.join(entry.file_name()), entry.metadata()));
            }
        }
    }
    let flush_result = packer.builder.into_inner().and_then(|mut out| out.flush());
    flush_result.map_err(error_context("packing", path))?;
    Ok(packer.skipped)
}

struct TarPacker<W: Write> {
    builder: Builder<W>,
    /// The first archive name of each file with several hard links, by device and inode number.
    hard_links: HashMap<(u64, u64), PathBuf>,
    skipped: u64,
}

impl<W: Write> TarPacker<W> {
    fn add(&mut self, path: &Path, name: &Path, metadata: &Metadata) -> io::Result<()> {
        let mut header = Header::new_gnu();
        header.set_metadata(metadata);
        if metadata.is_dir() {
            header.set_size(0);
            return self.builder.append_data(&mut header, name, io::empty());
        }
        if metadata.is_symlink() {
            header.set_size(0);
            return self.builder.append_link(&mut header, name, fs::read_link(path)?);
        }
        if !metadata.is_file() {
            self.skipped += 1;
            return Ok(());
        }
        if metadata.nlink() > 1 {
            let inode = (metadata.dev(), metadata.ino());
            if let Some(first) = self.hard_links.get(&inode) {
                header.set_entry_type(EntryType::Link);
                header.set_size(0);
                return self.builder.append_link(&mut header, name, first);
            }
            self.hard_links.insert(inode, name.to_owned());
        }
        // Open without blocking, because the file may have been replaced (by a FIFO, for example) since its metadata
        // was read.
        let file = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(path)?;
        let size = metadata.len();
        // If the file grows or shrinks while it is read, truncate or pad it to the size in the header.
        let content = file.take(size).chain(io::repeat(0)).take(size);
        self.builder.append_data(&mut header, name, content)
    }
}
