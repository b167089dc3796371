//! Rebalancing: moves healthy tasks to better nodes, one task of the cluster at a time.
//!
//! A move is only a replacement with the cause `Balance`. The scheduler places it, and `rollout::pairs` either stops the
//! old task once it serves, or withdraws it. A task moves only to a node that is strictly better in the scheduler's own
//! order, so that moves end.

use std::collections::{BTreeMap, BTreeSet};

use cluster_model::spec::{MountKind, PlacementStrategy, ServiceMode};
use cluster_model::task::RescheduleCause;
use cluster_model::{
    Command, DesiredState, NewTask, Node, NodeAvailability, NodeId, ObservedState, PlanStep,
    Service, ServiceId, State, StatusReport, Task, TaskId, TaskReason,
};

use crate::budget::is_healthy;
use crate::{drain, schedule, storm};

/// A service with the value `false` in this label never moves.
pub const EXEMPTION_LABEL: &str = "cluster.rebalance";
const REASON: TaskReason = TaskReason::Reschedule(RescheduleCause::Balance);
/// Time for which a node must have accepted tasks before one moves there by itself.
const NODE_SETTLE_MS: u64 = 5 * 60_000;
/// Time for which a service does not move by itself after a withdrawn replacement.
const REST_MS: u64 = 3_600_000;
/// Time after which a replacement that does not start no longer holds up other moves.
const MOVE_TIMEOUT_MS: u64 = 10 * 60_000;
/// Maximum number of a service's nodes that are compared with the others.
const MAX_SOURCES: usize = 8;
/// Maximum number of nodes that one automatic search ranks, which bounds its cost in a large cluster.
const MAX_RANKED_NODES: usize = 200_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskMove {
    pub task: Task,
    pub to: NodeId,
    /// Whether the task must stop before its replacement starts.
    pub interrupts: bool,
}

impl TaskMove {
    /// Returns the step that starts the move, with `id` for the replacement.
    pub fn start(&self, id: TaskId) -> PlanStep {
        let Task { service, revision, slot, restarts, .. } = self.task;
        let desired = if self.interrupts { DesiredState::Ready } else { DesiredState::Running };
        let new =
            NewTask { desired, restarts, beside: Some(self.task.id), ..NewTask::new(slot, REASON) };
        PlanStep::CreateTasks { service, revision, base: id, tasks: vec![new] }
    }
}

/// Returns the replacement of the move that is in progress.
pub fn move_in_progress(state: &State, now_ms: u64) -> Option<&Task> {
    let mut replacements = state.tasks().filter(|task| task.reason == REASON && task.fills_slot());
    replacements.find(|task| {
        let old = task.extras.overlaps_with.and_then(|old| state.task(old));
        now_ms.saturating_sub(task.created_at_ms) < MOVE_TIMEOUT_MS
            && (old.is_some_and(Task::holds_resources) || !task.is_serving())
    })
}

/// A user's request, which applies the full rule at once.
#[derive(Clone, Copy, Debug)]
pub struct RebalanceRequest {
    pub moves_single_replicas: bool,
    /// The log index at which the request began. A service whose move has been withdrawn since is left alone.
    pub since_index: u64,
}

impl RebalanceRequest {
    pub fn has_failed(self, state: &State, service: &Service) -> bool {
        // A replacement that had to wait for the old task's end fails without being withdrawn.
        let has_crashed = |task: &Task| {
            task.extras.overlaps_with.is_some() && task.status.state == ObservedState::Failed
        };
        let mut tasks =
            state.tasks_of_service(service.id).filter(|task| task.version > self.since_index);
        tasks.any(|task| task.reason == TaskReason::Withdrawn || has_crashed(task))
    }

