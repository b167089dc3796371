//! Looks up the members (files and links) of an archive or a directory by name.
//!
//! An uncompressed archive file is indexed by scanning its headers, and its members are read in place. A compressed or
//! piped archive is first spooled to such a file. Member names are untrusted and are never used as paths in the store.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tar::EntryType;

use super::archive_file::{
    FileSection, SeekingSource, check_archive_size, check_cancelled, decompress_to_temp_file,
};
use crate::compression::CompressionFormat;
use crate::digest::{Digest, DigestHasher};
use crate::error::{ImageError, IoContext, Result};
use crate::limits::ImageLimits;
use crate::manifest::Descriptor;
use crate::unpack::split_path;
use crate::unpack::stream::CancelFlag;
use crate::unpack::tar_reader::TarReader;

const COPY_BUFFER_BYTES: usize = 256 << 10;
const MAX_LINK_DEPTH: u32 = 8;

/// The input of an import.
pub(crate) enum ImportSource {
    /// A seekable archive file.
    File(File),
    /// An archive that can be read only once, sequentially.
    Stream(Box<dyn Read + Send>),
    /// A directory with an extracted archive.
    Directory(PathBuf),
}

pub(super) struct ArchiveMembers {
    storage: MemberStorage,
    limits: ImageLimits,
}

enum MemberStorage {
    Archive { file: Arc<File>, members: HashMap<String, ArchiveMember> },
    Directory(PathBuf),
}

#[derive(Debug, Clone)]
enum ArchiveMember {
    File {
        offset: u64,
        size: u64,
    },
    /// A link within the archive, with the name of the member that it points to.
    Link(String),
}

/// The location of one member's content.
#[derive(Debug, Clone)]
pub(super) struct MemberFile {
    pub(super) name: String,
    pub(super) size: u64,
    file: Arc<File>,
    offset: u64,
}

impl ArchiveMembers {
    pub(super) fn open(
        source: ImportSource,
        scratch: &Path,
        limits: ImageLimits,
        cancel: &CancelFlag,
    ) -> Result<Self> {
        let storage = match source {
            ImportSource::Directory(path) => MemberStorage::Directory(path),
            ImportSource::File(file) => {
                let mut magic = [0; 6];
                let n = file.read_at(&mut magic, 0).io_context("reading", "the archive")?;
                let file = match CompressionFormat::detect(&magic[..n]) {
                    CompressionFormat::Uncompressed => file,
                    _ => decompress_to_temp_file(file, scratch, limits, cancel)?,
                };
                index_archive(file, limits, cancel)?
            }
            ImportSource::Stream(stream) => index_archive(
                decompress_to_temp_file(stream, scratch, limits, cancel)?,
                limits,
                cancel,
            )?,
        };
        Ok(Self { storage, limits })
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        match &self.storage {
            MemberStorage::Archive { members, .. } => members.contains_key(name),
            MemberStorage::Directory(root) => root.join(name).is_file(),
        }
    }

    /// Returns the member with this name, following links within the archive.
    pub(super) fn open_member(&self, name: &str) -> Result<MemberFile> {
        let missing_error =
            || ImageError::malformed(name, "it is named in the archive but not in it");
        let normalized = normalize_name(name)?;
        let (file, members) = match &self.storage {
            MemberStorage::Archive { file, members } => (file, members),
            MemberStorage::Directory(root) => {
                let path = root.join(&normalized);
                let file = match File::open(&path) {
                    Err(e) if e.kind() == io::ErrorKind::NotFound => return Err(missing_error()),
                    file => file.io_context("opening", &path)?,
                };
                let size = file.metadata().io_context("inspecting", &path)?.len();
                return Ok(MemberFile { name: normalized, size, file: Arc::new(file), offset: 0 });
            }
        };
        let mut current = normalized.as_str();
        for _ in 0..MAX_LINK_DEPTH {
            match members.get(current).ok_or_else(missing_error)? {
                ArchiveMember::File { offset, size } => {
                    let file = Arc::clone(file);
                    return Ok(MemberFile { name: normalized, size: *size, file, offset: *offset });
                }
                ArchiveMember::Link(target) => current = target,
            }
        }
        Err(ImageError::malformed(name, "links in the archive form a loop"))
    }

