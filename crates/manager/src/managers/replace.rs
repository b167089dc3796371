//! If enabled, the leader promotes spares (non-voting managers) to replace voters that have been unreachable for too
//! long.
//!
//! The planner decides from the current peer status on each check.

use std::time::{Duration, Instant};

use cluster_model::alerts::WarningKind;
use cluster_planner::managers::{VoterReplacement, plan_replacement};

use super::member_status;
use crate::context::ManagerContext;

/// Interval between checks of the managers.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A longer gap between checks means that this process was stalled. The check is then skipped, because messages from
/// peers may still be unread, which would make healthy voters look unreachable.
const STALL_THRESHOLD: Duration = Duration::from_secs(4);

pub async fn run(context: ManagerContext) -> anyhow::Result<()> {
    let mut last_check = Instant::now();
    loop {
        tokio::time::sleep_until(context.clock.next_tick(CHECK_INTERVAL)).await;
        let stalled = last_check.elapsed() > STALL_THRESHOLD;
        last_check = Instant::now();
        if !stalled {
            replace_dead_voter(&context).await;
        }
    }
}

async fn replace_dead_voter(context: &ManagerContext) {
    let state = context.raft.view().state;
    let Some(cluster) = state.cluster() else { return };
    let health = &context.health;
    let members = context.raft.members();
    health.retain_members(|id| members.iter().any(|member| member.id == id));
    let Some(peers) = member_status::peer_statuses(context) else { return };
    let name_of =
        |id| peers.iter().find(|peer| peer.id == id).map_or("", |peer| peer.name.as_str());
    match plan_replacement(&peers, cluster.maintenance.replace_dead_after_ms) {
        VoterReplacement::NotNeeded { .. } => {
            health.set_warning(WarningKind::ManagerNotReplaced, None);
        }
        VoterReplacement::Blocked(message) => {
            if health.set_warning(WarningKind::ManagerNotReplaced, Some(message.clone())) {
                tracing::warn!(reason = message, "not replacing a dead manager");
            }
        }
        VoterReplacement::Swap { promote, demote } => {
            health.set_warning(WarningKind::ManagerNotReplaced, None);
            match context.raft.swap_voter(promote, demote).await {
                Ok(index) => tracing::warn!(
                    promoted = name_of(promote),
                    demoted = name_of(demote),
                    index,
                    "replaced a dead manager with a spare"
                ),
                Err(error) => {
                    tracing::warn!(error = %error, "failed to replace a dead manager");
                }
            }
        }
    }
}
