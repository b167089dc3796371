//! Autoscaling by the number of in-flight requests: scales up at once and down slowly.
//!
//! A service keeps the peak number of replicas that it needed in the last five minutes. Each manager holds that
//! history in memory, and initializes it with the current replicas, so it does not scale down in its first five minutes.
//!
//! A service with a minimum of 0 also *sleeps*: it scales to zero once it has been idle for long enough, and to one
//! replica at the next request.

mod sleep;

use std::collections::{BTreeMap, VecDeque};

use cluster_model::ingress::IngressChange;
use cluster_model::{Service, ServiceId, State};

/// Duration for which a peak in demand prevents scaling down.
pub const STABILIZATION_WINDOW_MS: u64 = 5 * 60_000;
/// Minimum time between two scale-down steps, so that the remaining tasks show whether they keep up.
pub const SCALE_DOWN_INTERVAL_MS: u64 = 10_000;

/// The autoscaler, with an in-memory history of each service's demand.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestAutoscaler {
    services: BTreeMap<ServiceId, DemandHistory>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct DemandHistory {
    /// Pairs of a time and the replicas needed then. Times increase and replica counts decrease, so the first entry is
    /// the peak.
    peaks: VecDeque<(u64, u32)>,
    /// The last observed number of replicas. `since_ms` is the time at which it changed.
    replicas: u32,
    since_ms: u64,
    /// The time since which the service could have slept, or `None` while it is in use.
    idle_since_ms: Option<u64>,
}

impl RequestAutoscaler {
    /// Returns the scaling changes that are due. `uptime_ms` must be monotonic; `at_ms` is only the timestamp of the
    /// changes. A service has an entry in `requests` while it is in use, even if its count is 0.
    pub fn plan(
        &mut self,
        state: &State,
        requests: &BTreeMap<ServiceId, u32>,
        uptime_ms: u64,
        at_ms: u64,
    ) -> Vec<IngressChange> {
        let mut previous = std::mem::take(&mut self.services);
        let mut changes = Vec::new();
        for service in state.routed_services() {
            let is_requested = requests.contains_key(&service.id);
            let requests = requests.get(&service.id).copied().unwrap_or(0);
            let Some(needed) = needed_replicas(state, service, requests) else { continue };
            let mut history = previous.remove(&service.id).unwrap_or_default();
            let from = service.replicas();
            let mut to = history.next_replicas(from, needed, uptime_ms);
            if let Some(policy) = service.scaling().filter(|policy| policy.can_sleep()) {
                let is_in_use = is_requested || sleep::must_be_awake(state, service, at_ms);
                if from > 0 && sleep::has_exited(state, service) {
                    to = 0;
                } else if is_in_use {
                    history.idle_since_ms = None;
                } else {
                    let idle_ms = uptime_ms - *history.idle_since_ms.get_or_insert(uptime_ms);
                    if from == 0 || idle_ms >= policy.idle_timeout_ms() {
                        to = 0;
                    }
                }
            }
            if to != from {
                changes.push(IngressChange::Scale {
                    service: service.id,
                    from,
                    to,
                    requests,
                    at_ms,
                });
            }
            self.services.insert(service.id, history);
        }
        changes
    }
}

/// Returns the number of replicas that the requests need while the service is awake, or `None` if the service does not autoscale.
fn needed_replicas(state: &State, service: &Service, requests: u32) -> Option<u32> {
    let scaling = service.scaling()?;
    let needed = scaling.clamp_replicas(requests.div_ceil(scaling.requests_per_replica.max(1)));
    // If requests pile up because no task is serving, more replicas would not help.
    let none_serving =
        || !state.tasks_of_service(service.id).any(|task| crate::budget::is_healthy(state, task));
    let needed =
        if needed > service.replicas() && none_serving() { service.replicas() } else { needed };
    Some(needed.max(1))
}

impl DemandHistory {
    fn next_replicas(&mut self, replicas: u32, needed: u32, now_ms: u64) -> u32 {
        // Any increase counts as demand, including a user's manual change and the count that a new leader finds.
        if replicas > self.replicas {
            self.record_demand(replicas, now_ms);
        }
        if replicas != self.replicas {
            (self.replicas, self.since_ms) = (replicas, now_ms);
        }
        self.record_demand(needed, now_ms);
        self.peaks.retain(|(at_ms, _)| now_ms - at_ms < STABILIZATION_WINDOW_MS);
        let peak = self.peaks.front().map_or(needed, |(_, needed)| *needed);
        let may_step_down = peak < replicas && now_ms - self.since_ms >= SCALE_DOWN_INTERVAL_MS;
        needed.max(replicas - u32::from(may_step_down))
    }

    fn record_demand(&mut self, needed: u32, now_ms: u64) {
        self.peaks.retain(|(_, earlier)| *earlier > needed);
        self.peaks.push_back((now_ms, needed));
    }
}
