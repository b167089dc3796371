//! Unix sockets that are restricted to one other user.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::Path;

use tokio::net::{UnixListener, UnixStream};

/// Listens on a socket at `path` that is owned by `uid` and has mode 0600. The user `uid` must not have write access to
/// the parent directory.
///
/// The socket is bound through `/proc/self/fd`, so `path` may exceed the length limit of socket addresses. It is then
/// renamed over any existing socket, so clients always find a listener.
pub fn listen_for_uid(path: &Path, uid: u32) -> io::Result<UnixListener> {
    let dir = File::open(path.parent().ok_or(io::ErrorKind::InvalidInput)?)?;
    let temp_path = format!("/proc/self/fd/{}/{}.new", dir.as_raw_fd(), std::process::id());
    // A process that crashed in this function may have left the file behind.
    let _ = fs::remove_file(&temp_path);
    let listener = UnixListener::bind(&temp_path)?;
    fs::set_permissions(&temp_path, Permissions::from_mode(0o600))?;
    chown(&temp_path, Some(uid), None)?;
    fs::rename(&temp_path, path)?;
    Ok(listener)
}

/// Returns whether the peer of `stream` runs as `uid`.
pub fn is_peer_uid(stream: &UnixStream, uid: u32) -> bool {
    stream.peer_cred().is_ok_and(|peer| peer.uid() == uid)
}
