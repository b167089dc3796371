//! How each manager is doing: its version, its scheduled snapshots, and whether it is busy. In memory only: each
//! knows its own, and followers report it to the leader with their live nodes.

mod busy;

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use cluster_daemon::lock;
use cluster_model::NodeId;
use cluster_model::alerts::{Warning, WarningKind};
use cluster_pb::control::v1::DiskSpace;
use cluster_pb::peer::v1::ManagerWellbeing;

use self::busy::{Busy, Lateness};

/// For this long a manager reports that it was busy.
const BUSY_REPORTED: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct Wellbeing {
    own: Mutex<ManagerWellbeing>,
    /// With the time of their report.
    others: Mutex<BTreeMap<NodeId, (Instant, ManagerWellbeing)>>,
    /// Since when this manager leads, if it does.
    leads_since: Mutex<Option<Instant>>,
    /// The warnings of the leader's loops.
    warnings: Mutex<BTreeMap<WarningKind, String>>,
    turns: Mutex<Lateness>,
}

impl Wellbeing {
    /// This manager's own.
    pub fn own(&self) -> ManagerWellbeing {
        let mut own = lock(&self.own).clone();
        own.version = env!("CARGO_PKG_VERSION").to_owned();
        let now = Instant::now();
        if let Some(Busy { last, late }) = lock(&self.turns).busy(now) {
            own.busy_age_ms = busy_age_ms(now.saturating_duration_since(last));
            own.busy_late_ms = u64::try_from(late.as_millis()).unwrap_or(u64::MAX);
        }
        own
    }

    /// What has its turn now has its next at `due`, if there is time. Returns whether this one came late.
    pub fn next_turn(&self, due: Instant) -> bool {
        lock(&self.turns).next(Instant::now(), due)
    }

    /// Until when the silence of workers may be the doing of busy managers, this or others.
    pub fn in_doubt_until(&self, grace: Duration) -> Option<Instant> {
        let own = lock(&self.turns).busy(Instant::now());
        let others = lock(&self.others);
        let others = others.values().filter_map(|(reported, wellbeing)| {
            let age = Duration::from_millis(wellbeing.busy_age_ms?);
            let late = Duration::from_millis(wellbeing.busy_late_ms);
            Some(Busy { last: reported.checked_sub(age)?, late })
        });
        own.into_iter().chain(others).map(|busy| busy.in_doubt_until(grace)).max()
    }

    pub fn disk_measured(&self, disk: Option<DiskSpace>) {
        lock(&self.own).disk = disk;
    }

    pub fn snapshot_written(&self, at_ms: u64) {
        let mut own = lock(&self.own);
        own.snapshot_at_ms = at_ms;
        own.snapshot_failure.clear();
    }

    pub fn snapshot_failed(&self, why: String) {
        lock(&self.own).snapshot_failure = why;
    }

    /// Records another manager's report.
    pub fn reported(&self, id: NodeId, wellbeing: ManagerWellbeing) {
        lock(&self.others).insert(id, (Instant::now(), wellbeing));
    }

    pub fn of(&self, id: NodeId) -> ManagerWellbeing {
        let Some((reported, mut wellbeing)) = lock(&self.others).get(&id).cloned() else {
            return ManagerWellbeing::default();
        };
        let age = |age_ms| busy_age_ms(reported.elapsed() + Duration::from_millis(age_ms));
        wellbeing.busy_age_ms = wellbeing.busy_age_ms.and_then(age);
        wellbeing
    }

    /// Drops what is known of managers that are no longer in the group.
    pub fn retain(&self, known: impl Fn(NodeId) -> bool) {
        lock(&self.others).retain(|id, _| known(*id));
    }

    pub fn leads(&self, since: Option<Instant>) {
        *lock(&self.leads_since) = since;
        lock(&self.warnings).clear();
    }

    pub fn leads_since(&self) -> Option<Instant> {
        *lock(&self.leads_since)
    }

    /// Sets or clears a warning about the whole cluster. Returns whether that changed it.
    pub fn set_warning(&self, kind: WarningKind, text: Option<String>) -> bool {
        let mut warnings = lock(&self.warnings);
        let previous = match &text {
            Some(text) => warnings.insert(kind, text.clone()),
            None => warnings.remove(&kind),
        };
        previous != text
    }

    pub fn warnings(&self) -> Vec<Warning> {
        lock(&self.warnings).iter().map(|(kind, text)| Warning::new(*kind, "", text)).collect()
    }
}

/// How long ago it was busy, unless that is past.
fn busy_age_ms(age: Duration) -> Option<u64> {
    u64::try_from(age.as_millis()).ok().filter(|_| age < BUSY_REPORTED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leader_knows_when_any_manager_was_busy() {
        let (follower, leader) = (Wellbeing::default(), Wellbeing::default());
        let late = |manager: &Wellbeing| {
            manager.next_turn(Instant::now().checked_sub(Duration::from_secs(1)).unwrap());
            assert!(manager.next_turn(Instant::now() + BUSY_REPORTED));
        };
        let in_doubt_until = |manager: &Wellbeing| manager.in_doubt_until(Duration::ZERO);
        assert_eq!((in_doubt_until(&follower), follower.own().busy_age_ms), (None, None));
        late(&follower);
        let busy = in_doubt_until(&follower).unwrap();
        leader.reported(NodeId(2), follower.own());
        let known = in_doubt_until(&leader).unwrap();
        assert!(known >= busy && known <= Instant::now());
        assert!(leader.in_doubt_until(BUSY_REPORTED).unwrap() >= known + Duration::from_secs(1));
        assert!(leader.of(NodeId(2)).busy_age_ms.is_some());
        assert_eq!(leader.own().busy_age_ms, None, "its own turns are another matter");

        late(&leader);
        assert!(in_doubt_until(&leader) > Some(known), "the latest counts");
        leader.reported(NodeId(2), Wellbeing::default().own());
        assert_eq!(leader.of(NodeId(2)).busy_age_ms, None);
    }
}
