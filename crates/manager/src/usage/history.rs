//! The usage history of the cluster, its services and its workers, for the console's graphs.
//!
//! *Flow.* Every manager gathers the workers' regular reports every 10 s, and keeps its own history in memory. A
//! manager that starts copies the history from another, so a rolling upgrade keeps the graphs.
//! *On failure:* a value that was not measured is a gap. The history is lost if all managers stop at once.

mod series;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use cluster_daemon::lock;
use cluster_model::State;
use cluster_pb::control::v1::{GetHistoryResponse, HistoryPoint, InUse};
use cluster_pb::peer::v1::{CollectUsageRequest, CopyHistoryRequest, HistorySeries};
use cluster_wire::object;

use self::series::{SAMPLE_INTERVAL_MS, UsageSeries};
use super::aggregate::top_level_services;
use super::{ClusterUsage, gather, reports_usage};
use crate::context::ManagerContext;

/// The id of the cluster's own series. The other series have the id of their service or worker.
pub const CLUSTER_SERIES: u64 = 0;
/// Maximum number of series, which together take less than 16 MiB.
const MAX_SERIES: usize = 3_000;
const SERIES_PER_PAGE: usize = 100;
const COPY_ATTEMPTS: usize = 3;
const COPY_RETRY_DELAY: Duration = Duration::from_secs(1);
const PAGE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Default)]
pub struct UsageHistory(Mutex<BTreeMap<u64, UsageSeries>>);

impl UsageHistory {
    pub fn read(&self, id: u64, is_day: bool, now_ms: u64) -> GetHistoryResponse {
        lock(&self.0).get(&id).unwrap_or(&UsageSeries::default()).read(is_day, now_ms)
    }

    pub fn export_page(&self, first_id: u64) -> Vec<HistorySeries> {
        let all = lock(&self.0);
        all.range(first_id..).take(SERIES_PER_PAGE).map(|(id, series)| series.to_pb(*id)).collect()
    }

    /// Records one sample for each series, and drops all other series. If there are too many samples, those with the
    /// least CPU usage are left out.
    fn record(&self, at_ms: u64, mut samples: Vec<(u64, HistoryPoint)>) {
        let mut all = lock(&self.0);
        if samples.len() > MAX_SERIES {
            // An existing series counts as twice as busy, so that similar series do not keep displacing each other. It
            // also survives a gap.
            samples.sort_by_cached_key(|(id, sample)| {
                match (sample.cpu_microcores, all.contains_key(id)) {
                    _ if *id == CLUSTER_SERIES => Reverse(u64::MAX),
                    (Some(cpu), true) => Reverse(cpu.saturating_mul(2).saturating_add(1)),
                    (None, true) => Reverse(u64::MAX - 1),
                    (cpu, false) => Reverse(cpu.unwrap_or(0)),
                }
            });
            samples.truncate(MAX_SERIES);
        }
        let mut previous = std::mem::take(&mut *all);
        for (id, sample) in samples {
            all.entry(id)
                .or_insert(previous.remove(&id).unwrap_or_default())
                .record(at_ms, &sample);
        }
    }
}

pub async fn run(context: ManagerContext) {
    copy_from_another_manager(&context).await;
    loop {
        // Samples are taken in the middle of a step, so that jitter neither skips nor repeats a step.
        let phase_ms = (context.clock.now_ms() + SAMPLE_INTERVAL_MS / 2) % SAMPLE_INTERVAL_MS;
        tokio::time::sleep(Duration::from_millis(SAMPLE_INTERVAL_MS - phase_ms)).await;
        let (state, at_ms) = (context.raft.view().state, context.clock.now_ms());
        let node_ids =
            state.nodes().filter(|node| reports_usage(node)).map(|node| node.id.0).collect();
        let request = CollectUsageRequest { node_ids, services: true, ..Default::default() };
        let usage = gather(&context, &state, &request).await;
        let history = context.usage_history.clone();
        let record = move || history.record(at_ms, take_samples(&state, &usage));
        if let Err(error) = context.computations.usage_queries.run(record).await {
            tracing::debug!(reason = %error, "a sample of the usage history was skipped");
        }
    }
}

