//! Freezes and thaws all processes of a cgroup. The processes cannot detect this.
//!
//! With cgroup v1, even SIGKILL does not terminate a frozen process until it is thawed.

use std::fs;
use std::io;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use super::{Cgroup, missing_controller, read_keyed_value, subdirs, write_file};

const POLL_INTERVAL: Duration = Duration::from_micros(500);
/// At these times after its start, an unfinished freeze of cgroup v1 is undone for one poll. A process in `execve` waits for
/// its other threads to exit, which they cannot do while they are frozen. There are no later thaws, because each lets
/// processes start new I/O, for which a freeze on a slow disk has no time.
const V1_THAW_TIMES: [Duration; 2] = [Duration::from_millis(50), Duration::from_millis(100)];

/// A cgroup's directory in the hierarchy that provides the freezer.
enum FreezerDir {
    V1(PathBuf),
    V2(PathBuf),
}

impl FreezerDir {
    fn set_frozen(&self, frozen: bool) -> io::Result<()> {
        match self {
            Self::V1(dir) => {
                write_file(&dir.join("freezer.state"), if frozen { "FROZEN" } else { "THAWED" })
            }
            Self::V2(dir) => write_file(&dir.join("cgroup.freeze"), if frozen { "1" } else { "0" }),
        }
    }

    fn is_frozen(&self) -> bool {
        match self {
            Self::V1(dir) => fs::read_to_string(dir.join("freezer.state"))
                .is_ok_and(|state| state.trim_end() == "FROZEN"),
            Self::V2(dir) => read_keyed_value(&dir.join("cgroup.events"), "frozen") == Some(1),
        }
    }
}

impl Cgroup {
    fn freezer_dir(&self) -> io::Result<FreezerDir> {
        let v1 = self.v1_dir("freezer").map(FreezerDir::V1);
        v1.or_else(|| self.v2_dir().map(FreezerDir::V2))
            .ok_or_else(|| missing_controller("freezer"))
    }

    /// Freezes all processes, including the processes of nested cgroups, and returns once they are frozen. A process
    /// that waits for disk I/O freezes only after the I/O completes. After an error some processes may be frozen, so
    /// the caller must thaw the cgroup.
    pub fn freeze(&self, deadline: Instant) -> io::Result<()> {
        let freezer = self.freezer_dir()?;
        let start = Instant::now();
        let mut thaw_times = V1_THAW_TIMES.into_iter().peekable();
        loop {
            // Repeat the write in each iteration, because cgroup v1 may miss a process that was just forked.
            freezer.set_frozen(true)?;
            if freezer.is_frozen() {
                return Ok(());
            }
            if Instant::now() >= deadline {
                let reason = "its processes did not freeze in time";
                return Err(io::Error::new(io::ErrorKind::TimedOut, reason));
            }
            if matches!(freezer, FreezerDir::V1(_))
                && thaw_times.next_if(|time| start.elapsed() > *time).is_some()
            {
                freezer.set_frozen(false)?;
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Undoes [`Self::freeze`]. Nested cgroups that the container froze itself stay frozen.
    pub fn thaw(&self) -> io::Result<()> {
        self.freezer_dir()?.set_frozen(false)
    }

    /// Thaws this v1 cgroup and all nested ones, regardless of who froze them, so that killed processes can exit.
    pub fn thaw_after_kill(&self) {
        let mut dirs: Vec<PathBuf> = self.v1_dir("freezer").into_iter().collect();
        while let Some(dir) = dirs.pop() {
            dirs.extend(subdirs(&dir));
            // The cgroup may have been removed in the meantime.
            let _ = FreezerDir::V1(dir).set_frozen(false);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::fd::AsFd;
    use std::process::{Command, Stdio};

    use nix::poll::{PollFd, PollFlags, poll};

    use super::super::CgroupHierarchies;
    use super::*;

    const TEST_TIMEOUT: Duration = Duration::from_secs(20);

    /// Containers use only one cgroup version on a host, but this test covers both if both are mounted. Needs root.
    #[test]
    fn frozen_process_responds_only_after_thaw() {
        let CgroupHierarchies { mut v1, v2 } = CgroupHierarchies::detect().unwrap();
        v1.retain(|controller, _| controller == "freezer");
        let versions =
            [CgroupHierarchies { v1, v2: None }, CgroupHierarchies { v2, ..Default::default() }];
        for hierarchies in versions {
            let cgroup =
                hierarchies.cgroup(format!("/cluster-freezer-test-{}", std::process::id()));
            let Some(dir) = cgroup.dirs().pop() else { continue };
            let nested = dir.join("inner");
            fs::create_dir_all(&nested).unwrap();
            let mut cat =
                Command::new("cat").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
            let (mut input, mut output) = (cat.stdin.take().unwrap(), cat.stdout.take().unwrap());
            write_file(&nested.join("cgroup.procs"), &cat.id().to_string()).unwrap();
            let freeze_result = cgroup.freeze(Instant::now() + TEST_TIMEOUT);
            input.write_all(b"x").unwrap();
            let ready_count = poll(&mut [PollFd::new(output.as_fd(), PollFlags::POLLIN)], 50u8);
            cgroup.thaw().unwrap();
            output.read_exact(&mut [0]).unwrap();
            drop(input);
            cat.wait().unwrap();
            cgroup.remove(TEST_TIMEOUT).unwrap();
            freeze_result.unwrap();
            assert_eq!(ready_count, Ok(0), "{}", dir.display());
        }
    }
}
