//! A subreaper that supervises the program of an exec. It reaps the program's orphans, so that no zombies accumulate
//! below a PID 1 that does not reap, and kills the remaining descendants when the program exits.
//!
//! Like the built-in init, the reaper is a fork of the shim, so the image needs no binary for it.

use std::fs;

use nix::sys::signal::SigSet;

use super::error::{ErrorContext as _, ShimError};
use crate::shim::apparmor;
use crate::sys::{self, ChildExit};

/// Maximum number of scans for remaining children. Each scan kills at least one child, unless the reaper lacks
/// permission.
const MAX_KILL_ROUNDS: u32 = 1000;

/// Runs `command` in a child process, and supervises the child and its descendants until they exit. `command` calls
/// `execve`, and returns an exit code only on failure. The reaper switches to the program's `apparmor_profile`.
pub fn supervise(
    apparmor_profile: Option<&str>,
    command: impl FnOnce() -> i32,
) -> Result<!, ShimError> {
    // Block signals before the fork, so that no SIGCHLD is missed.
    SigSet::all().thread_block().context("block signals")?;
    nix::sys::prctl::set_child_subreaper(true).context("become a subreaper")?;
    let child = sys::fork_and_run(|| {
        sys::reset_signals();
        command()
    });
    let child = child.context("fork")?;
    apparmor::change_profile(apparmor_profile);
    // Users see this name in the container's process list. Failing to set it is harmless.
    let _ = nix::sys::prctl::set_name(c"keeper");
    // Close the inherited streams, so that they reach EOF when the program exits.
    sys::close_all();
    let status = wait_for_child(child)?;
    kill_remaining_children();
    std::process::exit(status.shell_code());
}

/// Reaps children and forwards signals until `child` exits.
fn wait_for_child(child: i32) -> Result<ChildExit, ShimError> {
    loop {
        while let Some((pid, status)) = sys::reap_child() {
            if i64::from(pid) == i64::from(child) {
                return Ok(status);
            }
        }
        match sys::wait_for_signal() {
            // Signals from the terminal, such as Ctrl-C, reach the program directly and are not forwarded.
            Ok(signal) if signal.number != libc::SIGCHLD && !signal.is_from_kernel => {
                sys::signal_child(child, signal.number);
            }
            Ok(_) => {}
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error).context("wait for signals"),
        }
    }
}

/// Kills children until none remain. Orphans are reparented to the reaper, so this eventually reaches every descendant.
fn kill_remaining_children() {
    for _ in 0..MAX_KILL_ROUNDS {
        while sys::reap_child().is_some() {}
        let text = fs::read_to_string("/proc/thread-self/children").unwrap_or_default();
        let remaining: Vec<i32> =
            text.split_whitespace().filter_map(|pid| pid.parse().ok()).collect();
        if remaining.is_empty() {
            return;
        }
        for pid in remaining {
            sys::signal_child(pid, libc::SIGKILL);
        }
        std::thread::sleep(std::time::Duration::from_millis(1));
    }
}
