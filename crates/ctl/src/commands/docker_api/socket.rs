//! The Unix socket of the Docker API. Only its owner can connect, and an existing file is replaced only if it is a
//! stale socket.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};

use cluster_client::Error;
use cluster_client::contexts::Store;
use tokio::net::{UnixListener, UnixSocket, UnixStream};

const SOCKET_FILE_NAME: &str = "cluster.sock";
const BACKLOG: u32 = 1024;

/// A listening Unix socket whose file is removed on drop.
#[derive(Debug)]
pub struct ApiSocket {
    listener: UnixListener,
    path: PathBuf,
}

impl ApiSocket {
    pub fn listen(path: Option<&Path>) -> Result<Self, Error> {
        // Also accept the `unix://` prefix, as in `DOCKER_HOST`.
        let stripped = path.and_then(Path::to_str).and_then(|text| text.strip_prefix("unix://"));
        let path = stripped.map(Path::new).or(path);
        let path = path.map_or_else(default_path, |path| Ok(path.to_owned()))?;
        let listen_error = |error: io::Error| {
            Error::refused(format!("listening on {}", path.display()))
                .cause(error.to_string())
                .hint("choose another path with --socket")
        };
        let path = std::path::absolute(&path).map_err(listen_error)?;
        remove_if_stale(&path)
            .and_then(|()| bind(&path))
            .map_err(listen_error)
            .map(|listener| Self { listener, path })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub async fn accept(&self) -> io::Result<UnixStream> {
        Ok(self.listener.accept().await?.0)
    }
}

impl Drop for ApiSocket {
    fn drop(&mut self) {
        // If this fails, the next start removes the stale socket.
        let _ = fs::remove_file(&self.path);
    }
}

/// Returns the default socket path: in `XDG_RUNTIME_DIR`, or else in the context store, since `sudo` and cron do not
/// set that variable.
fn default_path() -> Result<PathBuf, Error> {
    match std::env::var_os("XDG_RUNTIME_DIR").filter(|dir| !dir.is_empty()) {
        Some(dir) => Ok(Path::new(&dir).join(SOCKET_FILE_NAME)),
        None => {
            let store = Store::of_user()?;
            let dir = store.folder();
            // The error is ignored: without the directory, listening fails too, with an error that names the path.
            let _ = fs::create_dir_all(dir);
            Ok(dir.join(SOCKET_FILE_NAME))
        }
    }
}

fn remove_if_stale(path: &Path) -> io::Result<()> {
    let Ok(metadata) = fs::symlink_metadata(path) else { return Ok(()) };
    if !metadata.file_type().is_socket() {
        return Err(io::Error::other("a file is there that is no socket"));
    }
    match std::os::unix::net::UnixStream::connect(path) {
        Ok(_) => Err(io::Error::other("another program listens there")),
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => fs::remove_file(path),
        Err(error) => Err(error),
    }
}

/// Binds the socket, restricts it to its owner and then listens. No client can connect before `listen`, so the initial
/// mode does not matter.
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
    async fn only_a_stale_socket_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let (path, file) = (dir.path().join(SOCKET_FILE_NAME), dir.path().join("file"));
        drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
        let socket = ApiSocket::listen(Some(&path)).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        let second = ApiSocket::listen(Some(&path)).unwrap_err();
        assert_eq!(second.causes, ["another program listens there"]);
        drop(socket);
        assert!(!path.exists());

        fs::write(&file, "mine").unwrap();
        assert!(ApiSocket::listen(Some(&file)).is_err());
        assert_eq!(fs::read_to_string(&file).unwrap(), "mine");
    }
}
