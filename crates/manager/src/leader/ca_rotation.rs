//! Advances a CA rotation through its phases.

use std::time::Duration;

use cluster_model::Command;

use crate::context::ManagerContext;

/// Interval at which an unfinished phase is retried if the state does not change.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

pub async fn run(context: ManagerContext) -> anyhow::Result<()> {
    let mut applied_states = context.raft.subscribe_applied();
    applied_states.mark_changed();
    loop {
        tokio::select! {
            changed = applied_states.changed() => changed?,
            () = tokio::time::sleep(RETRY_INTERVAL) => {}
        }
        let state = context.raft.view().state;
        let now_ms = context.clock.now_ms();
        let Some(step) = cluster_planner::ca_rotation::plan(&state, now_ms) else { continue };
        match context.propose(Command::Secure(step)).await {
            Ok(_) => {
                let phase =
                    context.raft.view().state.ca_rotation().map(|rotation| rotation.phase.as_str());
                tracing::info!(phase = phase.unwrap_or("done"), "advanced the CA rotation");
            }
            Err(failure) => {
                tracing::warn!(reason = %failure, "failed to advance the CA rotation");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }
}
