//! Receives the pseudo-terminals that the backends create in the container and send over a socket.
//!
//! The output of a container's terminal goes to its log. A separate process, the *copier*, holds the master side and
//! copies its output into the stdout FIFO, so that the terminal stays open if the shim dies. The terminal of an exec is
//! sent to the runtime instead.

use std::fs::File;
use std::io::{self, IoSliceMut, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use nix::cmsg_space;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};
use nix::sys::termios::{OutputFlags, SetArg, tcgetattr, tcsetattr};

use crate::shim::files::ContainerDir;
use crate::sys;

/// Name of the file that the copier locks while it runs.
const LOCK_FILE: &str = "terminal";

/// The socket on which a backend sends the master side of the terminal that it created.
pub struct ConsoleSocket {
    listener: UnixListener,
    path: PathBuf,
}

impl ConsoleSocket {
    /// Listens on a Unix socket at `path`.
    pub fn open(path: &Path) -> io::Result<Self> {
        let path = path.to_owned();
        let _ = std::fs::remove_file(&path);
        let listener = UnixListener::bind(&path)?;
        Ok(Self { listener, path })
    }

    /// Returns the socket's path, to be passed to the backend.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Receives the terminal. The backend must have sent it already.
    pub fn receive_pty_master(&self) -> io::Result<OwnedFd> {
        self.listener.set_nonblocking(true)?;
        let (stream, _) = self.listener.accept()?;
        let mut payload = [0; 64];
        let mut iov = [IoSliceMut::new(&mut payload)];
        let mut cmsg_buffer = cmsg_space!([RawFd; 1]);
        let message = recvmsg::<()>(
            stream.as_raw_fd(),
            &mut iov,
            Some(&mut cmsg_buffer),
            MsgFlags::MSG_CMSG_CLOEXEC,
        )?;
        let mut terminal = None;
        for control in message.cmsgs()? {
            if let ControlMessageOwned::ScmRights(fds) = control {
                terminal = fds.first().copied().map(sys::adopt_received_fd);
            }
        }
        terminal.ok_or_else(|| io::Error::other("no terminal was received"))
    }

    /// Receives the terminal and forks a process that copies its output to `output`.
    pub fn spawn_copier(&self, dir: &ContainerDir, output: OwnedFd) -> io::Result<()> {
        let terminal = self.receive_pty_master()?;
        // Disable newline translation, so that log lines do not end in carriage returns.
        let mut settings = tcgetattr(&terminal)?;
        settings.output_flags.remove(OutputFlags::ONLCR);
        tcsetattr(&terminal, SetArg::TCSANOW, &settings)?;
        let lock = File::create(dir.join(LOCK_FILE))?;
        sys::flock(&lock, libc::LOCK_EX)?;
        sys::fork_and_run(|| {
            let keep_fds = [terminal.as_raw_fd(), output.as_raw_fd(), lock.as_raw_fd()];
            sys::close_all_except(&keep_fds);
            copy_output(File::from(terminal), File::from(output));
            0
        })?;
        Ok(())
    }
}

impl Drop for ConsoleSocket {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Copies until the last process closes the terminal, which makes `read` fail.
fn copy_output(mut terminal: File, mut output: File) {
    let mut chunk = [0; 4096];
    while let Ok(length @ 1..) = terminal.read(&mut chunk) {
        if output.write_all(&chunk[..length]).is_err() {
            return;
        }
    }
}

/// Returns whether the copier has exited, in which case all terminal output is in the FIFO.
pub fn has_copier_exited(dir: &ContainerDir) -> bool {
    File::open(dir.join(LOCK_FILE))
        .is_ok_and(|lock| sys::flock(&lock, libc::LOCK_SH | libc::LOCK_NB).is_ok())
}
