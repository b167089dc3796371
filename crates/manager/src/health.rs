//! Health of each manager: its version, its scheduled snapshots, and whether it is overloaded. The data is kept in
//! memory only. Each manager tracks its own health, and followers send it to the leader with their reports of live
//! nodes.

mod leader_warnings;
mod overload;

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use cluster_daemon::lock;
use cluster_model::alerts::{ClusterWarning, WarningKind};
use cluster_model::{NodeId, State};
use cluster_pb::control::v1::{DiskSpace, HostDelays};
use cluster_pb::peer::v1::ManagerWellbeing;

use self::leader_warnings::LeaderWarnings;
use self::overload::{OverloadDetector, OverloadPeriod};

/// Time for which a manager keeps reporting an overload after it ended.
const OVERLOAD_REPORT_WINDOW: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct HealthTracker {
    local_report: Mutex<ManagerWellbeing>,
    /// The latest report of each other manager, with the time at which it was received.
    peer_reports: Mutex<BTreeMap<NodeId, (Instant, ManagerWellbeing)>>,
    /// Time at which this manager became the leader, or `None` if it is not the leader.
    leader_since: Mutex<Option<Instant>>,
    warnings: Mutex<LeaderWarnings>,
    overload: Mutex<OverloadDetector>,
    /// The time since which the queue of TLS handshakes has not been empty.
    backlog_since: Mutex<Option<Instant>>,
    pub applied_log: crate::leader::applied_log::AppliedLog,
    pub worker_wait: crate::leader::worker_wait::WorkerWait,
}

impl HealthTracker {
    /// Returns this manager's health report.
    pub fn own_report(&self) -> ManagerWellbeing {
        let mut report = lock(&self.local_report).clone();
        report.version = env!("CARGO_PKG_VERSION").to_owned();
        let now = Instant::now();
        if let Some(OverloadPeriod { last_seen, total_delay }) =
            lock(&self.overload).latest_overload(now)
        {
            report.busy_age_ms = reportable_age_ms(now.saturating_duration_since(last_seen));
            report.busy_late_ms = u64::try_from(total_delay.as_millis()).unwrap_or(u64::MAX);
        }
        report
    }

    /// Records a tick of a periodic loop whose next tick is scheduled for `next_due`. Returns whether this manager
    /// is overloaded.
    pub fn record_tick(&self, next_due: Instant) -> bool {
        let (now, mut detector) = (Instant::now(), lock(&self.overload));
        let was_late = detector.record_tick(now, next_due);
        let backlog_since = *lock(&self.backlog_since);
        backlog_since.is_some_and(|since| detector.record_backlog(now, now - since)) || was_late
    }

    /// Records whether connections are waiting for their TLS handshakes.
    pub fn record_backlog(&self, has_backlog: bool) {
        let mut since = lock(&self.backlog_since);
        *since = has_backlog.then(|| since.unwrap_or_else(Instant::now));
    }

    /// Returns the time until which missing worker heartbeats may be due to an overload of this or another manager.
    pub fn overload_grace_deadline(&self, grace: Duration) -> Option<Instant> {
        let own_overload = lock(&self.overload).latest_overload(Instant::now());
        let peers = lock(&self.peer_reports);
        let peer_overloads = peers.values().filter_map(|(received_at, health)| {
            let age = Duration::from_millis(health.busy_age_ms?);
            let delay = Duration::from_millis(health.busy_late_ms);
            Some(OverloadPeriod { last_seen: received_at.checked_sub(age)?, total_delay: delay })
        });
        own_overload
            .into_iter()
            .chain(peer_overloads)
            .map(|overload| overload.grace_deadline(grace))
            .max()
    }

    pub fn record_disk_space(&self, disk: Option<DiskSpace>) {
        lock(&self.local_report).disk = disk;
    }

