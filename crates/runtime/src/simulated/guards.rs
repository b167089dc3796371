//! Simulates leases and the cgroup freezer. A container with a *lease* (a time-limited permission to run) is killed
//! when the lease expires, and a frozen container thaws at a deadline.

use std::sync::{Arc, Weak};
use std::time::Duration;

use cluster_daemon::lock;

use super::{SimulatedContainer, SimulatedRuntime, SimulatedRuntimeInner};
use crate::lease::now_ms;
use crate::spec::ContainerId;

impl SimulatedRuntime {
    /// Kills the containers whose lease has expired. A Tokio task normally does this for each container, but that task
    /// stops with the Tokio runtime that created the container. Callers whose containers outlive that Tokio runtime
    /// must call this method themselves.
    pub fn enforce_leases(&self) {
        for container in lock(&self.inner.containers).values() {
            self.inner.enforce_lease(container);
        }
    }

    /// Returns whether the container is currently frozen.
    pub fn is_frozen(&self, id: &ContainerId) -> bool {
        let until_ms =
            self.inner.get(id).ok().and_then(|container| *lock(&container.frozen_until_ms));
        until_ms.is_some_and(|until_ms| now_ms() < until_ms)
    }
}

impl SimulatedRuntimeInner {
    /// Kills the container if its lease has expired. Returns the delay until the next check, or `None` if no further
    /// check is needed.
    fn enforce_lease(&self, container: &SimulatedContainer) -> Option<Duration> {
        let lease = container.spec.options.lease.as_ref();
        let delay =
            lease.filter(|_| container.lifecycle().state.exit().is_none())?.next_check_delay();
        if delay.is_none() {
            self.record_exit(container, None, Some(9), false);
        }
        delay
    }
}

impl SimulatedContainer {
    pub(super) fn freeze(&self, max_duration: Duration) {
        let max_duration_ms = u64::try_from(max_duration.as_millis()).unwrap_or(u64::MAX);
        *lock(&self.frozen_until_ms) = Some(now_ms().saturating_add(max_duration_ms));
    }

    /// Thaws the container. Returns whether it was still frozen.
    pub(super) fn thaw(&self) -> bool {
        lock(&self.frozen_until_ms).take().is_some_and(|until_ms| now_ms() < until_ms)
    }
}

/// Spawns a task that enforces the container's lease, if it has one.
pub(super) fn spawn_lease_guard(
    inner: &Arc<SimulatedRuntimeInner>,
    container: &Arc<SimulatedContainer>,
) {
    if container.spec.options.lease.is_none() {
        return;
    }
    let (inner, container): (Weak<SimulatedRuntimeInner>, _) =
        (Arc::downgrade(inner), Arc::downgrade(container));
    let check_lease = move || inner.upgrade()?.enforce_lease(&*container.upgrade()?);
    tokio::spawn(async move {
        while let Some(delay) = check_lease() {
            tokio::time::sleep(delay).await;
        }
    });
}
