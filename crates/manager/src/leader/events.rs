//! Starts the event history, and records the events that no command causes.

use std::time::Duration;

use cluster_model::Command;
use cluster_model::monitoring::MonitoringChange;

use crate::context::Context;

const PERIOD: Duration = Duration::from_secs(1);
/// A look at more waiting tasks would hold up the thread that serves workers.
const WAITING_FEW: usize = 1000;

pub async fn run(context: Context, term: u64) -> anyhow::Result<()> {
    loop {
        if let Err(failure) = look(&context, term).await {
            tracing::debug!(reason = %failure, "events are recorded later");
        }
        tokio::time::sleep(PERIOD).await;
    }
}

async fn look(context: &Context, term: u64) -> Result<(), cluster_wire::Failure> {
    let at_ms = context.clock.now_ms();
    let begin = Command::ChangeMonitoring { change: MonitoringChange::BeginEvents, at_ms };
    let state = context.raft.view().state;
    if state.cluster().is_some() && state.events().is_none() {
        context.propose(begin).await?;
    }
    let state = context.raft.view().state;
    let (is_long, leader) = (state.unassigned_tasks().nth(WAITING_FEW).is_some(), context.node_id);
    let find = move || cluster_planner::events::unrecorded(&state, leader, term, at_ms);
    let events =
        if is_long { context.background.run(find).await.unwrap_or_default() } else { find() };
    if !events.is_empty() {
        context.propose(Command::RecordEvents { events, at_ms }).await?;
    }
    Ok(())
}
