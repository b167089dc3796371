//! When backups and their checks are made, and where.

use cluster_model::volume::backups::{Run, Work};
use cluster_model::volume::change::{PartAt, PartChange};
use cluster_model::volume::copies::CopyState;
use cluster_model::volume::{Outcome, Part, PartName, Volume};
use cluster_model::{NodeId, State, Task};

use super::group::Group;
use super::{Plan, able_node, backup_sets, find, is_able};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;
const CHECK_EVERY_MS: u64 = 7 * DAY_MS;
/// After a backup that failed, unless the next is due earlier.
const AGAIN_MS: u64 = 5 * 60 * 1000;

pub(super) fn plan(plan: &mut Plan<'_>, group: &Group, at: &PartAt) {
    let state = plan.state.clone();
    let Some((volume, part)) = find(&state, at) else { return };
    if let Some(run) = &part.backups.run {
        if let Some(error) = stranded(&state, run) {
            let (ticket, error) = (run.ticket, Some(error));
            plan.change(at, PartChange::Finished { ticket, error, backup: None });
        }
        return;
    }
    let Some(work) = due(plan, volume, part) else { return };
    let Ok(mut run) = run_for(&state, at, work, 0, plan.now.ms) else { return };
    let Ok(partners) = backup_sets::partners(&state, group, at, work) else { return };
    // The second copy spares the home's disk. Who asks for a backup wants the last writes too, and gets the home. So
    // does a set, because its members need not all have second copies of the same moment.
    let second = part.second.as_ref().filter(|second| second.state == CopyState::Current);
    if let Some(node) = second.and_then(|second| able_node(&state, second.node))
        && run.task.is_none()
        && partners.is_empty()
    {
        run.node = node.id;
    }
    if plan.busy.insert(run.node) {
        run.ticket = (plan.mint)();
        plan.add(backup_sets::begin(&state, at, run, &partners));
    }
}

fn due(plan: &Plan<'_>, volume: &Volume, part: &Part) -> Option<Work> {
    let (every_ms, backups) = (volume.spec.protection.backup_every_ms, &part.backups);
    if plan.state.data_settings().backup_to.is_empty() {
        return None;
    }
    // Every backup to a damaged repository fails but is stored, so early retries would fill the target.
    let is_retried = backups.checked.iter().all(|checked| checked.error.is_none());
    // Moments are whole periods since 1970, so they do not drift, and a new leader finds the same.
    let is_due = |last: &Outcome| {
        plan.now.since(last.at_ms) / every_ms < plan.now.ms / every_ms
            || is_retried && last.error.is_some() && plan.has_lasted(last.at_ms, AGAIN_MS)
    };
    let can_be_read = part.written && part.is_settled() && !plan.state.is_away(part);
    if every_ms > 0 && can_be_read && backups.backed_up.iter().all(is_due) {
        return Some(Work::Backup);
    }
    backups.last.as_ref()?;
    match &backups.checked {
        // Other work might pass, and hide what this found.
        Some(Outcome { error: Some(_), at_ms, .. }) => {
            let work = if backups.verified { Work::Verify } else { Work::Check };
            plan.has_lasted(*at_ms, DAY_MS).then_some(work)
        }
        checked => {
            let since_ms = checked.as_ref().map_or(backups.since_ms, |last| last.at_ms);
            plan.has_lasted(since_ms, CHECK_EVERY_MS).then_some(Work::Check)
        }
    }
}

/// Work on a part as it can be done now, or why it cannot, as the rest of a sentence about the part.
pub fn run_for(
    state: &State,
    at: &PartAt,
    work: Work,
    ticket: u64,
    now_ms: u64,
) -> Result<Run, String> {
    let (volume, part) = find(state, at).ok_or("has changed meanwhile; try again")?;
    let run = |node| Run {
        ticket,
        work,
        node,
        begun_at_ms: now_ms,
        task: None,
        stops: false,
        set: Vec::new(),
        awaits_repository: false,
    };
    if matches!(at.part, PartName::Node(_)) {
        return Err("belongs to its node, and is not backed up".to_owned());
    }
    if work != Work::Backup {
        let node = readers(state, Some(part)).next();
        return node.map(run).ok_or_else(|| "has no worker that could read its backups".to_owned());
    }
    if !part.written || !part.is_settled() {
        return Err("has no data yet, or is being moved or restored".to_owned());
    }
    if able_node(state, part.home).is_none() {
        return Err("is on a node that is down, or whose worker needs an upgrade".to_owned());
    }
    if volume.spec.protection.backup_command.is_empty() {
        return Ok(Run { stops: stops_tasks(volume, part), ..run(part.home) });
    }
    let task = serving_task(state, volume, part);
    let task = task.ok_or("has no running task that could run its backup command")?;
    Ok(Run { task: Some(task.id), ..run(part.home) })
}

/// A snapshot makes `--backup-stop` unnecessary.
pub(super) fn stops_tasks(volume: &Volume, part: &Part) -> bool {
    volume.spec.protection.backup_stop && !part.is_btrfs()
}

/// Nodes that could read a part's repository. Its home comes first: a path may be there alone.
pub fn readers<'a>(state: &'a State, part: Option<&Part>) -> impl Iterator<Item = NodeId> + 'a {
    let home = part.and_then(|part| able_node(state, part.home));
    home.into_iter().chain(state.nodes().filter(|node| is_able(node))).map(|node| node.id)
}

/// The task in which dumps are made and read: one of the volume's own service, if there is one.
pub fn serving_task<'a>(state: &'a State, volume: &Volume, part: &Part) -> Option<&'a Task> {
    let owner = state.service_named(&volume.owner);
    let tasks = part.tasks.iter().filter_map(|id| state.task(*id));
    tasks.filter(|task| task.serves()).find(|task| owner.is_none_or(|owner| owner == task.service))
}

/// The newest good backup is older than two periods.
pub fn is_overdue(volume: &Volume, part: &Part, now_ms: u64) -> bool {
    let (every_ms, backups) = (volume.spec.protection.backup_every_ms, &part.backups);
    let since_ms = backups.since_ms.max(volume.created_at_ms);
    let since_ms = backups.last.as_ref().map_or(since_ms, |last| last.at_ms);
    every_ms > 0 && part.written && now_ms > since_ms.saturating_add(2 * every_ms)
}

/// A worker makes one at a time, and a task must not be stopped only to wait for its turn.
pub fn is_busy(state: &State, node: NodeId) -> bool {
    busy_nodes(state).any(|busy| busy == node)
}

pub(super) fn busy_nodes(state: &State) -> impl Iterator<Item = NodeId> {
    let parts = state.volumes().flat_map(|(_, volume)| volume.parts.values());
    parts.filter_map(|part| Some(part.backups.run.as_ref()?.node))
}

/// Why nobody will report the end of a run.
fn stranded(state: &State, run: &Run) -> Option<String> {
    let node = state.node(run.node)?;
    let has_ended = |id| state.task(id).is_none_or(|task| task.status.state.is_terminal());
    match run.task {
        _ if !is_able(node) => Some(format!("node {} went down", node.name)),
        Some(task) if has_ended(task) => Some("its task ended".to_owned()),
        _ => None,
    }
}
