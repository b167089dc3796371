//! A small first process for containers whose command does not care for others: it collects what
//! ends, passes signals on, and ends as the command did.
//!
//! It is this program, which the container's process is until its command is executed: nothing has to
//! be in the image for it.

use std::convert::Infallible;
use std::io::{self, Write};

use nix::errno::Errno;
use nix::sys::signal::{SigSet, kill};
use nix::unistd::{Pid, alarm};

use super::error::{Context as _, ShimError};
use crate::shim::apparmor;
use crate::sys;

/// An attended container in which nothing runs for so long ends.
const ALONE_MAX_S: u32 = 60;
/// Exit code when nobody came, as `timeout` has it.
const NOBODY_CAME: i32 = 124;

/// Runs `command` in a child and cares for it to its end. `command` returns only when it failed.
pub fn stand_by(
    profile: Option<&str>,
    command: impl FnOnce() -> i32,
) -> Result<Infallible, ShimError> {
    // Before the fork, so that no end is missed.
    let all = SigSet::all();
    all.thread_block().context("block signals")?;
    let child = sys::fork_and_run(|| {
        sys::reset_signals();
        command()
    });
    let child = child.context("fork")?;
    apparmor::take_on(profile);
    // Whatever the setup left open is the machine's.
    sys::close_all_except(&[]);
    // It is the container's now, and its users may look at it like at any other first process.
    let _ = nix::sys::prctl::set_dumpable(true);
    loop {
        while let Some((pid, status)) = sys::collect_child() {
            if i64::from(pid) == i64::from(child) {
                std::process::exit(status.shell_code());
            }
        }
        match sys::wait_for_signal() {
            Ok(signal) if signal.number != libc::SIGCHLD => {
                sys::signal_process(child, signal.number);
            }
            Ok(_) => {}
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error).context("wait for signals"),
        }
    }
}

/// In place of a command that an exec is to run: collects what ends, until it is asked to end or was alone
/// for too long.
pub fn await_company(profile: Option<&str>) -> Result<Infallible, ShimError> {
    apparmor::take_on(profile);
    SigSet::all().thread_block().context("block signals")?;
    sys::close_all_except(&[libc::STDERR_FILENO]);
    let _ = nix::sys::prctl::set_name(c"keeper");
    alarm::set(ALONE_MAX_S);
    loop {
        while sys::collect_child().is_some() {}
        match sys::wait_for_signal() {
            Ok(signal) if signal.number == libc::SIGALRM => {
                // Reaches everybody in the container but us.
                if kill(Pid::from_raw(-1), None) == Err(Errno::ESRCH) {
                    let _ = writeln!(io::stderr(), "nobody came to run the command with");
                    std::process::exit(NOBODY_CAME);
                }
                alarm::set(ALONE_MAX_S);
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
