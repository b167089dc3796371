//! Self-fencing: stops a task when this node has had no contact with the cluster for longer than the service's
//! `stop-after` setting or the lease on its volume allows.
//!
//! A volume lease is this node's time-limited right to use a replicated volume. Its expiry lets the replica on another
//! node (the *second copy*) take over safely. Tasks with a lease also stop when the worker releases its leases for a
//! planned stop.

use std::time::Duration;

use cluster_model::volume::copies::{LEASE_KILL_MS, LEASE_STOP_MS};
use cluster_runtime::Lease;

use super::TaskSupervisor;
use crate::task::state_machine::ContainerPhase;

/// Maximum sleep between checks. Timers pause while the host is suspended, so this bounds the delay after it resumes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl TaskSupervisor {
    /// Returns whether the `stop-after` timeout has expired. If so, the managers have replaced the task on another
    /// node, or may do so soon.
    pub(super) fn is_stop_after_expired(&self) -> bool {
        let stop_after_ms = self.stop_after_ms();
        stop_after_ms > 0 && self.context.manager_contact.elapsed_ms() >= stop_after_ms
    }

    pub(super) fn stop_after_ms(&self) -> u64 {
        self.assignment.as_ref().map_or(0, |assignment| assignment.stop_after_ms)
    }

    fn lease(&self) -> Option<Lease> {
        self.context.volumes.leases.for_task(&self.assignment.as_ref()?.volumes)
    }

    fn is_lease_released(&self) -> bool {
        self.lease().is_some_and(|lease| self.context.volumes.leases.must_stop_for_shutdown(&lease))
    }

    fn holds_volumes_before_start(&self) -> bool {
        matches!(self.facts.container, ContainerPhase::Absent | ContainerPhase::Created)
            && !self.facts.terminating_locally
            && self
                .context
                .volumes
                .attachments
                .copies_by_task()
                .iter()
                .any(|(task, _)| *task == self.task)
    }

    /// Terminates a running container if the node has been cut off for too long. If the shim has already killed the
    /// container, records the reason.
    pub(super) async fn enforce_fencing(&mut self) {
        if let Some(reason) = self.fencing_reason() {
            self.record.is_fenced = true;
            self.terminate_locally(reason, None).await;
        }
    }

    fn fencing_reason(&self) -> Option<String> {
        let to_seconds = |ms| Duration::from_millis(ms).as_secs_f64();
        if self.is_running_and_not_stopping() && self.is_stop_after_expired() {
            let seconds = to_seconds(self.stop_after_ms());
            return Some(format!("stopped by itself: no manager heard this node for {seconds} s"));
        }
        if self.is_lease_released()
            && (self.is_running_and_not_stopping() || self.holds_volumes_before_start())
        {
            let reason =
                "stopped with its worker, so that the second copy of its volume gets all changes";
            return Some(reason.to_owned());
        }
        let (lease, leases) = (self.lease()?, &self.context.volumes.leases);
        let has_no_exit_reason = !self.facts.finalized && !self.facts.terminating_locally;
        let was_killed = self.exit.is_some_and(|exit| exit.signal == Some(9) && !exit.oom);
        let (verb, after_ms) = if self.is_running_and_not_stopping()
            && leases.ms_since_renewal(&lease) >= LEASE_STOP_MS
        {
            ("stopped by itself", LEASE_STOP_MS)
        } else if has_no_exit_reason && was_killed && leases.has_recently_expired(&lease) {
            ("killed", LEASE_KILL_MS)
        } else {
            return None;
        };
        Some(format!(
            "{verb} so that the second copy of its volume can take over: neither a manager nor the node of that \
             copy answered this node's worker for {} s",
            to_seconds(after_ms)
        ))
    }

    /// Returns whether the task may be prepared or started. A task that is subject to fencing requires a current
    /// confirmation from a manager that is in contact with the leader, so it never starts while the node may be cut
    /// off.
    pub(super) fn may_start(&self) -> bool {
        let session = *self.context.session.borrow();
        let has_contact =
            self.context.manager_contact.was_acknowledged() && !self.is_stop_after_expired();
        let lease_allows_start =
            |lease| session.assignments_applied && self.context.volumes.leases.allows_start(&lease);
        session.was_ever_synced
            && (self.stop_after_ms() == 0 || (session.assignments_applied && has_contact))
            && self.lease().is_none_or(lease_allows_start)
            && !self.is_lease_released()
    }

    /// Resolves when the node has been cut off for as long as the task allows. Never resolves for a task that has
    /// neither `stop-after` nor a lease.
    pub(super) fn fencing_due(&self) -> impl Future<Output = ()> + use<> {
        let (context, lease) = (self.context.clone(), self.lease());
        let stop_after_ms = Some(self.stop_after_ms()).filter(|stop_after_ms| *stop_after_ms > 0);
        let remaining_ms = move || {
            let stop_after_remaining =
                stop_after_ms.map(|ms| ms.saturating_sub(context.manager_contact.elapsed_ms()));
            let leases = &context.volumes.leases;
            if lease.as_ref().is_some_and(|lease| leases.must_stop_for_shutdown(lease)) {
                return Some(0);
            }
            let lease_age_ms = lease.as_ref().map(|lease| leases.ms_since_renewal(lease));
            stop_after_remaining
                .into_iter()
                .chain(lease_age_ms.map(|ms| LEASE_STOP_MS.saturating_sub(ms)))
                .min()
        };
        async move {
            loop {
                match remaining_ms() {
                    None => return std::future::pending().await,
                    Some(0) => return,
                    Some(ms) => {
                        tokio::time::sleep(Duration::from_millis(ms).min(POLL_INTERVAL)).await
                    }
                }
            }
        }
    }
}
