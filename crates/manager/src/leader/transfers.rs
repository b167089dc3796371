//! Ends moves of volumes' data that wait for a node that is down.

use std::time::Duration;

use crate::context::Context;

/// Short compared with the time until a node counts as down.
const PERIOD: Duration = Duration::from_secs(1);

pub async fn run(context: Context) -> anyhow::Result<()> {
    loop {
        tokio::time::sleep(PERIOD).await;
        let state = context.raft.view().state;
        for command in cluster_planner::transfers::stranded(&state, context.clock.now_ms()) {
            match context.propose(command).await {
                Ok(_) => tracing::info!("data of volumes stays where it is: a node went down"),
                Err(failure) => tracing::warn!(reason = %failure, "a move of data is not ended"),
            }
        }
    }
}