    pub fn next_move(self, state: &State, now_ms: u64) -> Option<TaskMove> {
        let services = movable_services(state, self.moves_single_replicas)
            .filter(|service| !self.has_failed(state, service));
        let mut services: Vec<&Service> = services.collect();
        // The moves that interrupt nothing come first, and may make the others unnecessary.
        services.sort_by_key(|service| !drain::may_overlap(state, service));
        services.into_iter().find_map(|service| {
            source_tasks(state, service).into_iter().find_map(|(task, _)| {
                better_node(state, service, task, now_ms).map(|(found, _)| found)
            })
        })
    }

    /// Returns up to `limit` moves that would follow each other if all succeeded.
    pub fn forecast(self, state: &State, now_ms: u64, limit: usize) -> Vec<TaskMove> {
        let (mut state, mut ids, mut moves) =
            (state.clone(), crate::IdGenerator::new(now_ms), Vec::new());
        while moves.len() < limit
            && let Some(next) = self.next_move(&state, now_ms)
        {
            let (old, new) = (next.task.id, ids.allocate_range(1));
            let report = |node, task, observed| Command::RecordStatus {
                reports: Vec::from_iter(Option::zip(
                    node,
                    Some(StatusReport::new(task, observed, now_ms)),
                )),
            };
            let set_desired =
                |task, desired| PlanStep::SetDesired { task, desired, reason: REASON };
            let changes = vec![
                next.start(new),
                PlanStep::Assign { task: new, node: next.to },
                set_desired(old, DesiredState::Shutdown),
                set_desired(new, DesiredState::Running),
            ];
            let commands = [
                Command::Plan { at_ms: now_ms, changes },
                report(next.task.node, old, ObservedState::Shutdown),
                report(Some(next.to), new, ObservedState::Running),
            ];
            for command in &commands {
                // Plans and reports are never refused as a whole.
                let _ = cluster_model::apply(&mut state, self.since_index, command);
            }
            moves.push(next);
        }
        moves
    }
}

/// The automatic mode, which only restores redundancy. Its waits begin again with each leader.
pub struct AutoRebalancer {
    started_at_ms: u64,
    /// The last time at which each node accepted no tasks.
    unavailable_at_ms: BTreeMap<NodeId, u64>,
    was_moving: bool,
    /// The last service of a search that reached its limit.
    resume_after: Option<ServiceId>,
}

impl AutoRebalancer {
    pub fn new(now_ms: u64) -> Self {
        Self {
            started_at_ms: now_ms,
            unavailable_at_ms: BTreeMap::new(),
            was_moving: false,
            resume_after: None,
        }
    }

    /// Call this at a fixed interval, which becomes the pause between two moves.
    pub fn plan(&mut self, state: &State, now_ms: u64) -> Option<TaskMove> {
        self.unavailable_at_ms.retain(|_, at_ms| now_ms.saturating_sub(*at_ms) < NODE_SETTLE_MS);
        self.unavailable_at_ms.extend(
            state.nodes().filter(|node| !node.accepts_tasks()).map(|node| (node.id, now_ms)),
        );
        let is_draining = |node: &Node| {
            node.spec.availability == NodeAvailability::Drain && state.node_usage(node.id).tasks > 0
        };
        if !state.cluster()?.rebalances
            || now_ms.saturating_sub(self.started_at_ms) < NODE_SETTLE_MS
            || state.maintenance().is_some()
            || state.nodes().any(is_draining)
            || storm::detect(state, now_ms).is_some()
        {
            return None;
        }
        let is_moving = move_in_progress(state, now_ms).is_some();
        if std::mem::replace(&mut self.was_moving, is_moving) || is_moving {
            return None;
        }
        let (resume_after, mut ranked_nodes) = (self.resume_after.take(), 0);
        for service in
            movable_services(state, false).filter(|service| Some(service.id) > resume_after)
        {
            let is_resting = || {
                withdrawn_tasks(state, service)
                    .any(|task| now_ms.saturating_sub(task.created_at_ms) < REST_MS)
            };
            let crowded = source_tasks(state, service).into_iter().find(|(_, count)| *count > 1);
            let Some((task, count)) = crowded.filter(|_| !is_resting()) else { continue };
            if let Some((found, count_there)) = better_node(state, service, task, now_ms)
                && count_there + 2 <= count
                && !self.unavailable_at_ms.contains_key(&found.to)
                && state.node(found.to).is_some_and(|node| {
                    now_ms.saturating_sub(node.state_since_ms) >= NODE_SETTLE_MS
                })
            {
                self.was_moving = true;
                return Some(found);
            }
            ranked_nodes += state.node_count();
            if ranked_nodes >= MAX_RANKED_NODES {
                self.resume_after = Some(service.id);
                break;
            }
        }
        None
    }
}

