//! A process beside a program that somebody runs in a container. It collects whatever the program leaves
//! behind, so that no zombies stay with a first process that does not care for others; and ends them when
//! the program has ended.
//!
//! It is this program, as the first process of [`super::first`] is: nothing has to be in the image for it.

use std::fs;

use nix::sys::signal::SigSet;

use super::error::{Context as _, ShimError};
use crate::shim::apparmor;
use crate::sys::{self, Ended};

/// Looks at what is left; each ends at least one process, unless that may not be ended by us.
const ROUNDS: u32 = 1000;

/// Runs `command` in a child and cares for it and its descendants to their ends. `command` returns only
/// when it failed. `profile` is the program's.
pub fn keep(
    profile: Option<&str>,
    command: impl FnOnce() -> i32,
) -> Result<std::convert::Infallible, ShimError> {
    // Before the fork, so that no end is missed.
    SigSet::all().thread_block().context("block signals")?;
    nix::sys::prctl::set_child_subreaper(true).context("take over orphans")?;
    let child = sys::fork_and_run(|| {
        sys::reset_signals();
        command()
    });
    let child = child.context("fork")?;
    apparmor::take_on(profile);
    // Users see it among the container's processes. A name that is refused harms nobody.
    let _ = nix::sys::prctl::set_name(c"keeper");
    // The program's streams end with the program.
    sys::close_all();
    let ended = wait_for(child)?;
    end_the_rest();
    std::process::exit(ended.shell_code());
}

/// Collects what ends and passes signals on until the program has ended.
fn wait_for(child: i32) -> Result<Ended, ShimError> {
    loop {
        while let Some((pid, ended)) = sys::collect_child() {
            if i64::from(pid) == i64::from(child) {
                return Ok(ended);
            }
        }
        match sys::wait_for_signal() {
            // The keys of a terminal reach the program without us.
            Ok(signal) if signal.number != libc::SIGCHLD && !signal.is_from_kernel => {
                sys::signal_process(child, signal.number);
            }
            Ok(_) => {}
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error).context("wait for signals"),
        }
    }
}

/// Orphans come to us, so in the end all that is left are our children.
fn end_the_rest() {
    for _ in 0..ROUNDS {
        while sys::collect_child().is_some() {}
        let text = fs::read_to_string("/proc/thread-self/children").unwrap_or_default();
        let left: Vec<i32> = text.split_whitespace().filter_map(|pid| pid.parse().ok()).collect();
        if left.is_empty() {
            return;
        }
        for pid in left {
            sys::signal_process(pid, libc::SIGKILL);
        }
        std::thread::sleep(std::time::Duration::from_millis(1));
    }
}
