//! Starts and stops the container's *guards*, which are watchdog processes ([`GuardProcess`]). The lease guard kills
//! the container when its lease (a time-limited permission to run) expires. The freeze guard thaws the container's
//! frozen cgroup at a deadline.

use std::io::{self, Write};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use crate::cgroup::Cgroup;
use crate::shim::guard::GuardProcess;
use crate::shim::protocol::ShimReply;
use crate::shim::server::ShimServer;
use crate::status::ContainerState;
use crate::sys;

/// The guard processes that are currently running.
#[derive(Default)]
pub struct ActiveGuards {
    lease_guard: Option<GuardProcess>,
    /// The freeze guard and the deadline at which it thaws the container.
    freeze_guard: Option<(GuardProcess, Instant)>,
}

impl ShimServer {
    fn cgroup(&self) -> Cgroup {
        self.container.hierarchies.cgroup(&self.container.cgroup_path)
    }

    /// Thaws an adopted container and starts the lease guard. Called before the first request is served.
    pub(super) fn start_guards(&mut self) {
        if !self.init.is_child {
            // The previous shim may have been killed together with its freeze guard, leaving the container frozen.
            let _ = self.cgroup().thaw();
        }
        self.start_lease_guard();
    }

    /// Starts the lease guard if the container has a lease. If that fails, the container is killed: it must not run
    /// without a guard.
    fn start_lease_guard(&mut self) {
        let Some(lease) = &self.container.spec.options.lease else { return };
        let init_pidfd = self.init.pidfd.as_fd();
        match GuardProcess::spawn_for_lease(lease, init_pidfd, &self.cgroup()) {
            Ok(guard) => self.guards.lease_guard = Some(guard),
            Err(error) => {
                let _ = sys::pidfd_send_signal(init_pidfd, 9);
                self.cgroup().thaw_after_kill();
                let _ = writeln!(
                    io::stderr(),
                    "killed the container: failed to start its lease guard: {error}"
                );
            }
        }
    }

    /// Handles a reaped child that may be a guard: restarts a killed lease guard, and thaws the container if the freeze
    /// guard exited.
    pub(super) fn on_child_reaped(&mut self, pid: u32, was_killed: bool) {
        if self.guards.lease_guard.take_if(|guard| guard.has_pid(pid)).is_some() && was_killed {
            self.start_lease_guard();
        }
        if self.guards.freeze_guard.take_if(|(guard, _)| guard.has_pid(pid)).is_some() {
            let _ = self.cgroup().thaw();
        }
    }

    pub(super) fn stop_guards(&mut self) {
        self.thaw();
        if let Some(guard) = self.guards.lease_guard.take() {
            guard.stop();
        }
    }

    /// Freezes the container for at most `max_duration`. The container must not be frozen already.
    pub(super) fn freeze(&mut self, max_duration: Duration) -> ShimReply {
        if self.init.state != ContainerState::Running {
            return ShimReply::WrongState(self.init.state);
        }
        let (cgroup, deadline) = (self.cgroup(), Instant::now() + max_duration);
        // Start the guard first, so that the container is never frozen without a guard.
        let result = GuardProcess::spawn_for_freeze(deadline, self.init.pidfd.as_fd(), &cgroup)
            .and_then(|guard| {
                self.guards.freeze_guard = Some((guard, deadline));
                cgroup.freeze(deadline)
            });
        match result {
            Ok(()) => ShimReply::Done,
            Err(error) => {
                self.thaw();
                ShimReply::Failed(error.to_string())
            }
        }
    }

    /// Thaws the container. Returns whether it was still frozen.
    pub(super) fn thaw(&mut self) -> bool {
        let Some((guard, deadline)) = self.guards.freeze_guard.take() else { return false };
        let before_deadline = Instant::now() < deadline;
        if let Err(error) = self.cgroup().thaw() {
            let _ = writeln!(io::stderr(), "failed to thaw the container: {error}");
        }
        guard.stop();
        before_deadline
    }
}
