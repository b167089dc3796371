//! Tasks that end by themselves when nobody answers this node: by their service's wish, or by the lease of their data.
//! The latter also end when the worker releases its leases for a planned stop.

use std::time::Duration;

use cluster_model::volume::copies::{LEASE_KILL_MS, LEASE_STOP_MS};
use cluster_runtime::Lease;

use super::Supervisor;
use crate::task::machine::Container;

/// A machine that slept is noticed within this: its clock for waiting slept too.
const LOOK_PERIOD: Duration = Duration::from_secs(1);

impl Supervisor {
    /// Managers may have given the slot to another node by now, or will soon.
    pub(super) fn is_cut_off(&self) -> bool {
        let after_ms = self.stop_after_ms();
        after_ms > 0 && self.shared.contact.silence_ms() >= after_ms
    }

    pub(super) fn stop_after_ms(&self) -> u64 {
        self.assignment.as_ref().map_or(0, |assignment| assignment.stop_after_ms)
    }

    fn lease(&self) -> Option<Lease> {
        self.shared.volumes.leases.of_task(&self.assignment.as_ref()?.volumes)
    }

    fn is_lease_released(&self) -> bool {
        self.lease().is_some_and(|lease| self.shared.volumes.leases.is_released(&lease))
    }

    fn holds_data_before_start(&self) -> bool {
        matches!(self.facts.container, Container::Absent | Container::Created)
            && !self.facts.doomed
            && self.shared.volumes.holds.containers().iter().any(|(task, _)| *task == self.task)
    }

    /// Ends a running container that nobody has answered for too long. Notes why its shim has killed one.
    pub(super) async fn heed_silence(&mut self) {
        if let Some(why) = self.silence() {
            self.record.cut_off = true;
            self.doom(why, None).await;
        }
    }

    fn silence(&self) -> Option<String> {
        let seconds = |ms| Duration::from_millis(ms).as_secs_f64();
        if self.runs_on() && self.is_cut_off() {
            let seconds = seconds(self.stop_after_ms());
            return Some(format!("stopped by itself: no manager heard this node for {seconds} s"));
        }
        if self.is_lease_released() && (self.runs_on() || self.holds_data_before_start()) {
            let why =
                "stopped with its worker, so that the second copy of its volume gets all changes";
            return Some(why.to_owned());
        }
        let (lease, leases) = (self.lease()?, &self.shared.volumes.leases);
        let is_unexplained = !self.facts.settled && !self.facts.doomed;
        let was_killed = self.exit.is_some_and(|exit| exit.signal == Some(9) && !exit.oom);
        let (how, after_ms) = if self.runs_on() && leases.silence_ms(&lease) >= LEASE_STOP_MS {
            ("stopped by itself", LEASE_STOP_MS)
        } else if is_unexplained && was_killed && leases.has_killed(&lease) {
            ("killed", LEASE_KILL_MS)
        } else {
            return None;
        };
        Some(format!(
            "{how} so that the second copy of its volume can take over: neither a manager nor the node of that \
             copy answered this node's worker for {} s",
            seconds(after_ms)
        ))
    }

    /// A task that ends by itself when it is cut off does not start while it may be: only what a
    /// manager in touch says now counts.
    pub(super) fn may_begin(&self) -> bool {
        let session = *self.shared.session.borrow();
        let in_touch = self.shared.contact.was_acknowledged() && !self.is_cut_off();
        let lasts = |lease| session.present && self.shared.volumes.leases.lets_begin(&lease);
        session.synced
            && (self.stop_after_ms() == 0 || (session.present && in_touch))
            && self.lease().is_none_or(lasts)
            && !self.is_lease_released()
    }

    /// Resolves when nobody has answered for as long as the task allows; never for most tasks.
    pub(super) fn silent(&self) -> impl Future<Output = ()> + use<> {
        let (shared, lease) = (self.shared.clone(), self.lease());
        let after_ms = Some(self.stop_after_ms()).filter(|after_ms| *after_ms > 0);
        let left_ms = move || {
            let by_wish = after_ms.map(|ms| ms.saturating_sub(shared.contact.silence_ms()));
            let leases = &shared.volumes.leases;
            if lease.as_ref().is_some_and(|lease| leases.is_released(lease)) {
                return Some(0);
            }
            let silence_ms = lease.as_ref().map(|lease| leases.silence_ms(lease));
            by_wish.into_iter().chain(silence_ms.map(|ms| LEASE_STOP_MS.saturating_sub(ms))).min()
        };
        async move {
            loop {
                match left_ms() {
                    None => return std::future::pending().await,
                    Some(0) => return,
                    Some(ms) => {
                        tokio::time::sleep(Duration::from_millis(ms).min(LOOK_PERIOD)).await
                    }
                }
            }
        }
    }
}
