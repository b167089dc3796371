//! Volumes: data follows the tasks that have to leave its home, and of plain volumes the home is written down.
//!
//! A part is copied while its task goes on; the drain lets the task go once that is done. Where no other node can
//! take the task, its data stays, and the task waits for its home.
//!
//! The path of a volume: `model/src/apply/volumes.rs` binds a part to the node of its first task, and
//! `worker/src/volumes.rs` provides the folder. A move starts here, `manager/src/dispatch/volumes.rs` instructs both
//! workers, and `worker/src/volumes/sending.rs` and `receiving.rs` copy the data. `model/src/apply/volumes/moves.rs`
//! then changes the home.

use std::collections::BTreeSet;

use cluster_model::ClusterVersion;
use cluster_model::fit::{self, Coming, Seeker};
use cluster_model::volume::moving::{Transfer, Trouble};
use cluster_model::volume::{Part, PartName};
use cluster_model::{Availability, Change, Desired, NodeId, NodeState, Service, State, Task};

use crate::now::due;
use crate::schedule;
use crate::slots::{StageView, Steps};

/// After a move that failed.
const RETRY_MS: u64 = 60 * 1000;
/// So long after that it is clear whether there was another try.
const BEGIN_MS: u64 = 5 * 1000;

pub(crate) fn plan(view: &StageView<'_>, steps: &mut Steps) {
    bind_plain(view, steps);
    // Several slots may share a part.
    let mut moved = BTreeSet::new();
    let mut coming: Option<Vec<(NodeId, Coming<'_>)>> = None;
    // What keeps one slot's data where it is keeps that of the others.
    let mut nowhere = BTreeSet::new();
    for slot in view.slots.iter() {
        let Some(task) = slot.holder() else { continue };
        let mut parts = misplaced(view, task, steps);
        parts.retain(|(volume, part, _)| !moved.contains(&(*volume, *part)));
        if parts.is_empty() {
            continue;
        }
        // Planned as if nobody had the data yet.
        let mut unbound = view.state.clone();
        parts.iter().for_each(|(volume, part, _)| unbound.forget_part(volume, *part));
        let Some(spec) = view.service.rules_of(task.revision) else { continue };
        let seeker = Seeker { service: view.service.id, spec, task };
        let kind = (task.revision, fit::only_node(&unbound, seeker));
        if nowhere.contains(&kind) {
            continue;
        }
        let coming = coming.get_or_insert_with(|| following_data(view.state));
        // Where it did not get last time is tried again when there is no other place.
        let troubles = parts.iter().filter_map(|(.., part)| part.trouble.as_ref());
        let mut tried: Vec<NodeId> = troubles.map(|trouble| trouble.to).collect();
        // Without its parts, a volume that no longer asks for btrfs does not show that they are on it.
        let is_btrfs = parts.iter().any(|(.., part)| part.is_btrfs());
        let nodes = view.state.nodes().take_while(|_| is_btrfs);
        let unable = nodes.filter(|node| {
            !node.supports(ClusterVersion::V0_3) || node.description.worker.lacks_btrfs
        });
        let unable: Vec<NodeId> = unable.map(|node| node.id).collect();
        tried.extend(&unable);
        let seen = schedule::inspect_with(&unbound, task, coming, &tried, view.now_ms);
        // A second copy lacks only the last writes.
        let second = parts.iter().find_map(|(.., part)| part.second.as_ref()).map(|it| it.node);
        let suitable = seen.iter().flat_map(|seen| &seen.tally.suitable).map(|node| node.id);
        let second = suitable.into_iter().find(|id| Some(*id) == second && !tried.contains(id));
        let to = second.or(seen.and_then(|seen| seen.next).map(|next| next.node.id));
        let Some(to) = to.filter(|to| !unable.contains(to)) else {
            nowhere.insert(kind);
            continue;
        };
        if !steps.take_room() {
            return;
        }
        coming.push((to, Coming { service: view.service.id, spec }));
        for (volume, part, kept) in parts {
            moved.insert((volume, part));
            steps.move_part(volume.to_owned(), part, kept.epoch, to);
        }
    }
}

/// Tasks that will go where their data is on its way to.
fn following_data(state: &State) -> Vec<(NodeId, Coming<'_>)> {
    let mut coming = Vec::new();
    for (.., part, transfer) in state.transfers().filter(|(.., to)| to.source.is_none()) {
        for task in state.followers(part, transfer.to) {
            let service = state.service(task.service);
            let spec = service.and_then(|service| service.rules_of(task.revision));
            coming.extend(spec.map(|spec| (transfer.to, Coming { service: task.service, spec })));
        }
    }
    coming
}

/// Of a cluster that was founded before homes were written down, the newest task of each slot shows where the data is.
fn bind_plain(view: &StageView<'_>, steps: &mut Steps) {
    let uses_volumes = |task: &Task| {
        let spec = view.service.task_spec(task.revision);
        spec.is_some_and(|spec| spec.uses_volumes())
    };
    for slot in view.slots.iter() {
        let newest = slot
            .tasks()
            .filter(|task| task.desired != Desired::Remove && uses_volumes(task))
            .filter(|task| view.state.has_unbound_volume(task))
            .max_by_key(|task| (task.fills_slot(), task.created_at_ms, task.id));
        let Some(task) = newest else { continue };
        if !steps.take_room() {
            return;
        }
        steps.change(Change::BindVolumes { task: task.id });
    }
}

/// The parts of a task whose home it has to leave, or cannot go to, and that are not on their way yet.
fn misplaced<'a>(
    view: &StageView<'a>,
    task: &'a Task,
    steps: &mut Steps,
) -> Vec<(&'a str, PartName, &'a Part)> {
    let (state, service) = (view.state, view.service);
    let Some(rules) = service.rules_of(task.revision) else { return Vec::new() };
    let mut parts = Vec::new();
    for (volume, name, part) in parts_of(state, service, task) {
        let leaves = |part: &Part| {
            state.node(part.home).is_some_and(|home| {
                let drained = home.spec.availability == Availability::Drain;
                // A machine that changes its role keeps what runs there.
                let is_kept = task.holds_resources()
                    && task.revision == service.revision
                    && rules.placement.keeps(home);
                // Two services with other wishes would send it back and forth.
                let unfit = || state.owns(volume, service.id) && !rules.placement.admits(home);
                home.state == NodeState::Ready && (drained || !is_kept && unfit())
            })
        };
        if !part.is_settled() || !leaves(part) {
            continue;
        }
        let until = |span_ms| due(view.now_ms, part.trouble.as_ref()?.at_ms, span_ms);
        if let Some(again_ms) = until(RETRY_MS) {
            steps.wake_at(again_ms);
            continue;
        }
        until(RETRY_MS + BEGIN_MS).into_iter().for_each(|clear_ms| steps.wake_at(clear_ms));
        parts.push((volume, name, part));
    }
    parts
}

