//! What the shim does for a container's lease and for freezes, each with a [`Guard`].

use std::io::{self, Write};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use crate::cgroup::Cgroup;
use crate::observe::State;
use crate::shim::guard::Guard;
use crate::shim::protocol::Reply;
use crate::shim::server::Server;
use crate::sys;

/// The guards that live.
#[derive(Default)]
pub struct Guards {
    lease: Option<Guard>,
    /// With its deadline.
    freeze: Option<(Guard, Instant)>,
}

impl Server {
    fn cgroup(&self) -> Cgroup {
        self.handle.hierarchies.at(&self.handle.cgroup)
    }

    /// Before anything is served.
    pub(super) fn begin_guarding(&mut self) {
        if !self.init.ours {
            // The shim before us may have been killed with its guard.
            let _ = self.cgroup().thaw();
        }
        self.guard_lease();
    }

    /// A container with a lease does not live without its guard.
    fn guard_lease(&mut self) {
        let Some(lease) = &self.handle.spec.options.lease else { return };
        let init = self.init.pidfd.as_fd();
        match Guard::of_lease(lease, init, &self.cgroup()) {
            Ok(guard) => self.guards.lease = Some(guard),
            Err(error) => {
                let _ = sys::pidfd_send_signal(init, 9);
                self.cgroup().thaw_killed();
                let _ = writeln!(io::stderr(), "killed: its lease cannot be watched: {error}");
            }
        }
    }

    /// A child was collected, which may have been a guard.
    pub(super) fn collected(&mut self, pid: u32, was_killed: bool) {
        if self.guards.lease.take_if(|guard| guard.is(pid)).is_some() && was_killed {
            self.guard_lease();
        }
        if self.guards.freeze.take_if(|(guard, _)| guard.is(pid)).is_some() {
            let _ = self.cgroup().thaw();
        }
    }

    pub(super) fn end_guarding(&mut self) {
        self.thaw();
        if let Some(guard) = self.guards.lease.take() {
            guard.dismiss();
        }
    }

    /// Of a container that is not frozen.
    pub(super) fn freeze(&mut self, at_most: Duration) -> Reply {
        if self.init.state != State::Running {
            return Reply::WrongState(self.init.state);
        }
        let (cgroup, deadline) = (self.cgroup(), Instant::now() + at_most);
        // The guard first: then nothing is ever frozen without one.
        let frozen =
            Guard::of_freeze(deadline, self.init.pidfd.as_fd(), &cgroup).and_then(|guard| {
                self.guards.freeze = Some((guard, deadline));
                cgroup.freeze(deadline)
            });
        match frozen {
            Ok(()) => Reply::Done,
            Err(error) => {
                self.thaw();
                Reply::Failed(error.to_string())
            }
        }
    }

    /// Returns whether the container was frozen until now.
    pub(super) fn thaw(&mut self) -> bool {
        let Some((guard, deadline)) = self.guards.freeze.take() else { return false };
        let in_time = Instant::now() < deadline;
        if let Err(error) = self.cgroup().thaw() {
            let _ = writeln!(io::stderr(), "the container cannot be thawed: {error}");
        }
        guard.dismiss();
        in_time
    }
}
