//! Decides when backups and repository checks run, and on which node.
//!
//! A *dump* is a backup that the volume's backup command creates inside a task.

use cluster_model::volume::backups::{BackupOperation, BackupRun};
use cluster_model::volume::change::{PartAtEpoch, PartChange};
use cluster_model::volume::copies::CopyState;
use cluster_model::volume::{OperationOutcome, Part, PartName, Volume};
use cluster_model::{NodeId, Service, State, Task};

use super::group::PartGroup;
use super::{DataPlan, backup_sets, find_part, is_ready, ready_node};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;
const CHECK_INTERVAL_MS: u64 = 7 * DAY_MS;
/// Delay before a failed backup is retried, unless the next regular backup is due earlier.
const RETRY_DELAY_MS: u64 = 5 * 60 * 1000;
/// For this long after a volume's creation, its first backup waits until a task is ready.
const INITIALIZATION_MS: u64 = 15 * 60 * 1000;

pub(super) fn plan(plan: &mut DataPlan<'_>, group: &PartGroup, part_ref: &PartAtEpoch) {
    let state = plan.state.clone();
    let Some((volume, part)) = find_part(&state, part_ref) else { return };
    if let Some(run) = &part.backups.run {
        if let Some(error) = orphaned_run_error(&state, run) {
            let (operation_id, error) = (run.operation_id, Some(error));
            plan.change_part(part_ref, PartChange::Finished { operation_id, error, backup: None });
        }
        return;
    }
    let Some(operation) = due_operation(plan, volume, part) else { return };
    let Ok(mut run) = prepare_run(&state, part_ref, operation, 0, plan.now.ms) else { return };
    let Ok(members) = backup_sets::backup_set_members(&state, group, part_ref, operation) else {
        return;
    };
    // A scheduled backup reads from the second copy, to keep the load off the home's disk. A manual backup runs on the
    // home, because its user wants the latest writes too. A backup set also runs on the home, because the second copies
    // of its parts may be from different points in time.
    let second = part.second.as_ref().filter(|second| second.state == CopyState::Current);
    if let Some(node) = second.and_then(|second| ready_node(&state, second.node))
        && run.task.is_none()
        && members.is_empty()
    {
        run.node = node.id;
    }
    if plan.busy_nodes.insert(run.node) {
        run.operation_id = (plan.new_operation_id)();
        plan.add(backup_sets::start_backup(&state, part_ref, run, &members));
    }
}

fn due_operation(plan: &DataPlan<'_>, volume: &Volume, part: &Part) -> Option<BackupOperation> {
    let (interval_ms, backups) = (volume.spec.protection.backup_every_ms, &part.backups);
    if plan.state.data_settings().backup_to.is_empty() {
        return None;
    }
    // A backup to a damaged repository is reported as failed but still uploads its data, so early retries would fill
    // the backup target.
    let may_retry = backups.last_check.iter().all(|checked| checked.error.is_none());
    // Backups are aligned to whole intervals since the Unix epoch, so they do not drift and a new leader computes the
    // same times.
    let is_due = |last: &OperationOutcome| {
        plan.now.corrected_ms(last.at_ms) / interval_ms < plan.now.ms / interval_ms
            || may_retry && last.error.is_some() && plan.has_elapsed(last.at_ms, RETRY_DELAY_MS)
    };
    // A database that still creates its files is not worth the backup, which would be the only one for a whole interval.
    let tasks = || part.tasks.iter().filter_map(|id| plan.state.task(*id));
    let is_initializing = backups.last_attempt.is_none()
        && tasks().any(Task::should_run)
        && !tasks().any(Task::is_serving)
        && !plan.has_elapsed(volume.created_at_ms, INITIALIZATION_MS);
    if interval_ms > 0
        && !is_initializing
        && is_readable(&plan.state, part)
        && backups.last_attempt.iter().all(is_due)
    {
        return Some(BackupOperation::Backup);
    }
    backups.last.as_ref()?;
    match &backups.last_check {
        // Repeat the kind of check that failed: the other kind might pass and hide the error.
        Some(OperationOutcome { error: Some(_), at_ms, .. }) => {
            let operation = if backups.was_trial_restore {
                BackupOperation::Verify
            } else {
                BackupOperation::Check
            };
            plan.has_elapsed(*at_ms, DAY_MS).then_some(operation)
        }
        checked => {
            let since_ms = checked.as_ref().map_or(backups.since_ms, |last| last.at_ms);
            plan.has_elapsed(since_ms, CHECK_INTERVAL_MS).then_some(BackupOperation::Check)
        }
    }
}