/// What of a task's data can move: what it has, and before it has any what it will get. A slot may have begun with
/// another one's part, and would get its own by now.
pub(crate) fn parts_of<'a>(
    state: &'a State,
    service: &'a Service,
    task: &'a Task,
) -> impl Iterator<Item = (&'a str, PartName, &'a Part)> {
    let has = state.parts_of_task(task).filter(|(.., name, _)| !matches!(name, PartName::Node(_)));
    let mut has = has.map(|(volume, _, name, part)| (volume, name, part)).peekable();
    let spec = service.task_spec(task.revision).filter(|_| has.peek().is_none());
    let seeker = spec.map(|spec| Seeker { service: service.id, spec, task });
    has.chain(seeker.into_iter().flat_map(|seeker| state.parts_for(seeker)))
}

/// The data of the task is being copied while it goes on: nobody stops it for a move before that is done.
pub(crate) fn is_copied_for<'a>(
    state: &'a State,
    service: &'a Service,
    task: &'a Task,
) -> Option<(&'a str, &'a Transfer)> {
    let mut transfers = parts_of(state, service, task)
        .filter_map(|(volume, _, part)| Some((volume, part.transfer.as_ref()?)));
    transfers.find(|(_, transfer)| !transfer.closed)
}

/// Copying the data of the task failed lately, and is tried again while it goes on; with what went wrong.
pub(crate) fn is_tried_again<'a>(
    state: &'a State,
    service: &'a Service,
    task: &'a Task,
    now_ms: u64,
) -> Option<&'a Trouble> {
    // A restore, or a backup that stops the task, does not wait for that.
    let is_needed = |part: &Part| part.is_closed() && part.transfer.is_none();
    if parts_of(state, service, task).any(|(.., part)| is_needed(part)) {
        return None;
    }
    let mut troubles =
        parts_of(state, service, task).filter_map(|(_, _, part)| part.trouble.as_ref());
    troubles.find(|trouble| due(now_ms, trouble.at_ms, RETRY_MS + BEGIN_MS).is_some())
}

/// The task has to end, so that the last of its data can follow: that of this part.
pub(crate) fn closed<'a>(
    state: &'a State,
    service: &'a Service,
    task: &'a Task,
) -> Option<(&'a str, PartName)> {
    let mut parts = parts_of(state, service, task);
    parts.find(|(_, _, part)| part.is_closed()).map(|(volume, name, _)| (volume, name))
}