    /// Returns the blob that a descriptor references. The caller must verify its digest while reading it.
    pub(super) fn open_blob(&self, descriptor: &Descriptor) -> Result<MemberFile> {
        let member = self.open_member(&blob_name(&descriptor.digest))?;
        if member.size != descriptor.size {
            let (expected, actual) = (descriptor.size, member.size);
            let reason = format!("it should have {expected} bytes and has {actual}");
            return Err(ImageError::malformed(member.name, reason));
        }
        Ok(member)
    }

    pub(super) fn has_blob(&self, descriptor: &Descriptor) -> bool {
        self.contains(&blob_name(&descriptor.digest))
    }

    /// Reads a manifest, an index or a configuration, and verifies its digest.
    pub(super) fn read_document(&self, descriptor: &Descriptor) -> Result<Vec<u8>> {
        let member = self.open_blob(descriptor)?;
        let bytes = self.read_bounded(&member)?;
        let actual = descriptor.digest.hash_with_same_algorithm(&bytes);
        if actual == descriptor.digest {
            return Ok(bytes);
        }
        Err(ImageError::DigestMismatch {
            subject: format!("`{}` in the archive", member.name),
            expected: descriptor.digest.to_string(),
            actual: actual.to_string(),
        })
    }

    /// Reads a whole member into memory, up to the size limit for documents.
    pub(super) fn read_bounded(&self, member: &MemberFile) -> Result<Vec<u8>> {
        let limit = self.limits.max_document_bytes;
        if member.size > limit {
            let subject = format!("`{}`", member.name);
            return Err(ImageError::TooLarge { subject, limit, unit: "bytes" });
        }
        let mut bytes = Vec::new();
        member.reader().read_to_end(&mut bytes).io_context("reading", &member.name)?;
        Ok(bytes)
    }

    /// Returns whether the members look like a root file system instead of an image.
    pub(super) fn looks_like_root_fs(&self) -> bool {
        match &self.storage {
            MemberStorage::Archive { members, .. } => looks_like_root_fs(members),
            MemberStorage::Directory(root) => {
                root.join("etc").is_dir() && root.join("usr").is_dir()
            }
        }
    }
}

fn looks_like_root_fs(members: &HashMap<String, ArchiveMember>) -> bool {
    let has_prefix = |prefix: &str| members.keys().any(|member| member.starts_with(prefix));
    has_prefix(".dockerenv") || has_prefix("etc/") && has_prefix("usr/")
}

/// Returns the error for an archive that holds a container's file system instead of an image.
pub(super) fn root_fs_error() -> ImageError {
    ImageError::malformed(
        "(all)",
        "it holds the files of a machine and no image, as `docker export` writes them; \
         write the image with `docker save IMAGE`, or make one with `docker import`",
    )
}

impl MemberFile {
    pub(super) fn reader(&self) -> FileSection {
        FileSection { file: Arc::clone(&self.file), offset: self.offset, remaining: self.size }
    }

    pub(super) fn compression(&self) -> Result<CompressionFormat> {
        let mut magic = Vec::new();
        self.reader().take(6).read_to_end(&mut magic).io_context("reading", &self.name)?;
        Ok(CompressionFormat::detect(&magic))
    }

    pub(super) fn compute_digest(&self, cancel: &CancelFlag) -> Result<Digest> {
        let (mut reader, mut hasher) = (self.reader(), DigestHasher::default());
        let mut buffer = vec![0; COPY_BUFFER_BYTES];
        loop {
            check_cancelled(cancel)?;
            match reader.read(&mut buffer).io_context("reading", &self.name)? {
                0 => return Ok(hasher.finalize()),
                n => hasher.update(&buffer[..n]),
            }
        }
    }
}

fn blob_name(digest: &Digest) -> String {
    format!("blobs/{}/{}", digest.algorithm(), digest.hex())
}

