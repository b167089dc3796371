//! Caches the task counts of each service between list requests. With a million tasks, counting them all takes a fifth
//! of a second, and usually few services have changed.
//!
//! The dispatcher's `router` loop reports each state change to the cache. A request may have an older or newer view of
//! the state than that loop, so the request bypasses the cache for the services that differ between the two views.

use std::collections::{BTreeSet, HashMap};
use std::sync::Mutex;

use cluster_daemon::lock;
use cluster_model::{NodeId, Service, ServiceId, State, StateDiff};
use cluster_wire::object::{self, TaskCounts};

/// Maximum number of tasks that are scanned to find the services that a change affects. Beyond it, the whole cache is
/// invalidated, as happens when a manager starts or installs a snapshot.
const SCANNED_TASKS_MAX: usize = 50_000;

pub struct TaskCountCache {
    inner: Mutex<CountCacheInner>,
    /// A change that involves more tasks than this invalidates the counts of all services.
    scan_limit: usize,
}

#[derive(Default)]
struct CountCacheInner {
    /// The router's latest state. It is replaced on every change, so it keeps no old data in memory.
    state: State,
    /// The number of changes that the router has reported.
    generation: u64,
    /// The generation in which the whole cache was last invalidated.
    invalidated_at: u64,
    services: HashMap<ServiceId, CountEntry>,
}

#[derive(Clone, Copy, Default)]
struct CountEntry {
    counts: Option<TaskCounts>,
    /// The generation in which the service last changed.
    changed_at: u64,
}

impl Default for TaskCountCache {
    fn default() -> Self {
        Self::with_scan_limit(SCANNED_TASKS_MAX)
    }
}

impl TaskCountCache {
    pub(super) fn with_scan_limit(scan_limit: usize) -> Self {
        Self { inner: Mutex::default(), scan_limit }
    }

    /// Advances the cache from `before` to `state`, and invalidates the counts of the affected services. The router
    /// calls this.
    pub fn apply_changes(&self, before: &State, state: &State, changes: &StateDiff) {
        let affected = (scan_cost(before, state, changes) <= self.scan_limit)
            .then(|| affected_services(before, state, changes));
        let mut inner = lock(&self.inner);
        inner.generation += 1;
        inner.state = state.clone();
        let generation = inner.generation;
        let Some(affected) = affected else {
            inner.invalidated_at = generation;
            inner.services.clear();
            return;
        };
        for id in affected {
            match state.service(id) {
                Some(_) => {
                    inner.services.insert(id, CountEntry { counts: None, changed_at: generation })
                }
                None => inner.services.remove(&id),
            };
        }
    }

    pub fn reader<'a>(&'a self, view: &'a State) -> CountsReader<'a> {
        let (state, generation) = {
            let inner = lock(&self.inner);
            (inner.state.clone(), inner.generation)
        };
        let diverged = affected_services(&state, view, &view.changes(&state));
        CountsReader { cache: self, view, diverged, generation, computed: Vec::new(), misses: 0 }
    }
}

/// Reads the task counts of one view through the cache.
pub struct CountsReader<'a> {
    cache: &'a TaskCountCache,
    view: &'a State,
    /// The services whose counts may differ between the view and the router's state.
    diverged: BTreeSet<ServiceId>,
    /// The cache's generation when the reader was created.
    generation: u64,
    computed: Vec<(ServiceId, TaskCounts)>,
    /// The number of services whose tasks had to be counted.
    misses: usize,
}

impl CountsReader<'_> {
    pub fn get(&mut self, service: &Service) -> TaskCounts {
        if self.diverged.contains(&service.id) {
            return self.count(service);
        }
        let entry = lock(&self.cache.inner).services.get(&service.id).copied().unwrap_or_default();
        if let Some(counts) = entry.counts.filter(|_| entry.changed_at <= self.generation) {
            return counts;
        }
        let counts = self.count(service);
        self.computed.push((service.id, counts));
        counts
    }

    fn count(&mut self, service: &Service) -> TaskCounts {
        self.misses += 1;
        object::count_tasks(self.view, service)
    }

    /// Stores the computed counts in the cache, except for services that have changed in the meantime. Returns the
    /// number of cache misses.
    pub fn commit(self) -> usize {
        let mut inner = lock(&self.cache.inner);
        for (id, counts) in self.computed {
            if inner.state.service(id).is_none() {
                continue;
            }
            let invalidated_at = inner.invalidated_at;
            let entry = inner
                .services
                .entry(id)
                .or_insert(CountEntry { counts: None, changed_at: invalidated_at });
            if entry.changed_at <= self.generation {
                entry.counts = Some(counts);
            }
        }
        self.misses
    }
}

/// Returns the number of tasks that must be scanned to find the affected services.
fn scan_cost(old: &State, new: &State, changes: &StateDiff) -> usize {
    let tasks_on_node =
        |node: &NodeId| old.node_usage(*node).tasks.max(new.node_usage(*node).tasks) as usize;
    changes.tasks.len() + changes.nodes.iter().map(tasks_on_node).sum::<usize>()
}

/// Returns the services whose counts may differ, because the service, one of its tasks or one of their nodes changed.
fn affected_services(old: &State, new: &State, changes: &StateDiff) -> BTreeSet<ServiceId> {
    let mut affected: BTreeSet<ServiceId> = changes.services.iter().copied().collect();
    affected.extend(changes.tasks.iter().map(|change| change.service));
    for node in &changes.nodes {
        for state in [old, new] {
            affected.extend(state.services_of_node(*node));
        }
    }
    affected
}

#[cfg(test)]
mod tests {
    use rand::RngExt as _;

    use super::*;
    use crate::dispatch::random_cluster::RandomCluster;

    /// A reader returns correct counts even if its view is older or newer than the cache, or if the cache advances before
    /// the reader stores its results.
    #[test]
    fn cached_counts_match_the_view() {
        let (mut reads, mut misses) = (0, 0);
        for seed in 0..40 {
            let mut cluster = RandomCluster::new(seed);
            let mut cache_state = State::default();
            // With every second seed, some changes exceed the scan limit and invalidate the whole cache.
            let scan_limits = [usize::MAX, 3];
            let cache = TaskCountCache::with_scan_limit(
                scan_limits[usize::try_from(seed % 2).expect("0 or 1")],
            );
            let mut views: Vec<State> = Vec::new();
            for _ in 0..200 {
                cluster.apply_random_command();
                views.push(cluster.state.clone());
                let cache_advances = cluster.rng.random_bool(0.4);
                if cluster.rng.random_bool(0.3) {
                    // Older views are used too, because reads may be slow.
                    let age = cluster.rng.random_range(0..views.len().min(3));
                    let view = views[views.len() - 1 - age].clone();
                    let mut reader = cache.reader(&view);
                    for service in view.services() {
                        let actual = reader.get(service);
                        assert_eq!(actual, object::count_tasks(&view, service), "seed {seed}");
                        reads += 1;
                    }
                    if cache_advances {
                        cache.apply_changes(
                            &cache_state,
                            &cluster.state,
                            &cluster.state.changes(&cache_state),
                        );
                        cache_state = cluster.state.clone();
                    }
                    misses += reader.commit();
                } else if cache_advances {
                    cache.apply_changes(
                        &cache_state,
                        &cluster.state,
                        &cluster.state.changes(&cache_state),
                    );
                    cache_state = cluster.state.clone();
                }
            }
        }
        assert!(misses * 10 < reads * 9, "{misses} of {reads} services missed the cache");
    }
}
