//! Sets the attributes of implicit directories, which exist in a layer without an archive entry.
//!
//! A layer may contain `tmp/x` without an entry for `tmp`, so `tmp` is created with default attributes. Overlayfs shows
//! the attributes of the topmost directory, so these defaults would hide the mode set by a lower layer. The attributes
//! are therefore copied up from the lower layer once all layers of the image are present.
//!
//! A layer is stored only once. If two images share a layer and their lower layers give a directory different
//! attributes, the most recently added image wins.

use std::ffi::OsString;
use std::fs::File;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::stat::{Mode, fchmod};
use nix::unistd::{Gid, Uid, fchown};

use crate::digest::Digest;
use crate::error::{ImageError, IoContext, Result};
use crate::store::layout::StoreLayout;

/// Copies owner and mode to each implicit directory from the nearest lower layer that has the directory. `diff_ids`
/// lists the image's layers, lowest first, and all of them must be in the store.
pub(crate) fn inherit_attributes(layout: &StoreLayout, diff_ids: &[Digest]) -> Result<()> {
    for (i, diff_id) in diff_ids.iter().enumerate().skip(1) {
        let record = layout.layer_record(diff_id)?;
        for hex_path in &record.implicit_dirs {
            let bytes = hex::decode(hex_path).map_err(|e| {
                let e = std::io::Error::other(e);
                ImageError::io("reading the layer record of", layout.layer_dir(diff_id), e)
            })?;
            let path = PathBuf::from(OsString::from_vec(bytes));
            let lower_layers = diff_ids[..i].iter().rev();
            let lower_dir =
                lower_layers.filter_map(|id| open_dir(&layout.layer_fs_dir(id), &path)).next();
            let implicit_dir = open_dir(&layout.layer_fs_dir(diff_id), &path);
            if let (Some(from), Some(to)) = (lower_dir, implicit_dir) {
                copy_owner_and_mode(&from, &to).io_context("copying attributes to", &path)?;
            }
        }
    }
    Ok(())
}

fn open_dir(root: &Path, path: &Path) -> Option<File> {
    let root = File::open(root).ok()?;
    let how = OpenHow::new()
        .flags(OFlag::O_DIRECTORY | OFlag::O_RDONLY | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS);
    openat2(&root, path, how).ok().map(File::from)
}

fn copy_owner_and_mode(from: &File, to: &File) -> std::io::Result<()> {
    let metadata = from.metadata()?;
    let (uid, gid) = (Uid::from_raw(metadata.uid()), Gid::from_raw(metadata.gid()));
    fchown(to, Some(uid), Some(gid))?;
    fchmod(to, Mode::from_bits_truncate(metadata.mode() & 0o7777))?;
    Ok(())
}
