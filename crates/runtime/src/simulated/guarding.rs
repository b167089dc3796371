//! Leases and freezes of simulated containers.

use std::sync::{Arc, Weak};
use std::time::Duration;

use cluster_daemon::lock;

use super::{Container, Inner, SimulatedRuntime};
use crate::lease::now_ms;
use crate::spec::ContainerId;

impl SimulatedRuntime {
    /// Kills the containers whose lease has ended. A task does so for each of them; this is for callers who let
    /// containers outlive the async runtime that made them.
    pub fn enforce_leases(&self) {
        for container in lock(&self.inner.containers).values() {
            self.inner.enforce_lease(container);
        }
    }

    /// Whether it stands still now.
    pub fn is_frozen(&self, id: &ContainerId) -> bool {
        let until_ms = self.inner.get(id).ok().and_then(|it| *lock(&it.frozen_until_ms));
        until_ms.is_some_and(|until_ms| now_ms() < until_ms)
    }
}

impl Inner {
    /// Returns how soon to look again, if at all.
    fn enforce_lease(&self, container: &Container) -> Option<Duration> {
        let lease = container.spec.options.lease.as_ref();
        let pause = lease.filter(|_| container.life().state.exit().is_none())?.next_look();
        if pause.is_none() {
            self.finish(container, None, Some(9), false);
        }
        pause
    }
}

impl Container {
    pub(super) fn freeze(&self, at_most: Duration) {
        let at_most_ms = u64::try_from(at_most.as_millis()).unwrap_or(u64::MAX);
        *lock(&self.frozen_until_ms) = Some(now_ms().saturating_add(at_most_ms));
    }

    /// Returns whether it was frozen until now.
    pub(super) fn thaw(&self) -> bool {
        lock(&self.frozen_until_ms).take().is_some_and(|until_ms| now_ms() < until_ms)
    }
}

/// Watches the container's lease, if it has one, until it ends.
pub(super) fn guard(inner: &Arc<Inner>, container: &Arc<Container>) {
    if container.spec.options.lease.is_none() {
        return;
    }
    let (inner, container): (Weak<Inner>, _) = (Arc::downgrade(inner), Arc::downgrade(container));
    let look = move || inner.upgrade()?.enforce_lease(&*container.upgrade()?);
    tokio::spawn(async move {
        while let Some(pause) = look() {
            tokio::time::sleep(pause).await;
        }
    });
}
