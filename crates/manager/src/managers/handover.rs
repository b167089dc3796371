//! Leadership transfer. A leader transfers leadership before it stops, so that no write has to wait for an election. It
//! also does so after another manager's address has changed, because only a new leader uses the new address.

use crate::context::ManagerContext;

/// Transfers leadership if this manager is the leader and another voter can take over. Logs the result.
pub async fn transfer_if_leader(context: &ManagerContext) {
    if !context.raft.leadership().borrow().this_node_leads_and_caught_up {
        return;
    }
    transfer_leadership(context).await;
}

/// Transfers leadership to the reachable voter with the longest log.
pub async fn transfer_leadership(context: &ManagerContext) {
    match context.raft.hand_over_leadership().await {
        Some(leader) => tracing::info!(%leader, "transferred leadership"),
        None => tracing::info!("no voter is available for a leadership transfer"),
    }
}
