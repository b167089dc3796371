//! Tracks the active faults of each node, and the time since its last fault.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use cluster_daemon::lock;

/// Fault state of all nodes, shared by the fault injector and the checkers.
#[derive(Debug)]
pub struct FaultTracker {
    started_at: Instant,
    nodes: Mutex<BTreeMap<String, NodeFaults>>,
}

#[derive(Clone, Copy, Debug)]
struct NodeFaults {
    active: u32,
    changed_at: Instant,
}

impl FaultTracker {
    pub fn new() -> Self {
        Self { started_at: Instant::now(), nodes: Mutex::default() }
    }

    /// Records that a fault was injected on the node.
    pub fn begin_fault(&self, node: &str) {
        self.update(node, |state| state.active += 1);
    }

    /// Records that one of the node's faults was reverted.
    pub fn end_fault(&self, node: &str) {
        self.update(node, |state| state.active = state.active.saturating_sub(1));
    }

    /// Returns the time since the node's last fault was reverted, or zero while a fault is active.
    pub fn time_since_fault(&self, node: &str) -> Duration {
        let nodes = lock(&self.nodes);
        match nodes.get(node) {
            Some(state) if state.active > 0 => Duration::ZERO,
            Some(state) => state.changed_at.elapsed(),
            None => self.started_at.elapsed(),
        }
    }

    /// Returns whether the node has an active fault.
    pub fn has_active_fault(&self, node: &str) -> bool {
        let nodes = lock(&self.nodes);
        nodes.get(node).is_some_and(|state| state.active > 0)
    }

    fn update(&self, node: &str, update: impl FnOnce(&mut NodeFaults)) {
        let mut nodes = lock(&self.nodes);
        let initial = NodeFaults { active: 0, changed_at: Instant::now() };
        let state = nodes.entry(node.to_owned()).or_insert(initial);
        update(state);
        state.changed_at = Instant::now();
    }
}

impl Default for FaultTracker {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_recovers_when_all_faults_have_ended() {
        let tracker = FaultTracker::new();
        tracker.begin_fault("n");
        tracker.begin_fault("n");
        tracker.end_fault("n");
        assert!(tracker.has_active_fault("n"));
        assert_eq!(tracker.time_since_fault("n"), Duration::ZERO);
        tracker.end_fault("n");
        assert!(!tracker.has_active_fault("n"));
        assert!(tracker.time_since_fault("n") < Duration::from_secs(5));
    }
}
