//! The socket's file: only its owner can connect, and nothing but a dead socket is replaced.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};

use cluster_client::Error;
use cluster_client::contexts::Store;
use tokio::net::{UnixListener, UnixSocket, UnixStream};

const NAME: &str = "cluster.sock";
const BACKLOG: u32 = 1024;

/// Its file is removed with it.
#[derive(Debug)]
pub struct Socket {
    listener: UnixListener,
    path: PathBuf,
}

impl Socket {
    pub fn listen(path: Option<&Path>) -> Result<Self, Error> {
        // As `DOCKER_HOST` has it.
        let bare = path.and_then(Path::to_str).and_then(|text| text.strip_prefix("unix://"));
        let path = bare.map(Path::new).or(path);
        let path = path.map_or_else(default_path, |path| Ok(path.to_owned()))?;
        let failed = |error: io::Error| {
            Error::refused(format!("listening on {}", path.display()))
                .cause(error.to_string())
                .hint("choose another path with --socket")
        };
        let path = std::path::absolute(&path).map_err(failed)?;
        remove_if_dead(&path)
            .and_then(|()| bind(&path))
            .map_err(failed)
            .map(|listener| Self { listener, path })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub async fn accept(&self) -> io::Result<UnixStream> {
        Ok(self.listener.accept().await?.0)
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        // The next start removes it otherwise.
        let _ = fs::remove_file(&self.path);
    }
}

/// `sudo` and cron set no `XDG_RUNTIME_DIR`.
fn default_path() -> Result<PathBuf, Error> {
    match std::env::var_os("XDG_RUNTIME_DIR").filter(|folder| !folder.is_empty()) {
        Some(folder) => Ok(Path::new(&folder).join(NAME)),
        None => {
            let store = Store::of_user()?;
            let folder = store.folder();
            // If this fails, so does listening, with the path.
            let _ = fs::create_dir_all(folder);
            Ok(folder.join(NAME))
        }
    }
}

fn remove_if_dead(path: &Path) -> io::Result<()> {
    let Ok(present) = fs::symlink_metadata(path) else { return Ok(()) };
    if !present.file_type().is_socket() {
        return Err(io::Error::other("a file is there that is no socket"));
    }
    match std::os::unix::net::UnixStream::connect(path) {
        Ok(_) => Err(io::Error::other("another program listens there")),
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => fs::remove_file(path),
        Err(error) => Err(error),
    }
}

/// Nobody can connect before `listen`, whatever the mode was until then.
fn bind(path: &Path) -> io::Result<UnixListener> {
    let socket = UnixSocket::new_stream()?;
    socket.bind(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
    socket.listen(BACKLOG)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_dead_socket_is_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let (path, file) = (folder.path().join(NAME), folder.path().join("file"));
        drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
        let socket = Socket::listen(Some(&path)).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        let second = Socket::listen(Some(&path)).unwrap_err();
        assert_eq!(second.causes, ["another program listens there"]);
        drop(socket);
        assert!(!path.exists());

        fs::write(&file, "mine").unwrap();
        assert!(Socket::listen(Some(&file)).is_err());
        assert_eq!(fs::read_to_string(&file).unwrap(), "mine");
    }
}
