//! What only the leader does: planning, judging leases, gathering acknowledgements.
//!
//! One scope per term of leadership: losing it drops one value, and every loop under it stops.
//! A new leader plans only after it has applied all entries of earlier terms. The other managers meanwhile report
//! their live nodes to the leader.

mod acme;
pub mod alerts;
mod ca_rotation;
mod events;
mod https;
mod liveness;
mod networks;
mod planning;
mod report_live_nodes;
mod repository_keys;
mod scaling;
pub mod state_backup;
mod transfers;
mod version;
mod withdrawn;

use std::time::{Duration, Instant};

use cluster_daemon::{Backoff, Outcome, Scope};
use cluster_raft::Leadership;

use crate::context::Context;
use crate::managers::replace;

pub use acme::{binding_key, rotate_account_keys};

/// How long workers may take to find a manager that begins anew: twice their longest back-off and
/// some handshakes, on a busy machine.
const RETURN_GRACE: Duration = Duration::from_secs(20);
/// An election that takes longer finds workers that wait before they dial again.
const QUICK_ELECTION: Duration = Duration::from_secs(1);

/// Follows leadership for as long as the manager runs.
/// After a recovery workers get more time to come back before any is taken for lost.
pub async fn run(context: Context, scope: Scope, mut recovered: bool) {
    spawn_loop(
        &scope,
        "contact",
        &context,
        |Context { raft, dispatch, wellbeing, .. }| async move {
            dispatch.contact.run(&raft, &dispatch.sessions, &wellbeing).await
        },
    );
    let mut leadership = context.raft.leadership();
    let mut present: Option<(Leadership, Scope)> = None;
    // When the last leader was missed first, until there is one again.
    let mut leaderless: Option<Instant> = None;
    loop {
        let now = leadership.borrow_and_update().clone();
        let same = present.as_ref().is_some_and(|(known, _)| known == &now);
        if !same {
            // Dropping the scope of the role that ended stops all its loops.
            if let Some((_, role)) = present.take() {
                drop(role);
                leaderless = Some(Instant::now());
            }
            let mut since = leases_since(leaderless, Instant::now());
            if recovered && now.this_node_leads_and_caught_up {
                since = Instant::now() + RETURN_GRACE;
                recovered = false;
            }
            let leads = now.this_node_leads_and_caught_up.then(Instant::now);
            context.wellbeing.leads(leads);
            if let Some(role) = begin(&context, &scope, &now, since) {
                present = Some((now, role));
                leaderless = None;
            }
        }
        if leadership.changed().await.is_err() {
            return;
        }
    }
}

/// From when a new leader counts the silence of nodes that it has not seen. The previous leader saw them until it
/// was missed, so a worker that dies with its leader is noticed in time; after a longer gap, workers get the time to
/// find a manager.
fn leases_since(leaderless: Option<Instant>, now: Instant) -> Instant {
    leaderless
        .filter(|missed| now.saturating_duration_since(*missed) <= QUICK_ELECTION)
        .unwrap_or(now)
}

fn begin(
    context: &Context,
    scope: &Scope,
    leadership: &Leadership,
    since: Instant,
) -> Option<Scope> {
    let term = leadership.term;
    if leadership.this_node_leads_and_caught_up {
        tracing::info!(term, "leading");
        let role = scope.child("leader");
        spawn_loop(&role, "events", context, move |context| events::run(context, term));
        spawn_loop(&role, "planning", context, planning::run);
        spawn_loop(&role, "CA rotation", context, ca_rotation::run);
        spawn_loop(&role, "certificates of routes", context, acme::run);
        spawn_loop(&role, "liveness", context, move |context| liveness::run(context, since));
        spawn_loop(&role, "managers", context, replace::run);
        spawn_loop(&role, "version", context, version::run);
        spawn_loop(&role, "networks", context, networks::run);
        spawn_loop(&role, "repository keys", context, repository_keys::run);
        spawn_loop(&role, "scaling", context, scaling::run);
        spawn_loop(&role, "transfers", context, transfers::run);
        spawn_loop(&role, "withdrawn", context, withdrawn::run);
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
fn spawn_loop<F: Future<Output: Outcome> + Send + 'static>(
    scope: &Scope,
    name: &'static str,
    context: &Context,
    run: impl Fn(Context) -> F + Send + 'static,
) {
    let backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
    let context = context.clone();
    scope.spawn_restarting(name, backoff, move || run(context.clone()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leases_go_on_over_a_quick_change_of_leaders_only() {
        let now = Instant::now();
        let missed = now - QUICK_ELECTION / 2;
        assert_eq!(leases_since(Some(missed), now), missed);
        assert_eq!(leases_since(Some(now - QUICK_ELECTION * 2), now), now);
        assert_eq!(leases_since(None, now), now, "the first leader after a start");
    }
}
