//! Removes expired branches.

use std::time::{Duration, Instant};

use crate::context::ManagerContext;

const INTERVAL: Duration = Duration::from_secs(1);

pub async fn run(context: ManagerContext) -> anyhow::Result<()> {
    let leader_since = Instant::now();
    loop {
        tokio::time::sleep_until(context.clock.next_tick(INTERVAL)).await;
        let now = context.clock.reading().plan_time(context.clock.wall_clock_ms(), leader_since);
        for command in cluster_planner::branches::plan(&context.raft.view().state, now) {
            if let Err(failure) = context.propose(command).await {
                tracing::debug!(reason = %failure, "failed to remove a branch");
            }
        }
    }
}
