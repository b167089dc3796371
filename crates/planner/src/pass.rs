//! One planning pass. Each *round* runs the stages over the services in scope and then the scheduler, on a speculative
//! copy of the state (`draft`). Rounds repeat for the services that changed, until nothing changes.
//!
//! All work of a pass is bounded. Each service gets only a share of a round's quota, so that a large service cannot
//! starve the others.

use std::collections::BTreeSet;
use std::sync::Arc;

use cluster_model::spec::ServiceMode;
use cluster_model::{PlanStep, Service, ServiceId, State};

use crate::applied_times::{AppliedTimes, LeaderTime};
use crate::draft::PlanDraft;
use crate::now::PlanTime;
use crate::schedule::ScanLimits;
use crate::slots::{ServicePlanInput, ServiceSlots, StageSteps};
use crate::storm::StormGuard;
use crate::{
    IdGenerator, PlanNote, PlanScope, ReconcilePlan, checks, cron, drain, earliest, global, job,
    lost, queue, reaper, replicated, restart, rollout, schedule, scope, steady_state, volumes,
};

/// Maximum number of slots that one pass changes.
const MAX_SLOTS_PER_PASS: usize = 10_000;
/// Maximum number of slots of one service that one stage changes in one round.
const MAX_SLOTS_PER_STAGE: usize = 2_500;
/// Maximum number of tasks that one pass places or gives a pending reason.
const MAX_PLACEMENTS: usize = 10_000;
/// Once a pass has visited this many replicas, checking all nodes once is cheaper than checking the node of each task.
const NODE_SCAN_THRESHOLD: usize = 256;
/// Maximum number of rounds before a pass leaves the remaining work to the next pass.
const MAX_ROUNDS: usize = 24;
type StageFn = fn(&ServicePlanInput<'_>, &mut StageSteps);

/// The stages of a replicated service. `volumes` comes first, so that data locations are decided before any task moves.
/// `rollout` comes before `restart`, so that a slot that failed during an update is not first restarted with the old
/// revision.
const REPLICATED: &[StageFn] = &[
    volumes::plan,
    lost::plan,
    replicated::plan,
    rollout::judge,
    rollout::pairs,
    rollout::advance,
    restart::plan,
    drain::plan,
    reaper::plan,
];
/// The stages of a global service. Its slots belong to nodes and never move.
const GLOBAL: &[StageFn] = &[
    lost::plan,
    global::plan,
    rollout::judge,
    rollout::pairs,
    rollout::advance,
    restart::plan,
    reaper::plan,
];
/// The stages of a replicated job. Successful tasks are marked before another stage could treat their exit as a
/// failure, and the run's outcome is decided before more slots start.
const REPLICATED_JOB: &[StageFn] = &[
    volumes::plan,
    lost::plan,
    job::mark_completions,
    job::finish_run,
    job::start_slots,
    restart::plan,
    drain::plan,
    reaper::plan,
];
const GLOBAL_JOB: &[StageFn] = &[
    lost::plan,
    job::mark_completions,
    global::plan,
    job::finish_run,
    restart::plan,
    reaper::plan,
];
const SCHEDULED: &[StageFn] = &[cron::plan];
const REMOVED: &[StageFn] = &[lost::mark_all_lost];

fn stages_for(service: &Service) -> &'static [StageFn] {
    if service.removed {
        return REMOVED;
    }
    if service.spec.job.schedule.is_some() {
        return SCHEDULED;
    }
    match service.spec.mode {
        ServiceMode::Replicated { .. } => REPLICATED,
        ServiceMode::Global => GLOBAL,
        ServiceMode::ReplicatedJob { .. } => REPLICATED_JOB,
        ServiceMode::GlobalJob => GLOBAL_JOB,
    }
}

/// Plans for the services in scope and for every task that waits for a node.
///
/// *Guarantees*: `apply` accepts the whole plan on the view from which it was made. A second pass at the same time then
/// finds no work, unless the first was truncated (`wake_at_ms` is then `now_ms`) or the plan made queued changes due.
///
/// *Assumes*: a full pass runs at start-up, at `wake_at_ms`, and soon after every change of a node (the services on
/// that node are in scope at once).
pub fn plan(
    view: &State,
    scope: PlanScope<'_>,
    now: impl Into<LeaderTime>,
    ids: &mut IdGenerator,
) -> ReconcilePlan {
    plan_with_limits(view, scope, now, ids, ScanLimits::default())
}

