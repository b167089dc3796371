//! Compares each new view of the state with the previous one, wakes the affected sessions, and publishes endpoints.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use cluster_model::mutants::{Mutant, is};
use cluster_model::{State, StateDiff};
use tokio::time::Instant;

use super::{DispatchState, volumes};

/// Runs for as long as the manager does. All sessions are cancelled when this function returns.
pub async fn run(dispatch: Arc<DispatchState>) {
    let _cancel_sessions = dispatch.request_scope.token().drop_guard();
    let mut applied_states = dispatch.raft.subscribe_applied();
    applied_states.mark_changed();
    let leadership = dispatch.raft.leadership();
    // Start from an empty state: sessions that opened before the first iteration may have been sent older data.
    let mut previous = State::default();
    let mut published = State::default();
    // The earliest time for the next endpoint delta, and whether a delta is waiting for that time.
    let (mut next_delta_at, mut delta_pending) = (Instant::now(), false);
    loop {
        tokio::select! {
            changed = applied_states.changed() => if changed.is_err() { return },
            () = tokio::time::sleep_until(next_delta_at), if delta_pending => {}
        }
        let is_leader = leadership.borrow().this_node_leads_and_caught_up;
        let state = dispatch.raft.view().state;
        let changes = state.changes(&previous);
        dispatch.task_counts.apply_changes(&previous, &state, &changes);
        let had_restores = dispatch.volumes.has_restores();
        dispatch.volumes.update(&state, &changes.volumes);
        wake_affected_sessions(
            &dispatch,
            &previous,
            &state,
            &changes,
            had_restores || dispatch.volumes.has_restores(),
        );
        next_delta_at = dispatch.endpoints.next_snapshot_at();
        let has_changed = !dispatch.endpoints.has_same_snapshot(&published, &state);
        delta_pending = has_changed && Instant::now() < next_delta_at;
        if has_changed && !delta_pending {
            dispatch.endpoints.publish(&published, &state, dispatch.volumes.has_restores());
        }
        if !delta_pending {
            // The state is replaced even without a change, so that no old state stays in memory.
            published = state.clone();
        }
        dispatch.failure_counters.record_changes(&previous, &state, &changes, is_leader);
        previous = state;
    }
}

fn wake_affected_sessions(
    dispatch: &DispatchState,
    old: &State,
    new: &State,
    changes: &StateDiff,
    has_restores: bool,
) {
    let sessions = &dispatch.sessions;
    for change in changes.tasks.iter().filter(|change| change.affects_assignment) {
        // A mutant is a deliberate bug that tests enable, to prove that they detect it.
        if let Some(node) = change.node.filter(|_| !is(Mutant::LostWakeUp)) {
            sessions.mark_dirty(node, change.task);
        }
    }
    for id in &changes.services {
        // An assignment lists the container ports that are published or are the target of a route.
        let ports = |state: &State| {
            state.service(*id).map(|service| (service.ports.clone(), service.route_ports()))
        };
        if ports(old) != ports(new) {
            for task in new.tasks_of_service(*id) {
                if let Some(node) = task.node {
                    sessions.mark_dirty(node, task.id);
                }
            }
        }
    }
    if new.has_had_protection() {
        // A worker's volume work (replication, backups, restores) includes other nodes' addresses, the tasks that write
        // or read database dumps, and credentials.
        volumes::nodes_to_wake(old, new, changes, has_restores)
            .for_each(|node| sessions.wake(node));
    }
    for state in [old, new] {
        let discards = state.discards().filter(|_| changes.discards).map(|(node, _)| node);
        state
            .nodes_with_volume_work(&changes.volumes)
            .chain(discards)
            .for_each(|node| sessions.wake(node));
    }
    for node in &changes.nodes {
        // A node's keeper is the neighbouring worker that stores its last log lines.
        let neighbours = dispatch.logs.keepers.update(*node, new.node(*node));
        neighbours.into_iter().for_each(|node| sessions.wake(node));
        sessions.wake(*node);
    }
    if old.monitoring().scraping.version != new.monitoring().scraping.version {
        sessions.wake_all();
    }
    let ingress_nodes_changed = old.ingress_settings().nodes != new.ingress_settings().nodes;
    let is_ingress =
        |state: &State, id| state.node(id).is_some_and(|found| state.serves_routes(found));
    if ingress_nodes_changed
        || changes.nodes.iter().any(|id| is_ingress(old, *id) != is_ingress(new, *id))
    {
        // Nodes that are down count too, so that an outage does not change which clients a route's `allow` admits.
        let has_several = new.nodes().filter(|node| new.serves_routes(node)).nth(1).is_some();
        if dispatch.endpoints.has_several_ingress_nodes.swap(has_several, SeqCst) != has_several {
            sessions.wake_all();
        }
    }
    if ingress_nodes_changed || changes.cluster || changes.trust || changes.logins {
        sessions.wake_all();
    }
    if dispatch.log_targets.have_changed(&dispatch.raft.view()) {
        sessions.wake_all();
    }
    if changes.nodes.iter().any(|node| new.node(*node).is_none()) {
        dispatch.live_nodes.retain(|node| new.node(node).is_some());
    }
}
