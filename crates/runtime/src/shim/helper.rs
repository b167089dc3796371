//! Runs work in a *helper*, a short-lived fork of the shim. Helpers make every call into libcontainer, and do other
//! work whose data should not remain in the shim's memory.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{Pid, pipe2};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::error::{ErrorContext as _, ShimError};

/// Default timeout of a helper. A setup step that takes longer is considered stuck.
const SETUP_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of a helper's response.
const MAX_RESPONSE_BYTES: usize = 64 << 10;

/// Runs `work` in a fork and returns its result. Of the shim's descriptors, the fork keeps only `keep_fds`.
///
/// The result is read as one line rather than until EOF, because a created container inherits the write end of the pipe
/// and holds it until its command is executed.
pub fn run<T: Serialize + DeserializeOwned>(
    keep_fds: &[RawFd],
    work: impl FnOnce() -> Result<T, ShimError>,
) -> Result<T, ShimError> {
    run_with_timeout(SETUP_TIMEOUT, keep_fds, work)
}

/// Like [`run`], but with an explicit timeout for work that may take longer than a setup step.
pub fn run_with_timeout<T: Serialize + DeserializeOwned>(
    timeout: Duration,
    keep_fds: &[RawFd],
    work: impl FnOnce() -> Result<T, ShimError>,
) -> Result<T, ShimError> {
    let (reader, writer) = pipe2(nix::fcntl::OFlag::O_CLOEXEC).context("create a pipe")?;
    let mut keep_fds = keep_fds.to_vec();
    keep_fds.push(writer.as_raw_fd());
    let child =
        crate::sys::fork_and_run(|| run_in_child(&keep_fds, &writer, work)).context("fork")?;
    drop(writer);
    let child = Pid::from_raw(child);
    let line = read_line(reader, child, timeout);
    if line.is_err() {
        // The child has either exited already, or is stuck and must be killed.
        let _ = kill(child, Signal::SIGKILL);
    }
    let _ = waitpid(child, None);
    let line = line.context("the setup process did not respond")?;
    let response: Result<T, String> =
        serde_json::from_slice(&line).context("the setup process sent an invalid response")?;
    response.map_err(ShimError::Forwarded)
}

fn run_in_child<T: Serialize>(
    keep_fds: &[RawFd],
    writer: &OwnedFd,
    work: impl FnOnce() -> Result<T, ShimError>,
) -> i32 {
    crate::sys::reset_signals();
    crate::sys::close_all_except(keep_fds);
    let result = work().map_err(|error| error.to_string());
    let Ok(mut line) = serde_json::to_vec(&result) else { return 1 };
    line.push(b'\n');
    let written = writer.try_clone().map(File::from).and_then(|mut file| file.write_all(&line));
    i32::from(written.is_err())
}

fn read_line(reader: OwnedFd, child: Pid, timeout: Duration) -> io::Result<Vec<u8>> {
    let mut reader = File::from(reader);
    let deadline = Instant::now() + timeout;
    let mut line = Vec::new();
    let mut child_exited = false;
    loop {
        let mut poll_fds = [PollFd::new(reader.as_fd(), PollFlags::POLLIN)];
        match poll(&mut poll_fds, PollTimeout::from(if child_exited { 0u8 } else { 100u8 })) {
            Ok(0) if child_exited => {
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "it died"));
            }
            Ok(0) => {
                child_exited = matches!(waitpid(child, Some(WaitPidFlag::WNOHANG)), Ok(status) if status != WaitStatus::StillAlive);
                if Instant::now() > deadline {
                    return Err(io::Error::new(
                        io::ErrorKind::TimedOut,
                        format!("it took longer than {timeout:?}"),
                    ));
                }
            }
            Ok(_) => {
                let mut chunk = [0; 4096];
                let length = reader.read(&mut chunk)?;
                line.extend_from_slice(&chunk[..length]);
                if let Some(end) = line.iter().position(|byte| *byte == b'\n') {
                    line.truncate(end);
                    return Ok(line);
                }
                if length == 0 || line.len() > MAX_RESPONSE_BYTES {
                    return Err(io::Error::new(
                        io::ErrorKind::UnexpectedEof,
                        "the response is truncated",
                    ));
                }
            }
            Err(nix::errno::Errno::EINTR) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
}
