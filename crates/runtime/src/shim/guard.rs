//! Forks of the shim that act at a deadline: one kills a container whose lease has ended, one thaws a frozen one.
//!
//! They are processes of their own because the shim's loop may wait for a disk or for a helper, and the shim may be
//! killed. They read no disk, sleep in between, and end with the container.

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

/// How often a killed container is thawed until it has ended: a freeze may have been on its way.
const THAW_PERIOD: Duration = Duration::from_millis(100);

/// A child of the shim that was not collected yet.
pub struct Guard {
    pid: Pid,
}

impl Guard {
    /// Kills the first process when the lease ends. The kernel then kills all others of its PID namespace, which
    /// execs and containers beside it are in.
    pub fn of_lease(lease: &Lease, init: BorrowedFd<'_>, cgroup: &Cgroup) -> io::Result<Self> {
        Self::fork(init, |alarm| {
            while let Some(pause) = lease.next_look() {
                match alarm.sleep(pause) {
                    Ok(Woken::ByTime) => {}
                    Ok(Woken::ByEnd) => return,
                    // A lease that cannot be watched has ended.
                    Err(_) => break,
                }
            }
            let _ = sys::pidfd_send_signal(init, 9);
            cgroup.thaw_killed();
            while alarm.sleep(THAW_PERIOD) == Ok(Woken::ByTime) {
                cgroup.thaw_killed();
            }
        })
    }

    /// Thaws the container at the deadline.
    pub fn of_freeze(deadline: Instant, init: BorrowedFd<'_>, cgroup: &Cgroup) -> io::Result<Self> {
        Self::fork(init, |alarm| {
            let _ = alarm.sleep(deadline.saturating_duration_since(Instant::now()));
            let _ = cgroup.thaw();
        })
    }

    fn fork(init: BorrowedFd<'_>, work: impl FnOnce(&Alarm<'_>)) -> io::Result<Self> {
        let timer = TimerFd::new(ClockId::CLOCK_BOOTTIME, TimerFlags::TFD_CLOEXEC)?;
        let alarm = Alarm { timer, init };
        let pid = sys::fork_and_run(|| {
            sys::close_all_except(&[init.as_raw_fd(), alarm.timer.as_fd().as_raw_fd()]);
            // Who ends all shims, which are replaced then, does not mean this one.
            let _ = nix::sys::prctl::set_name(c"cluster-guard");
            work(&alarm);
            0
        })?;
        Ok(Self { pid: Pid::from_raw(pid) })
    }

    /// It is this process.
    pub fn is(&self, pid: u32) -> bool {
        u32::try_from(self.pid.as_raw()) == Ok(pid)
    }

    /// Ends and collects it.
    pub fn dismiss(self) {
        let _ = kill(self.pid, Signal::SIGKILL);
        let _ = waitpid(self.pid, None);
    }
}

/// Its clock goes on while the machine sleeps.
struct Alarm<'a> {
    timer: TimerFd,
    init: BorrowedFd<'a>,
}

#[derive(PartialEq, Eq)]
enum Woken {
    ByTime,
    /// Of the container.
    ByEnd,
}

impl Alarm<'_> {
    fn sleep(&self, pause: Duration) -> nix::Result<Woken> {
        // No time at all would turn the timer off.
        let pause = TimeSpec::from_duration(pause.max(Duration::from_nanos(1)));
        self.timer.set(Expiration::OneShot(pause), TimerSetTimeFlags::empty())?;
        let mut polled =
            [self.init, self.timer.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        loop {
            match poll(&mut polled, PollTimeout::NONE) {
                Ok(_) if polled[0].any() == Some(true) => return Ok(Woken::ByEnd),
                Ok(_) => return Ok(Woken::ByTime),
                Err(Errno::EINTR) => {}
                Err(errno) => return Err(errno),
            }
        }
    }
}
