//! Converts the upper directory of an overlayfs mount to a layer's tar archive.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io::{self, BufWriter, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use nix::sys::stat::{major, minor};
use sha2::{Digest as _, Sha256};
use tar::{Builder, EntryType, Header};

use super::sandbox::run_quietly;

/// The extended attribute by which overlayfs marks a directory that hides the contents of lower layers.
const OPAQUE_XATTR: &str = "trusted.overlay.opaque";
/// The extended attribute that holds file capabilities.
const CAPABILITY_XATTR: &str = "security.capability";

/// One layer of an image.
pub struct ImageLayer {
    /// Path of the uncompressed tar archive.
    pub tar: PathBuf,
    /// SHA-256 digest of the archive, in hexadecimal.
    pub diff_id: String,
    /// The commands that created the layer, for `docker history`.
    pub created_by: String,
}

impl ImageLayer {
    /// Opens an existing layer archive, and computes its digest.
    pub fn open(tar: PathBuf, created_by: String) -> Result<Self> {
        let context = || format!("reading {}", tar.display());
        let mut hasher = HashingWriter::new(io::sink());
        let mut file = File::open(&tar).with_context(context)?;
        io::copy(&mut file, &mut hasher).with_context(context)?;
        let diff_id = hasher.finish().1;
        Ok(Self { tar, diff_id, created_by })
    }
}

/// Packs the directory `dir` into the archive `tar`.
pub fn pack(dir: &Path, tar: PathBuf, created_by: String) -> Result<ImageLayer> {
    let file = File::create(&tar).with_context(|| format!("creating {}", tar.display()))?;
    let mut builder = Builder::new(HashingWriter::new(BufWriter::with_capacity(1 << 20, file)));
    let mut hard_links = HashMap::new();
    add_dir(&mut builder, dir, Path::new(""), &mut hard_links)
        .with_context(|| format!("packing a layer as {}", tar.display()))?;
    let (mut file, diff_id) = builder.into_inner()?.finish();
    file.flush().with_context(|| format!("writing {}", tar.display()))?;
    Ok(ImageLayer { tar, diff_id, created_by })
}

/// Unpacks a layer that has no whiteouts, such as a base layer.
pub fn unpack(tar: &Path, dir: &Path) -> Result<()> {
    let mut command = Command::new("tar");
    command.args(["--extract", "--numeric-owner", "--same-permissions", "--xattrs"]);
    run_quietly(
        command.arg("--xattrs-include=*").arg("--file").arg(tar).arg("--directory").arg(dir),
    )
}

type HardLinks = HashMap<(u64, u64), PathBuf>;

/// Adds a directory recursively. Entries are sorted by name, so that equal directories produce equal layers.
fn add_dir<W: Write>(
    tar: &mut Builder<W>,
    root: &Path,
    path: &Path,
    hard_links: &mut HardLinks,
) -> Result<()> {
    let dir = root.join(path);
    let entries = fs::read_dir(&dir).with_context(|| format!("listing {}", dir.display()))?;
    let mut names = entries.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
    names.sort();
    if xattr::get(&dir, OPAQUE_XATTR)?.is_some() {
        add_whiteout(tar, path, OsStr::new(".wh..opq"))?;
    }
    for name in names {
        let (path, full_path) = (path.join(&name), dir.join(&name));
        add_entry(tar, &path, &full_path, hard_links)
            .with_context(|| full_path.display().to_string())?;
        if full_path.symlink_metadata()?.is_dir() {
            add_dir(tar, root, &path, hard_links)?;
        }
    }
    Ok(())
}

