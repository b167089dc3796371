//! The loops that only the leader runs, such as planning, checking leases and collecting acknowledgements.
//!
//! Each term of leadership has one scope, which owns its async tasks. Losing leadership drops that scope, which stops
//! all its loops. A new leader plans only after it has applied all entries of earlier terms. The followers report their
//! live nodes to the leader. Loops whose waits must outlast a leader run on every manager, and act only on the leader. A node's *lease* is the time without a heartbeat after which the node is declared down.

mod acme;
pub mod alerts;
pub mod applied_log;
mod branches;
mod ca_rotation;
pub mod dns;
mod endpoint_acks;
mod events;
mod follow;
pub mod https;
mod image_backups;
mod image_copies;
mod liveness;
mod networks;
mod planning;
pub mod rebalancing;
mod report_live_nodes;
mod repository_keys;
mod scaling;
pub mod state_backup;
mod version;
mod volume_maintenance;
pub mod worker_wait;

use std::time::{Duration, Instant};

use cluster_daemon::{Backoff, Scope, SupervisedOutput};
use cluster_raft::LeadershipState;

use crate::context::ManagerContext;
use crate::managers::replace;

pub use acme::{decode_binding_key, rotate_account_keys};

/// Time that workers get to reconnect after a disaster recovery of the cluster: twice their longest back-off plus some
/// handshakes on a busy host.
const RECOVERY_GRACE_PERIOD: Duration = Duration::from_secs(20);
/// Longest election over which leases keep running. After a longer election the leases restart, because workers are
/// then in back-off and need time to reconnect.
const MAX_QUICK_ELECTION: Duration = Duration::from_secs(1);

/// Starts the leader's or the follower's loops on each leadership change, for as long as the manager runs. After a
/// recovery, workers get more time to reconnect before any of them is declared down.
pub async fn run(context: ManagerContext, scope: Scope, mut was_recovered: bool) {
    spawn_loop(
        &scope,
        "contact",
        &context,
        |ManagerContext { raft, dispatch, health, clock, .. }| async move {
            dispatch.leader_contact.run(&raft, &dispatch.sessions, &health, &clock).await
        },
    );
    spawn_loop(&scope, "applied log", &context, applied_log::run);
    spawn_loop(&scope, "scaling", &context, scaling::run);
    spawn_loop(&scope, "state backups and alerts", &context, run_backups_and_alerts);
    let mut leadership = context.raft.leadership();
    let mut active_role: Option<(LeadershipState, Scope)> = None;
    // When this manager noticed the loss of the last leader. It is `None` while there is a leader.
    let mut leader_lost_at: Option<Instant> = None;
    loop {
        let current = leadership.borrow_and_update().clone();
        let is_unchanged = active_role.as_ref().is_some_and(|(previous, _)| previous == &current);
        if !is_unchanged {
            // Dropping the scope of the role that ended stops all its loops.
            if let Some((_, role)) = active_role.take() {
                drop(role);
                leader_lost_at = Some(Instant::now());
            }
            let mut leases_start = lease_start(leader_lost_at, Instant::now());
            if was_recovered && current.this_node_leads_and_caught_up {
                leases_start = Instant::now() + RECOVERY_GRACE_PERIOD;
                was_recovered = false;
            }
            let leader_since = current.this_node_leads_and_caught_up.then(Instant::now);
            context.health.set_leader_since(leader_since, &context.raft.view().state);
            if let Some(role) = start_role(&context, &scope, &current, leases_start) {
                active_role = Some((current, role));
                leader_lost_at = None;
            }
        }
        if leadership.changed().await.is_err() {
            return;
        }
    }
}

async fn run_backups_and_alerts(context: ManagerContext) {
    let (mut state_backups, mut alert_loop) =
        (state_backup::StateBackups::default(), alerts::AlertLoop::default());
    loop {
        tokio::time::sleep_until(context.clock.next_tick(Duration::from_secs(1))).await;
        let view = context.raft.view();
        state_backups.poll(&context, &view);
        alert_loop.ensure_running(&context, &view.state);
    }
}

/// Returns the time from which a new leader counts the leases of nodes that it has not seen. After a quick election,
/// leases count from the loss of the previous leader, so that a worker that died together with that leader is detected
/// in time. After a longer gap the leases restart, so that workers have time to find a manager.
fn lease_start(leader_lost_at: Option<Instant>, now: Instant) -> Instant {
    leader_lost_at
        .filter(|lost_at| now.saturating_duration_since(*lost_at) <= MAX_QUICK_ELECTION)
        .unwrap_or(now)
}

fn start_role(
    context: &ManagerContext,
    scope: &Scope,
    leadership: &LeadershipState,
    leases_start: Instant,
) -> Option<Scope> {
    let term = leadership.term;
    if leadership.this_node_leads_and_caught_up {
        tracing::info!(term, "leading");
        let role = scope.child("leader");
        spawn_loop(&role, "events", context, move |context| events::run(context, term));
        spawn_loop(&role, "planning", context, planning::run);
        spawn_loop(&role, "branches", context, branches::run);
        spawn_loop(&role, "CA rotation", context, ca_rotation::run);
        spawn_loop(&role, "certificates of routes", context, acme::run);
        spawn_loop(&role, "DNS records", context, dns::run);
        spawn_loop(&role, "liveness", context, move |context| liveness::run(context, leases_start));
        spawn_loop(&role, "managers", context, replace::run);
        spawn_loop(&role, "version", context, version::run);
        spawn_loop(&role, "releases", context, version::watch_releases);
        spawn_loop(&role, "followed tags", context, follow::run);
        spawn_loop(&role, "image backups", context, image_backups::run);
        spawn_loop(&role, "image copies", context, image_copies::run);
        spawn_loop(&role, "networks", context, networks::run);
        spawn_loop(&role, "rebalancing", context, rebalancing::run);
        spawn_loop(&role, "repository keys", context, repository_keys::run);
        spawn_loop(&role, "transfers", context, volume_maintenance::run);
        spawn_loop(&role, "withdrawn", context, endpoint_acks::run);
        return Some(role);
    }
    let (leader, address) = leadership.leader.clone()?;
    if leader == context.node_id {
        return None;
    }
    tracing::info!(term, leader = %leader, "following");
    let role = scope.child("follower");
    spawn_loop(&role, "report live nodes", context, move |context| {
        report_live_nodes::run(context, address.clone())
    });
    Some(role)
}

/// Runs a loop in `scope`, and restarts it with a back-off when it fails.
fn spawn_loop<F: Future<Output: SupervisedOutput> + Send + 'static>(
    scope: &Scope,
    name: &'static str,
    context: &ManagerContext,
    run: impl Fn(ManagerContext) -> F + Send + 'static,
) {
    let backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
    let context = context.clone();
    scope.spawn_restarting(name, backoff, move || run(context.clone()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leases_continue_only_across_quick_elections() {
        let now = Instant::now();
        let lost_at = now - MAX_QUICK_ELECTION / 2;
        assert_eq!(lease_start(Some(lost_at), now), lost_at);
        assert_eq!(lease_start(Some(now - MAX_QUICK_ELECTION * 2), now), now);
        assert_eq!(lease_start(None, now), now, "the first leader after a start");
    }
}