/// Like [`plan`], with custom limits for the scheduler's fast path. The plan does not depend on the limits; tests lower
/// them to reach them on small clusters.
pub fn plan_with_limits(
    view: &State,
    scope: PlanScope<'_>,
    now: impl Into<LeaderTime>,
    ids: &mut IdGenerator,
    scan_limits: ScanLimits,
) -> ReconcilePlan {
    let LeaderTime { now, applied } = now.into();
    let now_ms = now.ms;
    let mut services: Vec<ServiceId> = match scope {
        PlanScope::All => view.services().map(|service| service.id).collect(),
        PlanScope::Services(ids) | PlanScope::Forecast(ids) => {
            with_parents(view, ids).into_iter().collect()
        }
    };
    // Start at a random service, so that truncated passes do not always skip the same services.
    let first = ids.allocate_range(1).0 as usize % services.len().max(1);
    services.rotate_left(first);
    let mut pass = PlanningPass::new(view, now, scan_limits);
    pass.applied = applied;
    pass.allow_launches = !matches!(scope, PlanScope::Forecast(_));
    for _ in 0..MAX_ROUNDS {
        pass.truncated = false;
        for service in services {
            pass.reconcile(service, ids);
        }
        pass.schedule(ids);
        let mut dirty = std::mem::take(&mut pass.dirty);
        if !dirty.is_empty() {
            dirty.append(&mut pass.cross_dependent_services);
        }
        services = with_parents(pass.draft.state(), &dirty).into_iter().collect();
        if services.is_empty() || pass.slots_left == 0 {
            break;
        }
    }
    // Queued changes (service updates that wait for their dependencies) are planned last and from the committed state.
    // `apply` may refuse any single step, so they must not depend on other steps, nor other steps on them. The next
    // pass handles their consequences. There are few of them, so all are checked in every scope.
    let queue_changes: Vec<PlanStep> = queue::plan(view).filter(|_| pass.allow_launches).collect();
    let unfinished = pass.truncated || !services.is_empty() || !queue_changes.is_empty();
    queue_changes.into_iter().for_each(|change| pass.draft.push(change));
    let (changes, refused) = pass.draft.finish();
    let mut plan = ReconcilePlan { changes, ..pass.plan };
    if refused > 0 {
        plan.notes.push(PlanNote::Refused { count: refused });
    }
    // If this pass changed nothing, an immediate further pass would make no progress either.
    if unfinished && !plan.changes.is_empty() {
        plan.wake_at_ms = Some(now_ms);
        plan.notes.push(PlanNote::Truncated);
    }
    plan
}

/// Adds the scheduled services that launched these jobs, because they react to the jobs' outcomes.
fn with_parents(state: &State, services: &BTreeSet<ServiceId>) -> BTreeSet<ServiceId> {
    let parents = services.iter().filter_map(|id| state.service(*id)?.parent);
    services.iter().copied().chain(parents).collect()
}

struct PlanningPass {
    draft: PlanDraft,
    storm_guard: Arc<StormGuard>,
    now: PlanTime,
    applied: AppliedTimes,
    /// The plan without its changes, which are in the draft.
    plan: ReconcilePlan,
    /// Caches whether no node is down or drained. Nodes do not change within a pass.
    all_nodes_usable: Option<bool>,
    /// Total replicas of the services visited so far. A service that is visited twice counts twice.
    visited_replicas: usize,
    /// Services that changed in this round.
    dirty: BTreeSet<ServiceId>,
    /// Services that are reconciled again when any other service changes.
    cross_dependent_services: BTreeSet<ServiceId>,
    slots_left: usize,
    placements_left: usize,
    scan_limits: ScanLimits,
    /// Whether schedules launch jobs and queued changes are applied. False in a forecast.
    allow_launches: bool,
    /// The last round reached a limit and left work undone.
    truncated: bool,
}

impl PlanningPass {
    fn new(view: &State, now: PlanTime, scan_limits: ScanLimits) -> Self {
        Self {
            draft: PlanDraft::new(view, now.ms),
            storm_guard: Arc::new(StormGuard::new(view, now.ms)),
            now,
            applied: AppliedTimes::default(),
            plan: ReconcilePlan::default(),
            all_nodes_usable: None,
            visited_replicas: 0,
            dirty: BTreeSet::new(),
            cross_dependent_services: BTreeSet::new(),
            slots_left: MAX_SLOTS_PER_PASS,
            placements_left: MAX_PLACEMENTS,
            scan_limits,
            allow_launches: true,
            truncated: false,
        }
    }

    /// Runs the stages over one service. Its slots are read again only after a stage that changed something, so a
    /// service in steady state is read once.
    fn reconcile(&mut self, id: ServiceId, ids: &mut IdGenerator) {
        self.draft.apply_pending();
        let is_steady = self.is_in_steady_state(id);
        if is_steady && !checks::are_enabled() {
            return;
        }
        let Some(service) = self.draft.state().service(id) else { return };
        if !self.allow_launches && service.spec.job.schedule.is_some() {
            return;
        }
        let was_removed = service.removed;
        let mut stages = stages_for(service).iter();
        loop {
            let state = self.draft.state().clone();
            let previous_wake_ms = self.plan.wake_at_ms;
            let changes = self.run_until_change(&state, id, was_removed, &mut stages, ids);
            // The state is copy-on-write, so writing to it while this view exists would copy data.
            drop(state);
            debug_assert!(
                !is_steady || changes.is_none() && previous_wake_ms == self.plan.wake_at_ms,
                "service {id} appeared to be in steady state, but a stage had work"
            );
            let Some(changes) = changes else { return };
            changes.into_iter().for_each(|change| self.draft.push(change));
            self.draft.apply_pending();
        }
    }