/// Builds the run that would perform the operation `work` on a part now. An error gives the reason why that is
/// impossible, as a sentence without its subject (the part).
pub fn prepare_run(
    state: &State,
    part_ref: &PartAtEpoch,
    work: BackupOperation,
    operation_id: u64,
    now_ms: u64,
) -> Result<BackupRun, String> {
    let (volume, part) = find_part(state, part_ref).ok_or("has changed meanwhile; try again")?;
    let run_on = |node| BackupRun {
        operation_id,
        work,
        node,
        begun_at_ms: now_ms,
        task: None,
        stops_tasks: false,
        set: Vec::new(),
        awaits_repository: false,
    };
    if matches!(part_ref.part, PartName::Node(_)) {
        return Err("belongs to its node, and is not backed up".to_owned());
    }
    if work != BackupOperation::Backup {
        let node = repository_readers(state, Some(part)).next();
        return node
            .map(run_on)
            .ok_or_else(|| "has no worker that could read its backups".to_owned());
    }
    if !part.written || !part.is_settled() {
        return Err("has no data yet, or is being moved or restored".to_owned());
    }
    if ready_node(state, part.home).is_none() {
        return Err("is on a node that is down, or whose worker needs an upgrade".to_owned());
    }
    if volume.spec.protection.backup_command.is_empty() {
        return Ok(BackupRun { stops_tasks: stops_tasks(volume, part), ..run_on(part.home) });
    }
    let task = serving_task(state, volume, part);
    let task = task.ok_or("has no running task that could run its backup command")?;
    Ok(BackupRun { task: Some(task.id), ..run_on(part.home) })
}

/// Returns whether a backup must stop the part's tasks. On btrfs, a snapshot makes `--backup-stop` unnecessary.
pub(super) fn stops_tasks(volume: &Volume, part: &Part) -> bool {
    volume.spec.protection.backup_stop && !part.is_btrfs()
}

/// Returns the nodes that could read a part's repository. The home comes first, because a local path may exist only
/// there.
pub fn repository_readers<'a>(
    state: &'a State,
    part: Option<&Part>,
) -> impl Iterator<Item = NodeId> + 'a {
    let home = part.and_then(|part| ready_node(state, part.home));
    home.into_iter().chain(state.nodes().filter(|node| is_ready(node))).map(|node| node.id)
}

/// Returns the task in which dumps are created and restored. If the volume belongs to a service, the task must be of
/// that service.
pub fn serving_task<'a>(state: &'a State, volume: &Volume, part: &Part) -> Option<&'a Task> {
    let owner = state.service_named(&volume.owner);
    let tasks = part.tasks.iter().filter_map(|id| state.task(*id));
    tasks
        .filter(|task| task.is_serving())
        .find(|task| owner.is_none_or(|owner| owner == task.service))
}

/// Returns the service that may be asleep although the part's backup command must run in its task. The result is `None`
/// if waking the service would not let a backup start.
pub fn service_to_wake<'a>(state: &'a State, part_ref: &PartAtEpoch) -> Option<&'a Service> {
    let (volume, part) = find_part(state, part_ref)?;
    // Waking starts only the first replica.
    let is_first_part = volume.parts.keys().next() == Some(&part_ref.part);
    let can_start = is_readable(state, part) && part.backups.run.is_none();
    if volume.spec.protection.backup_command.is_empty() || !is_first_part || !can_start {
        return None;
    }
    let owner = state.service_named(&volume.owner);
    let mut services = state.services_with_volume(&part_ref.volume).filter(|service| {
        !service.removed && service.spec.task.volumes().any(|name| name == part_ref.volume)
    });
    services.find(|service| service.can_sleep() && owner.is_none_or(|owner| owner == service.id))
}

fn is_readable(state: &State, part: &Part) -> bool {
    part.written && part.is_settled() && !state.is_home_down(part)
}

/// Returns whether the newest successful backup is older than two intervals.
pub fn is_overdue(volume: &Volume, part: &Part, now_ms: u64) -> bool {
    let (interval_ms, backups) = (volume.spec.protection.backup_every_ms, &part.backups);
    let since_ms = backups.since_ms.max(volume.created_at_ms);
    let since_ms = backups.last.as_ref().map_or(since_ms, |last| last.at_ms);
    interval_ms > 0 && part.written && now_ms > since_ms.saturating_add(2 * interval_ms)
}

/// Returns whether the node is running a backup operation. A worker runs one at a time, and a task must not be stopped
/// for a backup that would then only wait for its turn.
pub fn is_busy(state: &State, node: NodeId) -> bool {
    busy_nodes(state).any(|busy| busy == node)
}

pub(super) fn busy_nodes(state: &State) -> impl Iterator<Item = NodeId> {
    let parts = state.volumes().flat_map(|(_, volume)| volume.parts.values());
    parts.filter_map(|part| Some(part.backups.run.as_ref()?.node))
}

/// Returns an error message if the end of a run will never be reported.
fn orphaned_run_error(state: &State, run: &BackupRun) -> Option<String> {
    let node = state.node(run.node)?;
    let has_ended = |id| state.task(id).is_none_or(|task| task.status.state.is_terminal());
    match run.task {
        _ if !is_ready(node) => Some(format!("node {} went down", node.name)),
        Some(task) if has_ended(task) => Some("its task ended".to_owned()),
        _ => None,
    }
}