/// Indexes the members of an uncompressed archive.
fn index_archive(file: File, limits: ImageLimits, cancel: &CancelFlag) -> Result<MemberStorage> {
    let length = file.metadata().io_context("inspecting", "the archive")?.len();
    check_archive_size(length, limits)?;
    let file = Arc::new(file);
    let mut entries =
        TarReader::new(SeekingSource::new(Arc::clone(&file), length), limits.max_header_bytes);
    let mut members = HashMap::new();
    let (mut entry_count, mut name_bytes) = (0, 0);
    let mut first_link_error = None;
    while let Some(meta) = entries.next_entry()? {
        check_cancelled(cancel)?;
        entry_count += 1;
        if entry_count > limits.max_archive_entries && looks_like_root_fs(&members) {
            return Err(root_fs_error());
        }
        if entry_count > limits.max_archive_entries {
            return Err(ImageError::TooLarge {
                subject: "the archive".to_owned(),
                limit: limits.max_archive_entries,
                unit: "entries",
            });
        }
        if meta.name.starts_with('/') {
            return Err(ImageError::UnsafePath {
                entry: meta.name,
                reason: "an absolute path could lead anywhere",
            });
        }
        let name = String::from_utf8_lossy(&meta.path.join(&b'/')).into_owned();
        name_bytes += (name.len() + meta.link_target.as_ref().map_or(0, Vec::len)) as u64;
        if name_bytes > limits.max_path_bytes {
            return Err(ImageError::TooLarge {
                subject: "the archive".to_owned(),
                limit: limits.max_path_bytes,
                unit: "bytes of names",
            });
        }
        let raw_link_target = || {
            String::from_utf8_lossy(meta.link_target.as_deref().unwrap_or_default()).into_owned()
        };
        let member = match meta.kind {
            EntryType::Regular | EntryType::Continuous if meta.extents.is_none() => {
                ArchiveMember::File { offset: entries.data_position(), size: meta.size }
            }
            EntryType::Symlink => match resolve_link_target(&name, &raw_link_target()) {
                Ok(target) => ArchiveMember::Link(target),
                Err(error) => {
                    first_link_error.get_or_insert(error);
                    continue;
                }
            },
            EntryType::Link => ArchiveMember::Link(normalize_name(&raw_link_target())?),
            // Image archives need no other entry types.
            _ => continue,
        };
        // Some tools repeat a blob that two images share. As in tar, the last occurrence wins.
        members.insert(name, member);
    }
    match first_link_error {
        // An archive of a root file system has many absolute symlinks. Accept them here, so that the caller can report
        // that the archive is not an image.
        Some(error) if !looks_like_root_fs(&members) => Err(error),
        _ => Ok(MemberStorage::Archive { file, members }),
    }
}

fn normalize_name(name: &str) -> Result<String> {
    let components = split_path(name.as_bytes(), name)?;
    Ok(String::from_utf8_lossy(&components.join(&b'/')).into_owned())
}

/// Resolves a symlink's target to a member name. `docker save` links identical layers as `../<other>/layer.tar`.
fn resolve_link_target(name: &str, target: &str) -> Result<String> {
    let escape_error = || ImageError::UnsafePath {
        entry: name.to_owned(),
        reason: "it is a symbolic link out of the archive",
    };
    if target.starts_with('/') {
        return Err(escape_error());
    }
    let mut components: Vec<&str> = name.split('/').collect();
    components.pop();
    for component in target.split('/') {
        match component {
            "" | "." => {}
            ".." => {
                components.pop().ok_or_else(escape_error)?;
            }
            component => components.push(component),
        }
    }
    Ok(components.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_targets_cannot_escape_the_archive() {
        assert_eq!(resolve_link_target("a/layer.tar", "../b/layer.tar").unwrap(), "b/layer.tar");
        for bad in ["/etc/passwd", "../../x"] {
            assert!(matches!(resolve_link_target("a/l", bad), Err(ImageError::UnsafePath { .. })));
        }
    }
}
