//! Files that lie beside the Compose file. Nodes do not have them, so they are sent along.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use cluster_model::secrets::FileKind;

/// A folder with many more files holds data, which belongs in a volume.
const FILES_MAX: usize = 100;
const BYTES_MAX: usize = 2 << 20;
const DEPTH_MAX: usize = 16;

#[derive(Debug)]
pub enum Beside {
    File(Sent),
    Folder(Vec<Sent>),
    /// Nothing is there, or an empty folder.
    Nothing,
}

#[derive(Debug)]
pub struct Sent {
    /// Below the folder; empty for a file by itself.
    pub path: String,
    pub content: Vec<u8>,
    pub mode: u32,
    /// User and group, if not everybody may read it.
    pub owner: (u32, u32),
}

impl Sent {
    /// Its mode in a read-only mount. None: it is readable by all and not executable.
    pub fn mode_to_read(&self) -> Option<u32> {
        match self.mode & 0o555 {
            mode if mode & 0o444 != 0o444 => Some(mode),
            mode if mode & 0o111 != 0 => Some(0o555),
            _ => None,
        }
    }
}

/// Whether only its owner may read a file with this mode.
pub fn is_private(mode: u32) -> bool {
    mode & 0o044 == 0
}

/// Files that keep an empty folder in a repository, or that desktops leave behind. Databases refuse a folder that is
/// not empty.
const PLACEHOLDERS: [&str; 6] =
    [".gitkeep", ".keep", ".gitignore", ".placeholder", ".DS_Store", "Thumbs.db"];

/// Whether a path that does not exist was probably meant as a file: it has an extension, other than that of `conf.d`.
pub fn is_file(path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or_default().trim_start_matches('.');
    let ending = name.rsplit_once('.').map_or("", |(_, ending)| ending);
    // Folders are often named after web sites.
    const DOMAINS: [&str; 6] = ["com", "io", "lan", "local", "net", "org"];
    ending.len() > 1
        && ending.chars().all(|c| c.is_ascii_alphabetic())
        && !DOMAINS.contains(&ending)
}

/// Where a path of the Compose file leads on this machine.
pub fn place(folder: &Path, path: &str, home: Option<String>) -> PathBuf {
    match (path.strip_prefix('~'), home) {
        (Some(rest), Some(home)) => Path::new(&home).join(rest.trim_start_matches('/')),
        // Without `././`, for messages.
        _ => folder.join(path).components().collect(),
    }
}

/// Reads the file or folder at a path, without the parts that other mounts hide.
pub fn look(path: &Path, hidden: &[String]) -> Result<Beside, String> {
    let unreadable = |error: io::Error| format!("{} cannot be read: {error}", path.display());
    match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Beside::Nothing),
        Err(error) => Err(unreadable(error)),
        Ok(found) if found.is_dir() => {
            let mut files = Vec::new();
            collect(path, "", hidden, &mut files).map_err(unreadable)?;
            let bytes: usize = files.iter().map(|file| file.content.len()).sum();
            if files.len() > FILES_MAX || bytes > BYTES_MAX {
                return Err(format!(
                    "{} has more than the {FILES_MAX} files and {} MiB that are sent along; put programs and pages \
                     into the image, and data into a volume: `clusterctl volume create --from NODE:PATH` brings it in",
                    path.display(),
                    BYTES_MAX >> 20
                ));
            }
            Ok(if files.is_empty() { Beside::Nothing } else { Beside::Folder(files) })
        }
        Ok(_) => {
            let file = read(path, String::new()).map_err(unreadable)?;
            let most = FileKind::Config.bytes_max();
            match file.content.len() > most {
                true => Err(format!(
                    "{} is larger than {} KiB; put it into the image or a volume",
                    path.display(),
                    most >> 10
                )),
                false => Ok(Beside::File(file)),
            }
        }
    }
}

/// Stops as soon as a limit is exceeded.
fn collect(folder: &Path, below: &str, hidden: &[String], files: &mut Vec<Sent>) -> io::Result<()> {
    let depth = below.matches('/').count();
    let mut entries = fs::read_dir(folder)?.collect::<io::Result<Vec<_>>>()?;
    entries.sort_by_key(fs::DirEntry::file_name);
    for entry in entries {
        let so_far: usize = files.iter().map(|file| file.content.len()).sum();
        if files.len() > FILES_MAX || so_far > BYTES_MAX {
            return Ok(());
        }
        let name = entry.file_name();
        let path = format!("{below}{}", name.to_string_lossy());
        if hidden.contains(&path) {
            continue;
        }
        // Follows links, as Docker's mounts do.
        let Ok(found) = fs::metadata(entry.path()) else { continue };
        if found.is_dir() && depth < DEPTH_MAX {
            collect(&entry.path(), &format!("{path}/"), hidden, files)?;
        } else if found.is_file()
            // In subfolders, placeholders create the folders that programs expect.
            && (depth > 0 || !PLACEHOLDERS.iter().any(|other| name == *other))
        {
            files.push(read(&entry.path(), path)?);
        }
    }
    Ok(())
}

/// Reads at most one byte more than the limit.
fn read(file: &Path, path: String) -> io::Result<Sent> {
    let opened = fs::File::open(file)?;
    let metadata = opened.metadata()?;
    let mode = metadata.mode() & 0o777;
    let owner = if mode & 0o444 == 0o444 { (0, 0) } else { (metadata.uid(), metadata.gid()) };
    let mut content = Vec::new();
    io::Read::read_to_end(&mut io::Read::take(opened, BYTES_MAX as u64 + 1), &mut content)?;
    Ok(Sent { path, content, mode, owner })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn folders_are_taken_with_all_below_them() {
        let folder = tempfile::tempdir().unwrap();
        let at = |path: &str| folder.path().join(path);
        assert!(matches!(look(&at("none"), &[]), Ok(Beside::Nothing)));
        assert!(matches!(look(folder.path(), &[]), Ok(Beside::Nothing)));
        fs::create_dir(at("conf.d")).unwrap();
        fs::write(at("conf.d/a"), "1").unwrap();
        fs::write(at("run"), "2").unwrap();
        fs::set_permissions(at("run"), fs::Permissions::from_mode(0o755)).unwrap();
        let Ok(Beside::Folder(files)) = look(folder.path(), &[]) else { panic!() };
        let seen = files.iter().map(|file| (file.path.as_str(), file.mode_to_read()));
        assert_eq!(seen.collect::<Vec<_>>(), [("conf.d/a", None), ("run", Some(0o555))]);
        let Ok(Beside::Folder(files)) = look(folder.path(), &["conf.d".into()]) else { panic!() };
        assert_eq!(files.len(), 1, "another mount is over it");
        fs::set_permissions(at("run"), fs::Permissions::from_mode(0o600)).unwrap();
        let Ok(Beside::File(key)) = look(&at("run"), &[]) else { panic!() };
        let own = fs::metadata(at("run")).unwrap();
        assert_eq!((key.mode_to_read(), key.owner), (Some(0o400), (own.uid(), own.gid())));
        for number in 0..=FILES_MAX {
            fs::write(at(&format!("{number}")), "x").unwrap();
        }
        assert!(look(folder.path(), &[]).unwrap_err().contains("into a volume"));
        assert_eq!(place(Path::new("/x"), "~/a", Some("/root".into())), Path::new("/root/a"));
    }
}
