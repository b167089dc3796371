//! Finds the gaps between a worker's heartbeats from which its [pause allowance](cluster_model::pause_allowance) is learned.
//!
//! A worker reports the pauses that it has noticed, also from before this session. A gap within the session counts too,
//! because the clock of a virtual machine may stop with it, unless this manager was stalled in that time. So does the
//! silence of a node that was declared down and returns without a restart.

use std::time::{Duration, Instant};

use cluster_model::pause_allowance::{DetectionTiming, NodePause, WORKER_STEPS_MS};
use cluster_model::{ClusterVersion, Command, Node, NodeState, State};

#[derive(Default)]
pub(super) struct GapTracker {
    /// The arrival of the last two heartbeats. Their gap is judged at the next one, when a stall of this manager is known.
    arrivals: [Option<Instant>; 2],
    /// The longest gap that has not been evaluated yet.
    longest: Duration,
}

impl GapTracker {
    pub fn on_heartbeat(
        &mut self,
        reported_gap_ms: u64,
        manager_resumed_at: Option<Instant>,
        now: Instant,
    ) {
        if let [Some(start), Some(end)] = self.arrivals
            && manager_resumed_at < Some(start)
        {
            self.longest = self.longest.max(end - start);
        }
        self.arrivals = [self.arrivals[1], Some(now)];
        self.longest = self.longest.max(Duration::from_millis(reported_gap_ms));
    }

    /// Records the silence of a node that is about to be marked as ready. `boot` is the start count of its worker.
    pub fn on_return(&mut self, state: &State, node: &Node, boot: u64, now_ms: u64) {
        let has_paused = node.state == NodeState::Down && node.description.boot == boot;
        if let Some(cluster) = state.cluster().filter(|_| has_paused) {
            let timeout_ms = cluster.lease_ms + cluster.node_allowance_ms(node, now_ms);
            let silence_ms = now_ms.saturating_sub(node.state_since_ms).saturating_add(timeout_ms);
            self.longest = self.longest.max(Duration::from_millis(silence_ms));
        }
    }

    /// Returns the command that stores the node's new allowance, if the gaps since the last call change it.
    pub fn take_command(
        &mut self,
        state: &State,
        node: &Node,
        now_ms: impl Fn() -> u64,
    ) -> Option<Command> {
        let gap_ms = u64::try_from(std::mem::take(&mut self.longest).as_millis()).ok()?;
        let cluster =
            state.cluster().filter(|_| gap_ms > 0 && state.version() >= ClusterVersion::V0_5)?;
        let timing = DetectionTiming {
            steps_ms: &WORKER_STEPS_MS,
            heartbeat_ms: cluster.heartbeat_period_ms,
            timeout_ms: cluster.lease_ms,
        };
        let allowance = node.pause_allowance.after_gap(gap_ms, now_ms(), timing)?;
        tracing::info!(node_id = %node.id, gap_ms, allowance_ms = allowance.ms, "a worker has paused");
        Some(Command::RecordPause(NodePause { node: node.id, allowance }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gap_counts_unless_this_manager_was_stalled() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        for (resumed_at, reported_ms, expected) in
            [(None, 0, 5), (Some(at(5)), 0, 0), (Some(at(5)), 7_000, 7)]
        {
            let mut gaps = GapTracker::default();
            for second in [0, 5, 6] {
                gaps.on_heartbeat(reported_ms, resumed_at, at(second));
            }
            assert_eq!(gaps.longest.as_secs(), expected);
        }
    }
}
