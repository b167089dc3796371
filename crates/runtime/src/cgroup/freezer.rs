//! Making all processes of a cgroup stand still, and go on. They cannot tell.
//!
//! In version 1 a frozen process does not even die of SIGKILL before it is thawed.

use std::fs;
use std::io;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use super::{Cgroup, keyed, missing, subfolders, write};

const LOOK_PERIOD: Duration = Duration::from_micros(500);

/// A cgroup's folder in the hierarchy that freezes.
enum Freezer {
    V1(PathBuf),
    V2(PathBuf),
}

impl Freezer {
    fn set(&self, frozen: bool) -> io::Result<()> {
        match self {
            Self::V1(dir) => {
                write(&dir.join("freezer.state"), if frozen { "FROZEN" } else { "THAWED" })
            }
            Self::V2(dir) => write(&dir.join("cgroup.freeze"), if frozen { "1" } else { "0" }),
        }
    }

    fn stands_still(&self) -> bool {
        match self {
            Self::V1(dir) => fs::read_to_string(dir.join("freezer.state"))
                .is_ok_and(|state| state.trim_end() == "FROZEN"),
            Self::V2(dir) => keyed(&dir.join("cgroup.events"), "frozen") == Some(1),
        }
    }
}

impl Cgroup {
    fn freezer(&self) -> io::Result<Freezer> {
        let v1 = self.v1("freezer").map(Freezer::V1);
        v1.or_else(|| self.v2().map(Freezer::V2)).ok_or_else(|| missing("freezer"))
    }

    /// Returns once all processes stand still, also those in cgroups below. One that waits for a disk does so only
    /// afterwards. After an error some may stand still: thaw them.
    pub fn freeze(&self, deadline: Instant) -> io::Result<()> {
        let freezer = self.freezer()?;
        loop {
            // Again each time: version 1 may miss a process that was just forked.
            freezer.set(true)?;
            if freezer.stands_still() {
                return Ok(());
            }
            if Instant::now() >= deadline {
                let reason = "its processes did not stand still in time";
                return Err(io::Error::new(io::ErrorKind::TimedOut, reason));
            }
            thread::sleep(LOOK_PERIOD);
        }
    }

    /// Undoes [`Self::freeze`]. What the container has frozen itself stays so.
    pub fn thaw(&self) -> io::Result<()> {
        self.freezer()?.set(false)
    }

    /// Lets killed processes die, whoever has frozen them.
    pub fn thaw_killed(&self) {
        let mut folders: Vec<PathBuf> = self.v1("freezer").into_iter().collect();
        while let Some(folder) = folders.pop() {
            folders.extend(subfolders(&folder));
            // It may have gone meanwhile.
            let _ = Freezer::V1(folder).set(false);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::fd::AsFd;
    use std::process::{Command, Stdio};

    use nix::poll::{PollFd, PollFlags, poll};

    use super::super::Hierarchies;
    use super::*;

    const PATIENCE: Duration = Duration::from_secs(20);

    /// Containers use one version on a machine; where both are mounted, this tries both. Needs root.
    #[test]
    fn a_frozen_process_answers_only_when_it_is_thawed() {
        let Hierarchies { mut v1, v2 } = Hierarchies::detect().unwrap();
        v1.retain(|controller, _| controller == "freezer");
        let versions = [Hierarchies { v1, v2: None }, Hierarchies { v2, ..Default::default() }];
        for hierarchies in versions {
            let cgroup = hierarchies.at(format!("/cluster-freezer-test-{}", std::process::id()));
            let Some(folder) = cgroup.folders().pop() else { continue };
            let inner = folder.join("inner");
            fs::create_dir_all(&inner).unwrap();
            let mut cat =
                Command::new("cat").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
            let (mut input, mut output) = (cat.stdin.take().unwrap(), cat.stdout.take().unwrap());
            write(&inner.join("cgroup.procs"), &cat.id().to_string()).unwrap();
            let frozen = cgroup.freeze(Instant::now() + PATIENCE);
            input.write_all(b"x").unwrap();
            let answers = poll(&mut [PollFd::new(output.as_fd(), PollFlags::POLLIN)], 50u8);
            cgroup.thaw().unwrap();
            output.read_exact(&mut [0]).unwrap();
            drop(input);
            cat.wait().unwrap();
            cgroup.remove(PATIENCE).unwrap();
            frozen.unwrap();
            assert_eq!(answers, Ok(0), "{}", folder.display());
        }
    }
}
