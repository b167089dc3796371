//! Computes the endpoints version that all live workers have acknowledged, so that a task that was removed from the
//! load balancers gets its stop signal only when no worker sends traffic to it any more.
//!
//! When a task leaves the endpoints, `apply` records the log index on the task. Workers acknowledge the endpoints
//! version that they use, and the leader publishes the lowest one. A version that changes none of a worker's entries
//! counts as acknowledged. The stop signal is sent when the lowest version reaches the task's index. A fixed delay
//! would be slow and still a guess, and replicating the acknowledgements would add a log entry per worker and change.

use std::time::{Duration, Instant};

use cluster_model::{NodeState, State};

use crate::context::ManagerContext;

/// Minimum delay between passes. All workers acknowledge a change at about the same time, so their acknowledgements are
/// batched. The delay grows with the duration of a pass.
const DEBOUNCE: Duration = Duration::from_millis(2);

pub async fn run(context: ManagerContext) -> anyhow::Result<()> {
    let mut acks = context.dispatch.live_nodes.watch_acknowledged();
    let mut applied_states = context.raft.subscribe_applied();
    loop {
        let state = context.raft.view().state;
        let started = Instant::now();
        // Usually the latest version is already acknowledged, and the nodes need not be scanned.
        if context.dispatch.endpoints.version_acked_by_all() < state.endpoints_version() {
            publish_acked_version(&context, &state);
        }
        let delay = DEBOUNCE.max(started.elapsed() * 4);
        tokio::select! {
            changed = acks.changed() => changed?,
            // A node that went down no longer blocks the version from advancing.
            changed = applied_states.changed() => changed?,
        }
        tokio::time::sleep(delay).await;
    }
}

/// Publishes the version that all ready nodes have acknowledged.
fn publish_acked_version(context: &ManagerContext, state: &State) {
    let ready = state.nodes().filter(|node| node.state == NodeState::Ready).map(|node| node.id);
    let version = context.dispatch.live_nodes.acknowledged_by_all(ready);
    // Without any live worker, the current version counts as acknowledged.
    context.dispatch.endpoints.raise_acked_by_all(version.min(state.endpoints_version()));
}
