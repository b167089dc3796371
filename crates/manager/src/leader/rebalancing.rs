//! The loop that moves replicas which share a node to an emptier one.

use std::time::Duration;

use cluster_model::{Command, TaskId};
use cluster_planner::rebalance::{AutoRebalancer, TaskMove};
use cluster_wire::ApiError;

use crate::context::ManagerContext;
use crate::ids::random_id;

const INTERVAL: Duration = Duration::from_secs(10);

pub async fn run(context: ManagerContext) -> anyhow::Result<()> {
    let mut rebalancer = AutoRebalancer::new(context.clock.now_ms());
    loop {
        tokio::time::sleep_until(context.clock.next_tick(INTERVAL)).await;
        let (state, now_ms) = (context.raft.view().state, context.clock.now_ms());
        let search =
            context.background_executor.run(move || (rebalancer.plan(&state, now_ms), rebalancer));
        let next;
        (next, rebalancer) = search.await?;
        if let Some(next) = next
            && let Err(failure) = start_move(&context, &next).await
        {
            tracing::debug!(reason = %failure, "failed to start a move for rebalancing");
        }
    }
}

/// The command is the managers' own, because users have no right to plans.
pub async fn start_move(context: &ManagerContext, next: &TaskMove) -> Result<(), ApiError> {
    let command = Command::Plan {
        at_ms: context.clock.now_ms(),
        changes: vec![next.start(TaskId(random_id()))],
    };
    crate::store::propose(&context.raft, command).await.map(drop)
}
