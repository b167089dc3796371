//! Limits the grace period that overloaded managers give a silent node.
//!
//! Without a limit, a lasting overload would hide a lost node forever. With a fixed limit, managers that need longer to
//! admit all workers would declare the last ones down. The limit therefore grows by the longest silence from which a
//! ready node has recently returned: it is extended while waiting workers return, and is reached once they stop.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use cluster_model::NodeId;

/// The limit while no node returns, and the time for which a return counts. Kubernetes gives every node 40 to 50 s.
pub const BASE_GRACE_LIMIT: Duration = Duration::from_secs(45);
const MAX_GRACE_LIMIT: Duration = Duration::from_secs(600);

#[derive(Default)]
pub struct GraceLimit {
    /// The time at which each ready node had last been seen, as of the previous update.
    last_seen: BTreeMap<NodeId, Instant>,
    /// The recent silences that nodes have returned from, each with the time of its update, oldest and longest first. A
    /// silence is dropped when a later one is at least as long.
    silences: VecDeque<(Instant, Duration)>,
}

impl GraceLimit {
    /// Takes the time at which each ready node was last seen, and returns the limit.
    pub fn update(&mut self, last_seen: BTreeMap<NodeId, Instant>, now: Instant) -> Duration {
        let silence = |(node, seen): (&NodeId, &Instant)| {
            Some(seen.saturating_duration_since(*self.last_seen.get(node)?))
        };
        let longest = last_seen.iter().filter_map(silence).max().unwrap_or_default();
        self.last_seen = last_seen;
        self.silences.retain(|(at, earlier)| *earlier > longest && now < *at + BASE_GRACE_LIMIT);
        self.silences.push_back((now, longest));
        let extension = self.silences.front().map_or(longest, |(_, silence)| *silence);
        MAX_GRACE_LIMIT.min(BASE_GRACE_LIMIT + extension)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the second in which the limit of a lost node is reached. All nodes fall silent at second 0, and the
    /// others return at the given seconds and then send a heartbeat every second.
    fn limit_reached_at(returns: &[u64]) -> Option<u64> {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let mut limit = GraceLimit::default();
        (0..1000).find(|second| {
            let seen = |returned: &u64| if second >= returned { at(*second) } else { start };
            let others = (1..).map(NodeId).zip(returns.iter().map(seen));
            let last_seen = others.chain([(NodeId(0), start)]).collect();
            start + limit.update(last_seen, at(*second)) <= at(*second)
        })
    }

    #[test]
    fn limit_is_reached_only_after_nodes_have_stopped_returning() {
        assert_eq!(limit_reached_at(&[]), Some(45));
        assert_eq!(limit_reached_at(&[0, 0]), Some(46), "heartbeats are no progress");
        assert_eq!(limit_reached_at(&[0, 30, 70, 110]), Some(155));
        assert_eq!(limit_reached_at(&[30, 200]), Some(75));
        let endless: Vec<u64> = (0..1000).step_by(30).collect();
        assert_eq!(limit_reached_at(&endless), Some(600));
    }

    #[test]
    fn later_return_still_counts_when_a_longer_silence_has_expired() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let mut limit = GraceLimit::default();
        let mut update = |seen: [u64; 2], now| {
            limit.update((1..).map(NodeId).zip(seen.map(at)).collect(), at(now)) - BASE_GRACE_LIMIT
        };
        update([0, 50], 50);
        assert_eq!(update([100, 50], 100).as_secs(), 100);
        assert_eq!(update([140, 140], 140).as_secs(), 100);
        assert_eq!(update([145, 145], 145).as_secs(), 90);
    }
}