    /// Returns whether the service is in steady state. Checking all nodes up front pays off only for many replicas.
    fn is_in_steady_state(&mut self, id: ServiceId) -> bool {
        let state = self.draft.state();
        let Some(service) = state.service(id) else { return false };
        self.visited_replicas = self.visited_replicas.saturating_add(service.replicas() as usize);
        let has_many_replicas = self.visited_replicas >= NODE_SCAN_THRESHOLD;
        let all_nodes_usable = has_many_replicas
            && *self
                .all_nodes_usable
                .get_or_insert_with(|| steady_state::are_all_nodes_usable(state));
        steady_state::is_steady(state, service, all_nodes_usable)
    }

    /// Runs stages until one returns changes. Returns `None` if all stages have run or the service was removed.
    fn run_until_change(
        &mut self,
        state: &State,
        id: ServiceId,
        was_removed: bool,
        stages: &mut std::slice::Iter<'_, StageFn>,
        ids: &mut IdGenerator,
    ) -> Option<Vec<PlanStep>> {
        // A stage may have removed the service.
        let service = state.service(id).filter(|service| service.removed == was_removed)?;
        let slots = ServiceSlots::for_service(state, id);
        let storm_guard = self.storm_guard.clone();
        let mut view = ServicePlanInput::new(state, service, &slots, &storm_guard, self.now);
        view.applied = self.applied.clone();
        stages.map(|stage| self.run_stage(*stage, &view, ids)).find(|changes| !changes.is_empty())
    }

    /// Runs one stage and returns its changes.
    fn run_stage(
        &mut self,
        stage: StageFn,
        view: &ServicePlanInput<'_>,
        ids: &mut IdGenerator,
    ) -> Vec<PlanStep> {
        let quota = self.slots_left.min(MAX_SLOTS_PER_STAGE);
        let mut steps = StageSteps::with_quota(quota);
        stage(view, &mut steps);
        let output = steps.finish(quota, view.service.id, ids);
        self.slots_left -= output.changed_slots;
        self.truncated |= output.truncated;
        self.plan.wake_at_ms = earliest(self.plan.wake_at_ms, output.wake_at_ms);
        for note in output.notes {
            if !self.plan.notes.contains(&note) {
                self.plan.notes.push(note);
            }
        }
        if output.depends_on_others {
            self.cross_dependent_services.insert(view.service.id);
        }
        if !output.changes.is_empty() {
            self.dirty.insert(view.service.id);
        }
        for change in &output.changes {
            match change {
                PlanStep::Launch { child: id, .. } | PlanStep::RemoveJob { service: id, .. } => {
                    self.dirty.insert(*id);
                }
                // The location of one service's data affects the other services that use these volumes.
                PlanStep::BindVolumes { .. } => {
                    let volumes = scope::service_volumes(view.service).collect();
                    self.dirty.extend(scope::services_using(view.state, &volumes));
                }
                PlanStep::MovePart { volume, .. } => {
                    self.dirty.extend(scope::services_using(view.state, &[volume.as_str()].into()));
                }
                _ => {}
            }
        }
        output.changes
    }

    fn schedule(&mut self, ids: &mut IdGenerator) {
        let first_new = self.draft.changes().len();
        // If a service is dirty, another round follows.
        let is_converged = self.dirty.is_empty();
        let quota = self.placements_left;
        let scheduled = schedule::plan(&mut self.draft, quota, ids, self.scan_limits, is_converged);
        let changes = &self.draft.changes()[first_new..];
        self.placements_left = self.placements_left.saturating_sub(changes.len());
        self.truncated |= scheduled.truncated;
        self.plan.notes.retain(|note| !matches!(note, PlanNote::Unplaced { .. }));
        self.plan.notes.extend(scheduled.notes);
        for change in changes {
            match change {
                PlanStep::Explain { task, .. } | PlanStep::SetDesired { task, .. } => {
                    self.dirty.extend(self.draft.state().task(*task).map(|task| task.service));
                }
                PlanStep::CreateTasks { service, .. } => {
                    self.dirty.insert(*service);
                }
                _ => {}
            }
        }
        // Placing a task may have created data that other services share.
        let state = self.draft.state();
        let placed_services = scheduled.placed_services.iter().filter_map(|id| state.service(*id));
        let volumes = placed_services.flat_map(scope::service_volumes).collect();
        self.dirty.extend(scope::services_using(state, &volumes));
        // A service that only lacked nodes is usually in steady state after the placement, and then needs no further
        // round.
        for service in scheduled.placed_services {
            if scheduled.has_stale_reasons
                || !self.cross_dependent_services.is_empty()
                || !self.is_in_steady_state(service)
            {
                self.dirty.insert(service);
            }
        }
    }
}
