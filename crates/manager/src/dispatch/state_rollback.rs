//! Detects that the state is older than the assignments of a worker. That happens when the only manager is restored from
//! a provider's backup, so that no other manager can refuse its log.

use std::sync::OnceLock;

use cluster_model::NodeId;
use cluster_model::alerts::{ClusterWarning, WarningKind};
use cluster_raft::StateView;
use cluster_wire::dispatch::RECOVERY_TERM_GAP;

/// The name of the first worker that had newer assignments. It is kept until the manager stops, as a recovery requires.
#[derive(Default)]
pub struct StateRollback(OnceLock<String>);

impl StateRollback {
    /// Compares the stamp of a worker's assignments with a view that has every committed entry.
    pub fn check(&self, view: &StateView, node: NodeId, (term, version): (u64, u64)) {
        let was_recovered = view.term >= term.saturating_add(RECOVERY_TERM_GAP);
        if version > view.applied_index
            && !was_recovered
            && let Some(node) = view.state.node(node)
            && self.0.set(node.name.clone()).is_ok()
        {
            tracing::error!(
                node = node.name,
                version,
                "a worker has assignments that are newer than the state"
            );
        }
    }

    pub fn warning(&self) -> Option<ClusterWarning> {
        let text = format!(
            "the manager has an older state than {} has received, so its disk was restored from a backup; services and \
             volume moves since then are forgotten; recover from this manager now (docs/guides/recovery.md)",
            self.0.get()?
        );
        Some(ClusterWarning::new(WarningKind::StateRolledBack, "", text))
    }
}
