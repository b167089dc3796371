//! A minimal init (PID 1) for containers whose command does not reap orphans. It reaps zombies, forwards signals and
//! exits with the command's status.
//!
//! The init runs in the container's first process, which is a fork of the shim and never calls `execve`. The image
//! therefore needs no init binary.

use std::io::{self, Write};

use nix::errno::Errno;
use nix::sys::signal::{SigSet, kill};
use nix::unistd::{Pid, alarm};

use super::error::{ErrorContext as _, ShimError};
use crate::shim::apparmor;
use crate::sys;

/// Interval after which the init in [`wait_for_exec`] exits if no other process is running in the container.
const IDLE_TIMEOUT_SECS: u32 = 60;
/// Exit code when no client attached in time. The `timeout` command uses the same code.
const EXIT_IDLE_TIMEOUT: i32 = 124;

/// Runs `command` in a child process and supervises the child until it exits. `command` calls `execve`, and returns an
/// exit code only on failure.
pub fn supervise(
    apparmor_profile: Option<&str>,
    command: impl FnOnce() -> i32,
) -> Result<!, ShimError> {
    // Block signals before the fork, so that no SIGCHLD is missed.
    let all_signals = SigSet::all();
    all_signals.thread_block().context("block signals")?;
    let child = sys::fork_and_run(|| {
        sys::reset_signals();
        command()
    });
    let child = child.context("fork")?;
    apparmor::change_profile(apparmor_profile);
    // Descriptors left open by the setup refer to host resources.
    sys::close_all_except(&[]);
    // The process now belongs to the container, whose users may inspect it like any other PID 1.
    let _ = nix::sys::prctl::set_dumpable(true);
    loop {
        while let Some((pid, status)) = sys::reap_child() {
            if i64::from(pid) == i64::from(child) {
                std::process::exit(status.shell_code());
            }
        }
        match sys::wait_for_signal() {
            Ok(signal) if signal.number != libc::SIGCHLD => {
                sys::signal_child(child, signal.number);
            }
            Ok(_) => {}
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error).context("wait for signals"),
        }
    }
}

/// Runs as PID 1 of a container whose command is started later, by the exec of a client that attaches. Reaps zombies
/// until this process receives a signal to stop or the idle timeout expires.
pub fn wait_for_exec(apparmor_profile: Option<&str>) -> Result<!, ShimError> {
    apparmor::change_profile(apparmor_profile);
    SigSet::all().thread_block().context("block signals")?;
    sys::close_all_except(&[libc::STDERR_FILENO]);
    let _ = nix::sys::prctl::set_name(c"keeper");
    alarm::set(IDLE_TIMEOUT_SECS);
    loop {
        while sys::reap_child().is_some() {}
        match sys::wait_for_signal() {
            Ok(signal) if signal.number == libc::SIGALRM => {
                // PID -1 addresses every other process in the container, so ESRCH means that there are none.
                if kill(Pid::from_raw(-1), None) == Err(Errno::ESRCH) {
                    let _ = writeln!(io::stderr(), "no client attached to run the command");
                    std::process::exit(EXIT_IDLE_TIMEOUT);
                }
                alarm::set(IDLE_TIMEOUT_SECS);
            }
            Ok(signal) if signal.number != libc::SIGCHLD => {
                std::process::exit(128 + signal.number);
            }
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error).context("wait for signals"),
        }
    }
}