fn add_entry<W: Write>(
    tar: &mut Builder<W>,
    path: &Path,
    full_path: &Path,
    hard_links: &mut HardLinks,
) -> Result<()> {
    let metadata = full_path.symlink_metadata()?;
    let file_type = metadata.file_type();
    let mut header = tar_header(&metadata);
    if file_type.is_char_device() && metadata.rdev() == 0 {
        let parent = path.parent().unwrap_or(Path::new(""));
        return add_whiteout(tar, parent, path.file_name().unwrap_or_default());
    }
    if file_type.is_socket() {
        return Ok(());
    }
    if file_type.is_symlink() {
        header.set_entry_type(EntryType::Symlink);
        tar.append_link(&mut header, path, fs::read_link(full_path)?)?;
        return Ok(());
    }
    if file_type.is_file() && metadata.nlink() > 1 {
        if let Some(first) = hard_links.get(&(metadata.dev(), metadata.ino())) {
            header.set_entry_type(EntryType::Link);
            tar.append_link(&mut header, path, first)?;
            return Ok(());
        }
        hard_links.insert((metadata.dev(), metadata.ino()), path.to_owned());
    }
    if let Some(capabilities) = xattr::get(full_path, CAPABILITY_XATTR)? {
        let key = format!("SCHILY.xattr.{CAPABILITY_XATTR}");
        tar.append_pax_extensions([(key.as_str(), capabilities.as_slice())])?;
    }
    if file_type.is_file() {
        header.set_size(metadata.len());
        tar.append_data(&mut header, path, File::open(full_path)?)?;
        return Ok(());
    }
    header.set_entry_type(if file_type.is_dir() {
        EntryType::Directory
    } else if file_type.is_fifo() {
        EntryType::Fifo
    } else if file_type.is_block_device() {
        EntryType::Block
    } else {
        EntryType::Char
    });
    if file_type.is_char_device() || file_type.is_block_device() {
        header.set_device_major(u32::try_from(major(metadata.rdev()))?)?;
        header.set_device_minor(u32::try_from(minor(metadata.rdev()))?)?;
    }
    tar.append_data(&mut header, path, io::empty())?;
    Ok(())
}

/// Adds the whiteout `.wh.NAME`, which hides the entry of that name in lower layers.
fn add_whiteout<W: Write>(tar: &mut Builder<W>, dir: &Path, name: &OsStr) -> Result<()> {
    let whiteout = [b".wh.", name.as_bytes()].concat();
    let mut header = Header::new_gnu();
    header.set_mode(0o600);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header.set_size(0);
    tar.append_data(&mut header, dir.join(OsStr::from_bytes(&whiteout)), io::empty())?;
    Ok(())
}

fn tar_header(metadata: &Metadata) -> Header {
    let mut header = Header::new_gnu();
    header.set_mode(metadata.mode() & 0o7777);
    header.set_uid(metadata.uid().into());
    header.set_gid(metadata.gid().into());
    header.set_mtime(u64::try_from(metadata.mtime()).unwrap_or_default());
    header.set_size(0);
    header
}

/// A writer that computes the SHA-256 digest of all data written through it.
pub struct HashingWriter<W> {
    inner: W,
    hash: Sha256,
}

impl<W: Write> HashingWriter<W> {
    pub fn new(inner: W) -> Self {
        Self { inner, hash: Sha256::new() }
    }

    /// Returns the inner writer and the digest in hexadecimal.
    pub fn finish(self) -> (W, String) {
        (self.inner, hex::encode(self.hash.finalize()))
    }
}

impl<W: Write> Write for HashingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.hash.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use nix::sys::stat::{Mode, SFlag, mknod};

    use super::*;

    #[test]
    fn layer_preserves_links_whiteouts_and_long_names() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("root");
        let long = format!("{}/Főtanúsítvány-{}", "folder".repeat(20), "x".repeat(150));
        fs::create_dir_all(root.join(&long).parent().unwrap()).unwrap();
        fs::write(root.join(&long), "text").unwrap();
        fs::write(root.join("first"), "once").unwrap();
        fs::hard_link(root.join("first"), root.join("second")).unwrap();
        symlink("first", root.join("third")).unwrap();
        // overlayfs records a deleted file as a character device with the number 0.
        mknod(&root.join("gone"), SFlag::S_IFCHR, Mode::empty(), 0).unwrap();

        let layer = pack(&root, dir.path().join("layer.tar"), String::new()).unwrap();
        let mut archive = tar::Archive::new(File::open(&layer.tar).unwrap());
        let entries = archive.entries().unwrap().map(|entry| {
            let entry = entry.unwrap();
            let path = String::from_utf8(entry.path_bytes().into_owned()).unwrap();
            (
                path.trim_end_matches('/').to_owned(),
                entry.header().entry_type(),
                entry.header().size().unwrap(),
            )
        });
        let parent = "folder".repeat(20);
        let expected = [
            ("first".to_owned(), EntryType::Regular, 4),
            (parent, EntryType::Directory, 0),
            (long, EntryType::Regular, 4),
            (".wh.gone".to_owned(), EntryType::Regular, 0),
            ("second".to_owned(), EntryType::Link, 0),
            ("third".to_owned(), EntryType::Symlink, 0),
        ];
        assert_eq!(entries.collect::<Vec<_>>(), expected);
        // Reopening the archive yields the same digest.
        assert_eq!(ImageLayer::open(layer.tar, String::new()).unwrap().diff_id, layer.diff_id);
    }
}
