//! Outlier detection: nodes and tasks that failed recently are tried last.

use std::time::{Duration, Instant};

use super::{Backend, BackendTable};

/// Identifies a node or task that failed recently.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(in crate::mesh) enum OutlierId {
    Node(String),
    Task(String),
}

#[derive(Debug)]
pub(super) struct OutlierState {
    failures: u32,
    pub expires_at: Instant,
}

/// Time for which a failed node stays an outlier. Normally the node's connection pool clears the mark earlier; this is
/// a fallback for nodes that no longer have a pool.
const NODE_OUTLIER_TTL: Duration = Duration::from_secs(60);

impl BackendTable {
    /// Returns whether the node is currently marked as unresponsive.
    pub fn is_unresponsive(&self, node_id: &str, now: Instant) -> bool {
        let node = self.outliers.get(&OutlierId::Node(node_id.to_owned()));
        node.is_some_and(|state| state.expires_at > now)
    }

    pub(super) fn is_outlier(&self, backend: &Backend, now: Instant) -> bool {
        if self.outliers.is_empty() {
            return false;
        }
        let ids =
            [OutlierId::Node(backend.node_id.clone()), OutlierId::Task(backend.task_id.clone())];
        ids.iter().any(|s| self.outliers.get(s).is_some_and(|s| s.expires_at > now))
    }

    /// Records a failure. A task is avoided with exponential back-off. A node is avoided until a ping from its
    /// connection pool succeeds.
    pub fn mark_outlier(&mut self, id: OutlierId, now: Instant) {
        let is_node = matches!(id, OutlierId::Node(_));
        let entry =
            self.outliers.entry(id).or_insert(OutlierState { failures: 0, expires_at: now });
        // Failures of concurrent connections count once.
        if entry.expires_at <= now {
            entry.failures += 1;
            entry.expires_at = now + self.backoff * (1 << (entry.failures - 1).min(3));
        }
        if is_node {
            entry.expires_at = now + NODE_OUTLIER_TTL;
        }
    }

    pub fn clear_outlier(&mut self, id: &OutlierId) {
        self.outliers.remove(id);
    }
}
