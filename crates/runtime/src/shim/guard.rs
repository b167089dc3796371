//! Guards are watchdog processes, forked from the shim, that act at a deadline. The lease guard kills a container whose
//! [`Lease`] was not renewed in time. The freeze guard thaws a container that the cgroup freezer has paused for too
//! long.
//!
//! They are separate processes because the shim's event loop may block on a disk or on a forked helper process, and the
//! shim may be killed. They do no disk I/O, sleep between checks, and exit with the container.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, kill};
use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use nix::sys::wait::waitpid;
use nix::unistd::Pid;

use crate::cgroup::Cgroup;
use crate::lease::Lease;
use crate::sys;

/// Interval at which a killed container is thawed until it exits. A frozen process cannot exit on cgroup v1, and a
/// freeze that was still in progress may undo the first thaw.
const THAW_INTERVAL: Duration = Duration::from_millis(100);

/// A guard process: a child of the shim that has not been reaped yet.
pub struct GuardProcess {
    pid: Pid,
}

impl GuardProcess {
    /// Spawns a guard that kills the init process when the lease expires. The kernel then kills the rest of the PID
    /// namespace, including execs and containers that joined it.
    pub fn spawn_for_lease(
        lease: &Lease,
        init_pidfd: BorrowedFd<'_>,
        cgroup: &Cgroup,
    ) -> io::Result<Self> {
        Self::fork(init_pidfd, |sleeper| {
            while let Some(delay) = lease.next_check_delay() {
                match sleeper.sleep(delay) {
                    Ok(WakeReason::Timeout) => {}
                    Ok(WakeReason::ContainerExit) => return,
                    // Treat a lease that cannot be monitored as expired.
                    Err(_) => break,
                }
            }
            let _ = sys::pidfd_send_signal(init_pidfd, 9);
            cgroup.thaw_after_kill();
            while sleeper.sleep(THAW_INTERVAL) == Ok(WakeReason::Timeout) {
                cgroup.thaw_after_kill();
            }
        })
    }

    /// Spawns a guard that thaws the container at `deadline`.
    pub fn spawn_for_freeze(
        deadline: Instant,
        init_pidfd: BorrowedFd<'_>,
        cgroup: &Cgroup,
    ) -> io::Result<Self> {
        Self::fork(init_pidfd, |sleeper| {
            let _ = sleeper.sleep(deadline.saturating_duration_since(Instant::now()));
            let _ = cgroup.thaw();
        })
    }

    fn fork(init_pidfd: BorrowedFd<'_>, work: impl FnOnce(&GuardSleeper<'_>)) -> io::Result<Self> {
        let timer = TimerFd::new(ClockId::CLOCK_BOOTTIME, TimerFlags::TFD_CLOEXEC)?;
        let sleeper = GuardSleeper { timer, init_pidfd };
        let pid = sys::fork_and_run(|| {
            sys::close_all_except(&[init_pidfd.as_raw_fd(), sleeper.timer.as_fd().as_raw_fd()]);
            // Use a distinct process name, so that killing all shims by name in order to replace them spares the
            // guards.
            let _ = nix::sys::prctl::set_name(c"cluster-guard");
            work(&sleeper);
            0
        })?;
        Ok(Self { pid: Pid::from_raw(pid) })
    }

    /// Returns whether `pid` is this guard's PID.
    pub fn has_pid(&self, pid: u32) -> bool {
        u32::try_from(self.pid.as_raw()) == Ok(pid)
    }

    /// Kills and reaps the guard.
    pub fn stop(self) {
        let _ = kill(self.pid, Signal::SIGKILL);
        let _ = waitpid(self.pid, None);
    }
}

/// Sleeps until a timeout or until the container exits. The timer keeps running while the host is suspended.
struct GuardSleeper<'a> {
    timer: TimerFd,
    init_pidfd: BorrowedFd<'a>,
}

#[derive(PartialEq, Eq)]
enum WakeReason {
    Timeout,
    /// The container's init process has exited.
    ContainerExit,
}

impl GuardSleeper<'_> {
    fn sleep(&self, delay: Duration) -> nix::Result<WakeReason> {
        // A zero duration would disarm the timer.
        let delay = TimeSpec::from_duration(delay.max(Duration::from_nanos(1)));
        self.timer.set(Expiration::OneShot(delay), TimerSetTimeFlags::empty())?;
        let mut poll_fds =
            [self.init_pidfd, self.timer.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        loop {
            match poll(&mut poll_fds, PollTimeout::NONE) {
                Ok(_) if poll_fds[0].any() == Some(true) => return Ok(WakeReason::ContainerExit),
                Ok(_) => return Ok(WakeReason::Timeout),
                Err(Errno::EINTR) => {}
                Err(errno) => return Err(errno),
            }
        }
    }
}