fn withdrawn_tasks<'a>(
    state: &'a State,
    service: &Service,
) -> impl Iterator<Item = &'a Task> + use<'a> {
    state.tasks_of_service(service.id).filter(|task| task.reason == TaskReason::Withdrawn)
}

/// Returns the services whose replicas are all healthy, and are tied neither to data nor to another container.
fn movable_services(state: &State, includes_single: bool) -> impl Iterator<Item = &Service> {
    let network_owner =
        |service: &Service| service.spec.task.container.options.network_owner().map(str::to_owned);
    let network_owners: BTreeSet<String> = state.services().filter_map(network_owner).collect();
    state.services().filter(move |service| {
        let ServiceMode::Replicated { replicas } = service.mode() else { return false };
        let Some(spec) = service.placement_spec(service.revision) else { return false };
        let strategy = spec.placement.strategy.or(state.cluster().map(|cluster| cluster.strategy));
        let has_local_data = spec.container.mounts.iter().any(|mount| match &mount.kind {
            MountKind::Bind { .. } => !mount.read_only,
            MountKind::Volume { name } => {
                !state.volume(name).is_some_and(|volume| volume.spec.is_external())
            }
            MountKind::Tmpfs { .. } => false,
        });
        let live = || {
            state
                .tasks_of_service(service.id)
                .filter(|task| task.fills_slot() || task.holds_resources())
        };
        (if replicas == 1 {
            includes_single
        } else {
            replicas > 1 && drain::may_overlap(state, service)
        }) && strategy.unwrap_or_default() == PlacementStrategy::Spread
            && !(service.removed || has_local_data || service.unfinished_rollout().is_some())
            && service.spec.labels.get(EXEMPTION_LABEL).is_none_or(|value| value != "false")
            && network_owner(service).is_none()
            && !network_owners.contains(&service.spec.name)
            && live().count() == replicas as usize
            && live().all(|task| is_healthy(state, task) && task.revision == service.revision)
    })
}

/// Returns one task of each of the service's fullest nodes, with the number of its tasks there.
fn source_tasks<'a>(state: &'a State, service: &Service) -> Vec<(&'a Task, u32)> {
    let mut by_node = BTreeMap::new();
    for task in state.tasks_of_service(service.id).filter(|task| task.fills_slot()) {
        by_node.entry(task.node).or_insert((task, 0)).1 += 1;
    }
    let mut sources: Vec<(&Task, u32)> = by_node.into_values().collect();
    sources.sort_by_cached_key(|(task, count)| {
        std::cmp::Reverse((*count, task.node.map(|node| state.node_usage(node).tasks)))
    });
    sources.truncate(MAX_SOURCES);
    sources
}

/// Returns the task's move to a strictly better node, and the number of the service's tasks on that node.
fn better_node(
    state: &State,
    service: &Service,
    task: &Task,
    now_ms: u64,
) -> Option<(TaskMove, u32)> {
    let inspection = schedule::inspect_with(state, task, &[], &[], now_ms)?;
    let (current, best) = (inspection.current_node?, inspection.best_other_node?);
    let is_tie = best.shares.cmp(&current.shares).is_eq() && best.score.ties_with(current.score);
    let interrupts = !drain::may_overlap(state, service);
    (!is_tie && best.compare(&current).is_lt()).then(|| {
        (TaskMove { task: task.clone(), to: best.node.id, interrupts }, best.service_tasks)
    })
}
