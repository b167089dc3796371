//! Starts the event history, and records the events that no command causes.

use std::time::Duration;

use cluster_model::Command;
use cluster_model::monitoring::MonitoringChange;

use crate::context::ManagerContext;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// With more unassigned tasks than this, the scan runs in the background, so that it does not block the thread that
/// serves workers.
const MAX_INLINE_TASKS: usize = 1000;

pub async fn run(context: ManagerContext, term: u64) -> anyhow::Result<()> {
    loop {
        if let Err(failure) = record_events(&context, term).await {
            tracing::debug!(reason = %failure, "failed to record events; will retry");
        }
        tokio::time::sleep_until(context.clock.next_tick(POLL_INTERVAL)).await;
    }
}

async fn record_events(context: &ManagerContext, term: u64) -> Result<(), cluster_wire::ApiError> {
    let at_ms = context.clock.now_ms();
    let begin_history = Command::ChangeMonitoring { change: MonitoringChange::BeginEvents, at_ms };
    let state = context.raft.view().state;
    if state.cluster().is_some() && state.events().is_none() {
        context.propose(begin_history).await?;
    }
    let state = context.raft.view().state;
    let (is_expensive, leader) =
        (state.unassigned_tasks().nth(MAX_INLINE_TASKS).is_some(), context.node_id);
    let find_events =
        move || cluster_planner::events::unrecorded_events(&state, leader, term, at_ms);
    let events = if is_expensive {
        context.background_executor.run(find_events).await.unwrap_or_default()
    } else {
        find_events()
    };
    if !events.is_empty() {
        context.propose(Command::RecordEvents { events, at_ms }).await?;
    }
    Ok(())
}
