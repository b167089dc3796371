//! Looks after the data of volumes: ends moves that wait for a node that is down, and proposes what protects it.

use std::time::{Duration, Instant};

use cluster_model::{Command, State};
use cluster_planner::Now;

use super::alerts::Alerting;
use super::state_backup::StateBackups;
use crate::context::Context;
use crate::ids::mint;

/// Short compared with the time until a node counts as down.
const PERIOD: Duration = Duration::from_secs(1);

pub async fn run(context: Context) -> anyhow::Result<()> {
    let leads_since = Instant::now();
    let mut state_backups = StateBackups::default();
    let mut alerting = Alerting::default();
    let mut earlier = context.raft.view().state;
    loop {
        tokio::time::sleep(PERIOD).await;
        let view = context.raft.view();
        state_backups.look(&context, &view);
        alerting.look(&context, &view.state);
        let state = view.state;
        for command in cluster_planner::transfers::stranded(&state, context.clock.now_ms()) {
            match context.propose(command).await {
                Ok(_) => tracing::info!("data of volumes stays where it is: a node went down"),
                Err(failure) => tracing::warn!(reason = %failure, "a move of data is not ended"),
            }
        }
        protect(&context, &state, leads_since).await;
        let current = context.raft.view().state;
        record_called_off_takeovers(&context, &earlier, &current).await;
        earlier = current;
    }
}

/// Best effort: the event is missing if the leader changes at this moment.
async fn record_called_off_takeovers(context: &Context, earlier: &State, current: &State) {
    let at_ms = context.clock.now_ms();
    let events = cluster_planner::data::called_off_takeovers(earlier, current, at_ms);
    if events.is_empty() || current.events().is_none() {
        return;
    }
    if let Err(failure) = context.propose(Command::RecordEvents { events, at_ms }).await {
        tracing::warn!(reason = %failure, "failed to record that a takeover was called off");
    }
}

async fn protect(context: &Context, state: &State, leads_since: Instant) {
    let clock = context.clock.reading();
    let (date_ms, leads_since_ms) = (context.clock.date_ms(), clock.at_ms(leads_since));
    let now = Now { ms: clock.now_ms(), date_ms, leads_since_ms, set: clock.set };
    for change in cluster_planner::data::plan(state, now, &mut mint) {
        tracing::debug!(?change, "data of a volume is looked after");
        if let Err(failure) = Box::pin(context.change_data(change)).await {
            tracing::debug!(reason = %failure, "a change for the data of a volume came too late");
        }
    }
}