/// Copies the history of the manager that has recorded the most, because another may also have just started.
async fn copy_from_another_manager(context: &ManagerContext) {
    for _ in 0..COPY_ATTEMPTS {
        let (state, mut best, mut has_failed) = (context.raft.view().state, None, false);
        for manager in context.peers.other_managers(&state) {
            let first_page = download_history(context, &manager.address, 1).await;
            has_failed |= first_page.is_none();
            let samples = first_page
                .and_then(|page| page.get(&CLUSTER_SERIES).map(UsageSeries::recorded_steps));
            best = best.max(samples.map(|samples| (samples, &manager.address)));
        }
        if let Some((_, address)) = best
            && let Some(copy) =
                download_history(context, address, MAX_SERIES.div_ceil(SERIES_PER_PAGE)).await
        {
            *lock(&context.usage_history.0) = copy;
            tracing::info!(address, "usage history copied");
            return;
        }
        if best.is_none() && !has_failed {
            return;
        }
        tokio::time::sleep(COPY_RETRY_DELAY).await;
    }
}

/// Returns `None` if the manager does not respond, or runs a release without a history.
async fn download_history(
    context: &ManagerContext,
    address: &str,
    pages: usize,
) -> Option<BTreeMap<u64, UsageSeries>> {
    let mut peer = context.peers.shared_client(address).ok()?;
    let (mut copy, mut first_id) = (BTreeMap::new(), 0);
    for _ in 0..pages {
        let page = peer.copy_history(CopyHistoryRequest { first_id });
        let page = tokio::time::timeout(PAGE_TIMEOUT, page).await.ok()?.ok()?.into_inner().series;
        let Some(last) = page.last() else { break };
        first_id = last.id.saturating_add(1);
        copy.extend(page.into_iter().map(|series| (series.id, UsageSeries::from_pb(series))));
    }
    Some(copy)
}

fn take_samples(state: &State, usage: &ClusterUsage) -> Vec<(u64, HistoryPoint)> {
    let point = |in_use: Option<InUse>, ready_tasks| HistoryPoint {
        cpu_microcores: in_use.map(|in_use| in_use.cpu_microcores),
        memory_bytes: in_use.map(|in_use| in_use.memory_bytes),
        memory_permille: in_use.and_then(|in_use| in_use.memory_permille).map(u64::from),
        ready_tasks,
    };
    let (mut samples, mut all_ready) = (Vec::new(), 0);
    for service in top_level_services(state) {
        let total = usage.for_service(state, service);
        let ready = u64::from(object::count_tasks(state, service).running);
        all_ready += ready;
        let in_use = match total.in_use {
            _ if total.has_missing_reports => None,
            None if total.unmeasured_tasks == 0 => Some(InUse::default()),
            in_use => in_use,
        };
        samples.push((service.id.0, point(in_use, Some(ready))));
    }
    let (mut sum, mut reported, mut missing) = (InUse::default(), 0, 0);
    for node in state.nodes() {
        let machine = usage.for_node(node.id).and_then(|usage| usage.machine);
        samples.push((node.id.0, point(machine, None)));
        match &machine {
            Some(machine) => {
                cluster_wire::usage::add(&mut sum, machine);
                reported += 1;
            }
            None => missing += usize::from(reports_usage(node)),
        }
    }
    // A large cluster always lacks a few reports, but a sum that lacks many would look like a drop in load.
    let sum = (missing * 20 < reported).then_some(InUse { memory_permille: None, ..sum });
    samples.push((CLUSTER_SERIES, point(sum, Some(all_ready))));
    samples
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples(cpu: impl Fn(u64) -> u64) -> Vec<(u64, HistoryPoint)> {
        let sample =
            |id| (id, HistoryPoint { cpu_microcores: Some(cpu(id)), ..Default::default() });
        (0..=MAX_SERIES as u64).map(sample).collect()
    }

    #[test]
    fn least_busy_series_is_dropped_but_not_for_a_similar_one() {
        let history = UsageHistory::default();
        let has = |id: u64| lock(&history.0).contains_key(&id);
        history.record(0, samples(|id| 100 + id));
        assert!(has(CLUSTER_SERIES) && !has(1) && has(2));
        history.record(10_000, samples(|id| if id == 1 { 150 } else { 100 + id }));
        assert!(!has(1) && has(2));
        history.record(20_000, samples(|id| if id == 1 { 500 } else { 100 + id }));
        assert!(has(1) && !has(2));
        history.record(30_000, samples(|_| 0)[..2].to_vec());
        assert_eq!(lock(&history.0).len(), 2, "the series of removed objects are dropped");
    }
}
