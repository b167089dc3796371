//! Reads the local files that a Compose file refers to. Nodes do not have these files, so they are uploaded to the
//! cluster.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use cluster_model::secrets::FileKind;

/// Maximum number of files uploaded from one directory. A larger directory holds data, which belongs in a volume.
const MAX_FILES: usize = 100;
const MAX_TOTAL_BYTES: usize = 2 << 20;
const MAX_DEPTH: usize = 16;

/// The contents of a local path.
#[derive(Debug)]
pub enum LocalEntry {
    File(LocalFile),
    Dir(Vec<LocalFile>),
    /// The path does not exist, or is an empty directory.
    Empty,
}

#[derive(Debug)]
pub struct LocalFile {
    /// The path relative to the mounted directory. Empty if a single file is mounted.
    pub path: String,
    pub content: Vec<u8>,
    pub mode: u32,
    /// The file's UID and GID, or `(0, 0)` if the file is world-readable.
    pub owner: (u32, u32),
}

impl LocalFile {
    /// Returns the file's mode in a read-only mount, or `None` if the default mode applies because the file is
    /// world-readable and not executable.
    pub fn read_only_mode(&self) -> Option<u32> {
        match self.mode & 0o555 {
            mode if mode & 0o444 != 0o444 => Some(mode),
            mode if mode & 0o111 != 0 => Some(0o555),
            _ => None,
        }
    }
}

/// Returns whether only the owner may read a file with this mode.
pub fn is_owner_only(mode: u32) -> bool {
    mode & 0o044 == 0
}

/// Files that keep an empty directory in a repository, or that desktop systems create. They are skipped, because
/// databases refuse to initialize a directory that is not empty.
const PLACEHOLDER_FILES: [&str; 6] =
    [".gitkeep", ".keep", ".gitignore", ".placeholder", ".DS_Store", "Thumbs.db"];

/// Returns whether a missing path was probably meant as a file: it has an extension, other than the `.d` of `conf.d`.
pub fn looks_like_file(path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or_default().trim_start_matches('.');
    let extension = name.rsplit_once('.').map_or("", |(_, extension)| extension);
    // Directories are often named after domains.
    const DOMAINS: [&str; 6] = ["com", "io", "lan", "local", "net", "org"];
    extension.len() > 1
        && extension.chars().all(|c| c.is_ascii_alphabetic())
        && !DOMAINS.contains(&extension)
}

/// Resolves a path in the Compose file to a path on this host.
pub fn resolve_path(dir: &Path, path: &str, home: Option<String>) -> PathBuf {
    match (path.strip_prefix('~'), home) {
        (Some(rest), Some(home)) => Path::new(&home).join(rest.trim_start_matches('/')),
        // Collecting the components removes `././`, which would appear in messages.
        _ => dir.join(path).components().collect(),
    }
}

/// Reads the file or directory at `path`, except for the subpaths in `hidden`, which other mounts cover.
pub fn read_entry(path: &Path, hidden: &[String]) -> Result<LocalEntry, String> {
    let read_error = |error: io::Error| format!("{} cannot be read: {error}", path.display());
    match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(LocalEntry::Empty),
        Err(error) => Err(read_error(error)),
        Ok(metadata) if metadata.is_dir() => {
            let mut files = Vec::new();
            collect_files(path, "", hidden, &mut files).map_err(read_error)?;
            let total_bytes: usize = files.iter().map(|file| file.content.len()).sum();
            if files.len() > MAX_FILES || total_bytes > MAX_TOTAL_BYTES {
                return Err(format!(
                    "{} has more than the {MAX_FILES} files and {} MiB that are sent along; put programs and pages \
                     into the image, and data into a volume: `clusterctl volume create --from NODE:PATH` brings it in",
                    path.display(),
                    MAX_TOTAL_BYTES >> 20
                ));
            }
            Ok(if files.is_empty() { LocalEntry::Empty } else { LocalEntry::Dir(files) })
        }
        Ok(_) => {
            let file = read_file(path, String::new()).map_err(read_error)?;
            let max_bytes = FileKind::Config.bytes_max();
            if file.content.len() > max_bytes {
                Err(format!(
                    "{} is larger than {} KiB; put it into the image or a volume",
                    path.display(),
                    max_bytes >> 10
                ))
            } else {
                Ok(LocalEntry::File(file))
            }
        }
    }
}

