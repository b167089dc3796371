//! A short-lived fork for each call into libcontainer, and for whatever else should not stay in the
//! shim's memory.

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

use super::error::{Context as _, ShimError};

/// A setup that takes longer is stuck.
const PATIENCE: Duration = Duration::from_secs(30);
/// Longest answer of a helper.
const MAX_ANSWER: usize = 64 << 10;

/// Runs `work` in a fork and gives its answer. The fork holds only `keep` of our descriptors.
///
/// Reads one line, never to the end of the pipe: a created container inherits the write end and
/// keeps it until its command is executed.
pub fn run<T: Serialize + DeserializeOwned>(
    keep: &[RawFd],
    work: impl FnOnce() -> Result<T, ShimError>,
) -> Result<T, ShimError> {
    run_for(PATIENCE, keep, work)
}

/// The same for work that may take longer than a setup.
pub fn run_for<T: Serialize + DeserializeOwned>(
    patience: Duration,
    keep: &[RawFd],
    work: impl FnOnce() -> Result<T, ShimError>,
) -> Result<T, ShimError> {
    let (reader, writer) = pipe2(nix::fcntl::OFlag::O_CLOEXEC).context("make a pipe")?;
    let mut keep = keep.to_vec();
    keep.push(writer.as_raw_fd());
    let child = crate::sys::fork_and_run(|| answer(&keep, &writer, work)).context("fork")?;
    drop(writer);
    let child = Pid::from_raw(child);
    let line = read_line(reader, child, patience);
    if line.is_err() {
        // Either it is gone, or it is stuck and must go.
        let _ = kill(child, Signal::SIGKILL);
    }
    let _ = waitpid(child, None);
    let line = line.context("the setup process gave no answer")?;
    let answer: Result<T, String> =
        serde_json::from_slice(&line).context("the setup process answered nonsense")?;
    answer.map_err(ShimError::Reported)
}

fn answer<T: Serialize>(
    keep: &[RawFd],
    writer: &OwnedFd,
    work: impl FnOnce() -> Result<T, ShimError>,
) -> i32 {
    crate::sys::reset_signals();
    crate::sys::close_all_except(keep);
    let result = work().map_err(|error| error.to_string());
    let Ok(mut line) = serde_json::to_vec(&result) else { return 1 };
    line.push(b'\n');
    let written = writer.try_clone().map(File::from).and_then(|mut file| file.write_all(&line));
    i32::from(written.is_err())
}

fn read_line(reader: OwnedFd, child: Pid, patience: Duration) -> io::Result<Vec<u8>> {
    let mut reader = File::from(reader);
    let deadline = Instant::now() + patience;
    let mut line = Vec::new();
    let mut gone = false;
    loop {
        let mut polled = [PollFd::new(reader.as_fd(), PollFlags::POLLIN)];
        match poll(&mut polled, PollTimeout::from(if gone { 0u8 } else { 100u8 })) {
            Ok(0) if gone => return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "it died")),
            Ok(0) => {
                gone = matches!(waitpid(child, Some(WaitPidFlag::WNOHANG)), Ok(status) if status != WaitStatus::StillAlive);
                if Instant::now() > deadline {
                    return Err(io::Error::new(
                        io::ErrorKind::TimedOut,
                        format!("it took longer than {patience:?}"),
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
                if length == 0 || line.len() > MAX_ANSWER {
                    return Err(io::Error::new(
                        io::ErrorKind::UnexpectedEof,
                        "it ended within its answer",
                    ));
                }
            }
            Err(nix::errno::Errno::EINTR) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
}
