//! Compares each new view with the last one, marks what sessions have to look at, and publishes endpoints.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use cluster_model::mutants::{Mutant, is};
use cluster_model::{Changes, State};
use tokio::time::Instant;

use super::{Dispatch, volumes};

/// Every session gets every delta of endpoints, so deltas that come one after the other are put
/// together, the longer the more sessions there are: this much for each. With a few workers that is
/// nothing; with 2,000 on this manager 60 ms.
const ENDPOINTS_PAUSE: Duration = Duration::from_micros(30);

/// Routes for as long as the manager runs; its end takes the sessions with it.
pub async fn run(dispatch: Arc<Dispatch>) {
    let _sessions_end = dispatch.calls.token().drop_guard();
    let mut feed = dispatch.raft.feed();
    feed.mark_changed();
    let leadership = dispatch.raft.leadership();
    // From nothing: what sessions that opened before this first look were sent may be older.
    let mut last = State::default();
    // When the next delta of endpoints may be sent, and whether one waits for that.
    let (mut next_delta, mut delta_waits) = (Instant::now(), false);
    loop {
        tokio::select! {
            changed = feed.changed() => if changed.is_err() { return },
            () = tokio::time::sleep_until(next_delta), if delta_waits => {}
        }
        let is_leader = leadership.borrow().this_node_leads_and_caught_up;
        let state = dispatch.raft.view().state;
        let changes = state.changes(&last);
        dispatch.counts.follow(&last, &state, &changes);
        let had_restores = dispatch.volumes.has_restores();
        dispatch.volumes.follow(&state, &changes.volumes);
        route(&dispatch, &last, &state, &changes, had_restores || dispatch.volumes.has_restores());
        let now = Instant::now();
        delta_waits = now < next_delta && dispatch.endpoints.is_behind(&state);
        if !delta_waits {
            let sessions = u32::try_from(dispatch.endpoints.publish(&state)).unwrap_or(u32::MAX);
            next_delta = next_delta.max(now + ENDPOINTS_PAUSE * sessions);
        }
        dispatch.failures.follow(&last, &state, &changes, is_leader);
        last = state;
    }
}

fn route(dispatch: &Dispatch, old: &State, new: &State, changes: &Changes, has_restores: bool) {
    let sessions = &dispatch.sessions;
    for change in changes.tasks.iter().filter(|change| change.assignment) {
        if let Some(node) = change.node.filter(|_| !is(Mutant::LostWakeUp)) {
            sessions.mark(node, change.task);
        }
    }
    for id in &changes.services {
        // An assignment names the container ports that are published, or that routes lead to.
        let ports =
            |state: &State| state.service(*id).map(|it| (it.ports.clone(), it.route_ports()));
        if ports(old) != ports(new) {
            for task in new.tasks_of_service(*id) {
                if let Some(node) = task.node {
                    sessions.mark(node, task.id);
                }
            }
        }
    }
    if new.has_had_protection() {
        // Orders name other nodes' addresses, the tasks that make or read dumps, and credentials.
        volumes::wake_protected(old, new, changes, has_restores)
            .for_each(|node| sessions.wake(node));
    }
    for state in [old, new] {
        let discards = state.discards().filter(|_| changes.discards).map(|(node, _)| node);
        state.nodes_at_work(&changes.volumes).chain(discards).for_each(|node| sessions.wake(node));
    }
    for node in &changes.nodes {
        let neighbours = dispatch.logs.keepers.follow(*node, new.node(*node));
        neighbours.into_iter().for_each(|node| sessions.wake(node));
        sessions.wake(*node);
    }
    if old.monitoring().scraping.version != new.monitoring().scraping.version {
        sessions.wake_all();
    }
    let has_other_ingress_nodes = old.ingress_settings().nodes != new.ingress_settings().nodes;
    let is_ingress = |state: &State, id| state.node(id).is_some_and(|it| state.serves_routes(it));
    if has_other_ingress_nodes
        || changes.nodes.iter().any(|id| is_ingress(old, *id) != is_ingress(new, *id))
    {
        // Nodes that are down count too, so that an outage does not change whom a route's `allow` admits.
        let has_several = new.nodes().filter(|node| new.serves_routes(node)).nth(1).is_some();
        if dispatch.endpoints.has_several_ingress_nodes.swap(has_several, SeqCst) != has_several {
            sessions.wake_all();
        }
    }
    if has_other_ingress_nodes || changes.cluster || changes.trust || changes.logins {
        sessions.wake_all();
    }
    if dispatch.log_targets.have_changed(&dispatch.raft.view()) {
        sessions.wake_all();
    }
    if changes.nodes.iter().any(|node| new.node(*node).is_none()) {
        dispatch.live_nodes.retain(|node| new.node(node).is_some());
    }
}
