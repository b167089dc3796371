//! Distributes connections to a virtual IP over the service's tasks.
//!
//! The kernel picks a random bucket below N and looks up its task in a map. There is one map for each N, so that the
//! rules never change. A service uses the smallest map whose size is a multiple of its task count, or else the largest
//! map.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

/// Number of buckets per service in each map.
pub const MAP_SIZES: [usize; 4] = [1, 12, 60, 240];
const MAX_MAP_SIZE: usize = MAP_SIZES[MAP_SIZES.len() - 1];

/// The assignment of a service's buckets to its tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceBuckets {
    /// Index into [`MAP_SIZES`].
    pub map_index: usize,
    pub task_by_bucket: Vec<Ipv4Addr>,
}

/// Assigns buckets to tasks, or returns `None` if there are no tasks. If the tasks outnumber the buckets of the largest
/// map, a hash that includes the ID `node` selects a subset, so that different nodes use different tasks.
pub fn assign_buckets(node: &str, tasks: &BTreeSet<Ipv4Addr>) -> Option<ServiceBuckets> {
    let mut tasks: Vec<Ipv4Addr> = tasks.iter().copied().collect();
    if tasks.len() > MAX_MAP_SIZE {
        tasks.sort_by_cached_key(|task| crate::bridge::stable_hash(&format!("{node} {task}")));
        tasks.truncate(MAX_MAP_SIZE);
    }
    let count = tasks.len();
    if count == 0 {
        return None;
    }
    let even_fit = MAP_SIZES.iter().position(|size| size % count == 0);
    let map_index = even_fit.unwrap_or(MAP_SIZES.len() - 1);
    Some(ServiceBuckets {
        map_index,
        task_by_bucket: tasks.iter().cycle().take(MAP_SIZES[map_index]).copied().collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn buckets_for(count: u32) -> Option<ServiceBuckets> {
        assign_buckets("n", &(0..count).map(Ipv4Addr::from).collect())
    }

    #[test]
    fn buckets_are_distributed_evenly() {
        assert_eq!(buckets_for(0), None);
        for count in 1..=MAX_MAP_SIZE {
            let buckets = buckets_for(u32::try_from(count).unwrap()).unwrap();
            assert_eq!(buckets.task_by_bucket.len(), MAP_SIZES[buckets.map_index]);
            let bucket_count = |task: u32| {
                buckets
                    .task_by_bucket
                    .iter()
                    .filter(|bucket| **bucket == Ipv4Addr::from(task))
                    .count()
            };
            let bucket_counts = (0..u32::try_from(count).unwrap()).map(bucket_count);
            let (min, max) = (bucket_counts.clone().min().unwrap(), bucket_counts.max().unwrap());
            assert!(min >= 1 && max - min <= 1, "{count}: {min} to {max}");
        }
        assert_eq!(buckets_for(1).unwrap().map_index, 0);
        assert_eq!(buckets_for(3).unwrap().map_index, 1);
        assert_eq!(buckets_for(5).unwrap().map_index, 2);
    }

    #[test]
    fn nodes_select_different_subsets_of_large_services() {
        let tasks = (0..1000).map(Ipv4Addr::from).collect();
        let (one, other) =
            (assign_buckets("n1", &tasks).unwrap(), assign_buckets("n2", &tasks).unwrap());
        assert_eq!(one.task_by_bucket.len(), MAX_MAP_SIZE);
        assert_eq!(one, assign_buckets("n1", &tasks).unwrap());
        assert_ne!(one, other);
    }
}