/// Reads a directory recursively, and stops as soon as a limit is exceeded.
fn collect_files(
    dir: &Path,
    prefix: &str,
    hidden: &[String],
    files: &mut Vec<LocalFile>,
) -> io::Result<()> {
    let depth = prefix.matches('/').count();
    let mut entries = fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()?;
    entries.sort_by_key(fs::DirEntry::file_name);
    for entry in entries {
        let total_bytes: usize = files.iter().map(|file| file.content.len()).sum();
        if files.len() > MAX_FILES || total_bytes > MAX_TOTAL_BYTES {
            return Ok(());
        }
        let name = entry.file_name();
        let path = format!("{prefix}{}", name.to_string_lossy());
        if hidden.contains(&path) {
            continue;
        }
        // Follow symlinks, as Docker's bind mounts do.
        let Ok(metadata) = fs::metadata(entry.path()) else { continue };
        if metadata.is_dir() && depth < MAX_DEPTH {
            collect_files(&entry.path(), &format!("{path}/"), hidden, files)?;
        } else if metadata.is_file()
            // Placeholders in subdirectories are kept, because they create the directories that applications expect.
            && (depth > 0 || !PLACEHOLDER_FILES.iter().any(|other| name == *other))
        {
            files.push(read_file(&entry.path(), path)?);
        }
    }
    Ok(())
}

/// Reads a file, up to one byte more than `MAX_TOTAL_BYTES`, so that the caller can detect an oversized file.
fn read_file(host_path: &Path, path: String) -> io::Result<LocalFile> {
    let opened = fs::File::open(host_path)?;
    let metadata = opened.metadata()?;
    let mode = metadata.mode() & 0o777;
    let owner = if mode & 0o444 == 0o444 { (0, 0) } else { (metadata.uid(), metadata.gid()) };
    let mut content = Vec::new();
    io::Read::read_to_end(&mut io::Read::take(opened, MAX_TOTAL_BYTES as u64 + 1), &mut content)?;
    Ok(LocalFile { path, content, mode, owner })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn directories_are_read_recursively() {
        let dir = tempfile::tempdir().unwrap();
        let path_of = |path: &str| dir.path().join(path);
        assert!(matches!(read_entry(&path_of("none"), &[]), Ok(LocalEntry::Empty)));
        assert!(matches!(read_entry(dir.path(), &[]), Ok(LocalEntry::Empty)));
        fs::create_dir(path_of("conf.d")).unwrap();
        fs::write(path_of("conf.d/a"), "1").unwrap();
        fs::write(path_of("run"), "2").unwrap();
        fs::set_permissions(path_of("run"), fs::Permissions::from_mode(0o755)).unwrap();
        let Ok(LocalEntry::Dir(files)) = read_entry(dir.path(), &[]) else { panic!() };
        let modes = files.iter().map(|file| (file.path.as_str(), file.read_only_mode()));
        assert_eq!(modes.collect::<Vec<_>>(), [("conf.d/a", None), ("run", Some(0o555))]);
        let Ok(LocalEntry::Dir(files)) = read_entry(dir.path(), &["conf.d".into()]) else {
            panic!()
        };
        assert_eq!(files.len(), 1, "another mount hides conf.d");
        fs::set_permissions(path_of("run"), fs::Permissions::from_mode(0o600)).unwrap();
        let Ok(LocalEntry::File(private_file)) = read_entry(&path_of("run"), &[]) else { panic!() };
        let metadata = fs::metadata(path_of("run")).unwrap();
        assert_eq!(
            (private_file.read_only_mode(), private_file.owner),
            (Some(0o400), (metadata.uid(), metadata.gid()))
        );
        for number in 0..=MAX_FILES {
            fs::write(path_of(&format!("{number}")), "x").unwrap();
        }
        assert!(read_entry(dir.path(), &[]).unwrap_err().contains("into a volume"));
        assert_eq!(
            resolve_path(Path::new("/x"), "~/a", Some("/root".into())),
            Path::new("/root/a")
        );
    }
}
