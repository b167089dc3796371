//! The directory with the files for Prometheus. A running Prometheus reads them at each scrape, so each file is
//! replaced atomically and keeps its owner and mode. Files that were not written for this cluster are never replaced.

use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use cluster_client::Error;
use tempfile::NamedTempFile;

pub const CONFIG_FILE: &str = "cluster.yml";
pub const CA_FILE: &str = "ca.pem";
pub const TOKEN_FILE: &str = "token";

/// Maximum size of a file that is read. The generated files have a few KiB.
const MAX_FILE_BYTES: u64 = 1024 * 1024;

pub struct ConfigDir {
    path: PathBuf,
    /// Whether an earlier run wrote to this directory for the same cluster.
    belongs_to_cluster: bool,
}

impl ConfigDir {
    /// Opens the directory. `header` is the first line of a configuration that was written for this cluster.
    pub fn open(path: &Path, header: &str) -> Result<Self, Error> {
        let belongs_to_cluster =
            read_if_exists(&path.join(CONFIG_FILE))?.is_some_and(|text| text.starts_with(header));
        let dir = Self { path: path.to_owned(), belongs_to_cluster };
        dir.check_replaceable(CONFIG_FILE)?;
        dir.check_replaceable(CA_FILE)?;
        Ok(dir)
    }

    /// Reads the token and trims surrounding whitespace, as Prometheus does.
    pub fn read_token(&self) -> Result<Option<String>, Error> {
        let token = read_if_exists(&self.path.join(TOKEN_FILE))?.map(|text| text.trim().to_owned());
        Ok(token.filter(|token| !token.is_empty()))
    }

    pub fn check_replaceable(&self, name: &str) -> Result<(), Error> {
        let path = self.path.join(name);
        if self.belongs_to_cluster || !path.exists() {
            return Ok(());
        }
        let message = format!("{} exists, and was not written for this cluster", path.display());
        Err(Error::refused(message).hint("choose another directory, or remove the file"))
    }

    /// Writes `text` to a temporary file, which replaces the file `name` when it is committed.
    pub fn stage(&self, name: &str, text: &str) -> Result<StagedFile, Error> {
        let path = self.path.join(name);
        // Resolve symlinks, so that a link's target is replaced and the link is kept.
        let path = path.canonicalize().unwrap_or(path);
        let mode = if name == TOKEN_FILE { 0o600 } else { 0o644 };
        let file =
            write_temp_file(&path, text, mode).map_err(|error| io_error("write", &path, &error))?;
        Ok(StagedFile { file, path })
    }
}

/// A temporary file with new content, which Prometheus does not see until it is committed.
pub struct StagedFile {
    file: NamedTempFile,
    path: PathBuf,
}

impl StagedFile {
    pub fn commit(self) -> Result<(), Error> {
        let Self { file, path } = self;
        file.persist(&path).map(drop).map_err(|error| io_error("replace", &path, &error.error))
    }
}

/// Writes `text` to a temporary file next to `path`, with the owner and mode of the existing file. A new file gets
/// `mode` and, when running as root, the directory's owner.
fn write_temp_file(path: &Path, text: &str, mode: u32) -> io::Result<NamedTempFile> {
    let dir = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    fs::create_dir_all(dir)?;
    let mut file = NamedTempFile::new_in(dir)?;
    let existing = fs::metadata(path).ok();
    let mode = existing.as_ref().map_or(mode, |existing| existing.mode() & 0o777);
    let is_root = rustix::process::geteuid().is_root();
    if let Some(owner) = existing.or_else(|| fs::metadata(dir).ok().filter(|_| is_root)) {
        fchown(file.as_file(), Some(owner.uid()), Some(owner.gid()))?;
    }
    file.as_file().set_permissions(Permissions::from_mode(mode))?;
    file.write_all(text.as_bytes())?;
    file.as_file().sync_all()?;
    Ok(file)
}

fn read_if_exists(path: &Path) -> Result<Option<String>, Error> {
    match File::open(path).and_then(|file| cluster_input::text::read(file, MAX_FILE_BYTES)) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io_error("read", path, &error)),
    }
}

fn io_error(action: &str, path: &Path, error: &io::Error) -> Error {
    Error::refused(format!("cannot {action} {}", path.display())).cause(error.to_string())
}