    pub fn record_host(&self, data_directory: String, steal_percent: u32) {
        let delays = HostDelays { data_directory, steal_percent, ..HostDelays::default() };
        lock(&self.local_report).delays = Some(delays);
    }

    pub fn record_snapshot_success(&self, at_ms: u64) {
        let mut report = lock(&self.local_report);
        report.snapshot_at_ms = at_ms;
        report.snapshot_failure.clear();
    }

    pub fn record_snapshot_failure(&self, reason: String) {
        lock(&self.local_report).snapshot_failure = reason;
    }

    /// Records another manager's report.
    pub fn record_peer_report(&self, id: NodeId, health: ManagerWellbeing) {
        lock(&self.peer_reports).insert(id, (Instant::now(), health));
    }

    /// Returns the latest report of another manager, with the age of its overload brought up to date.
    pub fn peer_report(&self, id: NodeId) -> ManagerWellbeing {
        let Some((received_at, mut health)) = lock(&self.peer_reports).get(&id).cloned() else {
            return ManagerWellbeing::default();
        };
        let age = |age_ms| reportable_age_ms(received_at.elapsed() + Duration::from_millis(age_ms));
        health.busy_age_ms = health.busy_age_ms.and_then(age);
        health
    }

    /// Drops the reports of managers that are no longer in the Raft group.
    pub fn retain_members(&self, is_member: impl Fn(NodeId) -> bool) {
        lock(&self.peer_reports).retain(|id, _| is_member(*id));
    }

    pub fn set_leader_since(&self, since: Option<Instant>, state: &State) {
        *lock(&self.leader_since) = since;
        *lock(&self.warnings) =
            since.map(|now| LeaderWarnings::inherit(state, now)).unwrap_or_default();
    }

    pub fn leader_since(&self) -> Option<Instant> {
        *lock(&self.leader_since)
    }

    /// Sets or clears a warning about the whole cluster. Returns whether that changed it.
    pub fn set_warning(&self, kind: WarningKind, text: Option<String>) -> bool {
        lock(&self.warnings).set(kind, text)
    }

    pub fn warnings(&self) -> Vec<ClusterWarning> {
        lock(&self.warnings).list(Instant::now())
    }
}

/// Converts the age of an overload to milliseconds, or returns `None` if it is too old to be reported.
fn reportable_age_ms(age: Duration) -> Option<u64> {
    u64::try_from(age.as_millis()).ok().filter(|_| age < OVERLOAD_REPORT_WINDOW)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_tracks_overload_of_any_manager() {
        let (follower, leader) = (HealthTracker::default(), HealthTracker::default());
        let tick_late = |manager: &HealthTracker| {
            manager.record_tick(Instant::now().checked_sub(Duration::from_secs(1)).unwrap());
            assert!(manager.record_tick(Instant::now() + OVERLOAD_REPORT_WINDOW));
        };
        let grace_deadline =
            |manager: &HealthTracker| manager.overload_grace_deadline(Duration::ZERO);
        assert_eq!((grace_deadline(&follower), follower.own_report().busy_age_ms), (None, None));
        tick_late(&follower);
        let on_follower = grace_deadline(&follower).unwrap();
        leader.record_peer_report(NodeId(2), follower.own_report());
        let on_leader = grace_deadline(&leader).unwrap();
        assert!(on_leader >= on_follower && on_leader <= Instant::now());
        assert!(
            leader.overload_grace_deadline(OVERLOAD_REPORT_WINDOW).unwrap()
                >= on_leader + Duration::from_secs(1)
        );
        assert!(leader.peer_report(NodeId(2)).busy_age_ms.is_some());
        assert_eq!(leader.own_report().busy_age_ms, None, "the leader itself was not overloaded");

        tick_late(&leader);
        assert!(grace_deadline(&leader) > Some(on_leader), "the latest overload applies");
        leader.record_peer_report(NodeId(2), HealthTracker::default().own_report());
        assert_eq!(leader.peer_report(NodeId(2)).busy_age_ms, None);
    }
}
