//! Counts in-flight requests per service, for autoscaling. Each manager sums the counts of its own workers and reports
//! them to the leader. The counts never go through Raft: only the resulting replica counts do.
//!
//! A service that can sleep has an entry while it is in use, even if its count is 0.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cluster_daemon::lock;
use cluster_model::{NodeId, ServiceId};
use tokio::sync::watch;

/// Lifetime of a manager's report, which spans several report intervals. By the time the report of a lost manager
/// expires, its workers report to another manager.
const REPORT_TTL: Duration = Duration::from_secs(2);

pub type RequestCounts = BTreeMap<ServiceId, u32>;

#[derive(Default)]
pub struct LoadTable {
    /// The counts by session id. Sessions without in-flight requests have no entry.
    sessions: Mutex<HashMap<u64, RequestCounts>>,
    managers: Mutex<HashMap<NodeId, (Instant, RequestCounts)>>,
    /// The services whose task a user's command needs. An entry counts while a caller of [`Self::keep_awake`] shares it.
    kept_awake: Mutex<Vec<Arc<ServiceId>>>,
    activations: watch::Sender<()>,
    /// The totals that the leader has sent last. Leaders before 0.5.0 send none.
    leader_totals: Mutex<Option<RequestCounts>>,
}

impl LoadTable {
    /// Records a session's counts. They stay valid until its next report; a session that ends reports empty counts.
    pub fn set_session_counts(&self, session: u64, requests: RequestCounts) {
        let mut sessions = lock(&self.sessions);
        let has_new_service = has_new_service(sessions.get(&session), &requests);
        if requests.is_empty() {
            sessions.remove(&session)
        } else {
            sessions.insert(session, requests)
        };
        self.activations.send_if_modified(|()| has_new_service);
    }

    pub fn set_manager_counts(&self, manager: NodeId, requests: RequestCounts) {
        let mut managers = lock(&self.managers);
        managers.retain(|_, (at, _)| at.elapsed() < REPORT_TTL);
        let has_new_service =
            has_new_service(managers.get(&manager).map(|(_, old)| old), &requests);
        managers.insert(manager, (Instant::now(), requests));
        self.activations.send_if_modified(|()| has_new_service);
    }

    pub fn set_leader_totals(&self, totals: Option<RequestCounts>) {
        *lock(&self.leader_totals) = totals;
    }

    pub fn leader_totals(&self) -> Option<RequestCounts> {
        lock(&self.leader_totals).clone()
    }

    /// Counts the service as in use until the result is dropped.
    pub fn keep_awake(&self, service: ServiceId) -> Arc<ServiceId> {
        let guard = Arc::new(service);
        lock(&self.kept_awake).push(guard.clone());
        self.activations.send_replace(());
        guard
    }

    /// Returns a receiver that is notified when a service comes into use, so that a sleeping one is woken at once.
    pub fn watch_activations(&self) -> watch::Receiver<()> {
        self.activations.subscribe()
    }

    pub fn local_totals(&self) -> RequestCounts {
        let mut kept_awake = lock(&self.kept_awake);
        kept_awake.retain(|guard| Arc::strong_count(guard) > 1);
        let in_use = kept_awake.iter().map(|service| (**service, 0)).collect();
        lock(&self.sessions).values().fold(in_use, add_counts)
    }

    /// Returns the totals of the whole cluster. They are complete only on the leader.
    pub fn cluster_totals(&self) -> RequestCounts {
        let own = self.local_totals();
        let managers = lock(&self.managers);
        let fresh = managers.values().filter(|(at, _)| at.elapsed() < REPORT_TTL);
        fresh.map(|(_, requests)| requests).fold(own, add_counts)
    }
}

pub fn encode<T: FromIterator<(String, u32)>>(requests: RequestCounts) -> T {
    requests.into_iter().map(|(id, count)| (id.to_string(), count)).collect()
}

/// Decodes reported counts, and ignores keys that are not service ids.
pub fn decode(requests: impl IntoIterator<Item = (String, u32)>) -> RequestCounts {
    requests.into_iter().filter_map(|(id, count)| Some((id.parse().ok()?, count))).collect()
}

fn has_new_service(old: Option<&RequestCounts>, new: &RequestCounts) -> bool {
    new.keys().any(|service| old.is_none_or(|old| !old.contains_key(service)))
}

fn add_counts(mut sum: RequestCounts, more: &RequestCounts) -> RequestCounts {
    for (service, count) in more {
        let sum = sum.entry(*service).or_default();
        *sum = sum.saturating_add(*count);
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn totals_use_latest_report_of_each_source() {
        let (loads, web) = (LoadTable::default(), ServiceId(1));
        loads.set_session_counts(1, [(web, 100)].into());
        loads.set_session_counts(1, [(web, 3)].into());
        loads.set_session_counts(2, [(web, 4)].into());
        loads.set_manager_counts(NodeId(9), [(web, 10)].into());
        assert_eq!((loads.local_totals()[&web], loads.cluster_totals()[&web]), (7, 17));
        loads.set_session_counts(2, RequestCounts::new());
        assert_eq!(loads.cluster_totals()[&web], 13);
    }
}
