//! A leader that is stopping, or that no longer reaches a manager which the next leader will reach, hands over
//! first, so that no write has to wait for an election.

use crate::context::Context;

/// Hands over if this manager leads and another can take over; logs the result.
pub async fn before_stopping(context: &Context) {
    if !context.raft.leadership().borrow().this_node_leads_and_caught_up {
        return;
    }
    to_another(context).await;
}

/// Hands over to the responding voter with the longest log.
pub async fn to_another(context: &Context) {
    match context.raft.hand_over().await {
        Some(leader) => tracing::info!(%leader, "handed leadership over"),
        None => tracing::info!("nobody is there to hand leadership over to"),
    }
}
