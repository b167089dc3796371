//! The planning loop: wakes, determines the changes, plans, and proposes the plan. A wake-up carries no data: the loop
//! finds the changes by comparing views of the state. A periodic full pass plans all services, and should find nothing
//! left to do.
//!
//! Full passes skip services in steady state, and debug builds verify this shortcut. Changed nodes and pending tasks
//! are handled without waiting for a full pass.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use cluster_model::mutants::{Mutant, is};
use cluster_model::{ApplyReply, Command, PlanStep, Service, ServiceId, State};
use cluster_planner::applied_times::LeaderTime;
use cluster_planner::storm::{self, StormReport};
use cluster_planner::{ClockAdjustment, IdGenerator, PlanNote, PlanScope, ReconcilePlan};

use super::applied_log::LeaderClock;
use crate::clock::ClockReading;
use crate::context::ManagerContext;
use crate::ids::random_id;
use crate::metrics::PLAN;

/// Interval of full passes when nothing changes.
const FULL_PASS_INTERVAL: Duration = Duration::from_secs(30);
/// Delay after a failed proposal, so that a Raft group without a quorum is not flooded.
const PROPOSE_RETRY_DELAY: Duration = Duration::from_millis(200);
/// After a full pass, a node change triggers the next full pass only after this multiple of the last pass's duration.
/// The services on the changed node are still planned immediately.
const FULL_PASS_COOLDOWN_FACTOR: u32 = 10;
/// After a slow pass the loop sleeps for as long as the pass took, up to this limit. This leaves time for other work
/// and batches the changes that arrive meanwhile. Small clusters are not affected.
const MAX_COOLDOWN: Duration = Duration::from_millis(250);
const MIN_COOLDOWN: Duration = Duration::from_millis(2);
/// Minimum delay between timer-driven passes that make no progress.
const IDLE_DELAY: Duration = Duration::from_millis(50);
/// Interval of checks while a recovered cluster waits for its workers.
const WORKER_WAIT_INTERVAL: Duration = Duration::from_secs(1);

pub async fn run(context: ManagerContext) -> anyhow::Result<()> {
    let mut applied_states = context.raft.subscribe_applied();
    applied_states.mark_changed();
    let mut last_planned: Option<State> = None;
    let mut full_pass_at = Instant::now() + FULL_PASS_INTERVAL;
    let mut wake_at: Option<Instant> = None;
    let mut storms = StormLog::default();
    let mut last_full_pass = LastFullPass::default();
    let leader_clock = LeaderClock::start(&context);
    let plan_durations = context.metrics.histogram(PLAN, &[]);
    let mut clock_updates = context.clock.watch();
    let mut clock = *clock_updates.borrow_and_update();
    loop {
        let deadline = wake_at.map_or(full_pass_at, |wake_at| wake_at.min(full_pass_at));
        tokio::select! {
            changed = applied_states.changed() => changed?,
            changed = clock_updates.changed() => changed?,
            () = tokio::time::sleep_until(deadline.into()) => {}
        }
        let previous_clock = std::mem::replace(&mut clock, *clock_updates.borrow_and_update());
        if clock != previous_clock {
            shift_deadlines(&context, previous_clock, clock).await;
        }
        let state = context.raft.view().state;
        if context.health.worker_wait.is_waiting(&state) {
            full_pass_at = Instant::now() + WORKER_WAIT_INTERVAL;
            continue;
        }
        // A due timer counts regardless of the cause of the wake-up. After a clock step, all timers are due.
        let now = Instant::now();
        let is_timer_due = now >= deadline || clock != previous_clock;
        let previous_state = last_planned.replace(state.clone());
        // Plan at a lower priority than the sessions: a pass over thousands of tasks must not delay heartbeats, and its
        // plan cannot be dispatched faster than the sessions run.
        let pass = context.background_executor.run({
            let (context, state, leader_clock) =
                (context.clone(), state.clone(), leader_clock.clone());
            move || {
                let scope = match &previous_state {
                    None => PassScope::All,
                    // Only the planner knows which service a timer belongs to.
                    Some(_) if is_timer_due => PassScope::All,
                    Some(previous) => {
                        PassScope::from_changes(previous, &state, last_full_pass.is_allowed(now))
                    }
                };
                let plan = scope.plan(&state, leader_clock.time(&context, clock));
                (scope, plan)
            }
        });
        let (scope, plan) = pass.await?;
        if let PassScope::Services { needs_full_pass: true, .. } = scope {
            let at = last_full_pass.next_allowed();
            wake_at = Some(wake_at.map_or(at, |old| old.min(at)));
        }
        if matches!(scope, PassScope::All) {
            storms.update(&state, clock.now_ms());
        }
        let Some(plan) = plan else { continue };
        let took = now.elapsed();
        plan_durations.observe(took);
        log_notes(&plan);
        if matches!(scope, PassScope::All) {
            last_full_pass = LastFullPass::ending_now(now);
            full_pass_at = now + FULL_PASS_INTERVAL;
            wake_at = None;
        }
        let result = match plan.changes.is_empty() {
            true => PassResult::NoChanges,
            false if is(Mutant::DoublePlacement) => propose_unawaited(&context, plan.changes).await,
            false => propose(&context, plan.changes).await,
        };
        if let Some(at_ms) = plan.wake_at_ms {
            let at = result.next_wake_time(clock.instant_at(at_ms));
            wake_at = Some(wake_at.map_or(at, |old| old.min(at)));
        }
        if matches!(result, PassResult::Failed) {
            // The state does not show that the plan failed, so force a full pass.
            last_planned = None;
            applied_states.mark_changed();
        }
        if took > MIN_COOLDOWN {
            tokio::time::sleep(took.min(MAX_COOLDOWN)).await;
        }
    }
}

/// Shifts drain deadlines by a step of the clock, before they can be mistaken for expired.
async fn shift_deadlines(context: &ManagerContext, before: ClockReading, clock: ClockReading) {
    let now = Instant::now();
    let adjustment = ClockAdjustment { from_ms: before.at_ms(now), to_ms: clock.at_ms(now) };
    for command in cluster_planner::shift_drain_deadlines(&context.raft.view().state, adjustment) {
        if let Err(failure) = context.propose(command).await {
            tracing::warn!(reason = %failure, "failed to shift a drain deadline after a clock step");
        }
    }
}

/// The outcome of a planning pass.
enum PassResult {
    NoChanges,
    Applied,
    /// Every change in the plan was stale. The state change that caused this wakes the loop again.
    Stale,
    Failed,
}

impl PassResult {
    /// Returns the next wake-up time. A pass that made no progress is not repeated immediately, even if the planner
    /// asks for that.
    fn next_wake_time(&self, at: Instant) -> Instant {
        let now = Instant::now();
        match self {
            PassResult::NoChanges | PassResult::Stale | PassResult::Failed if at <= now => {
                now + IDLE_DELAY
            }
            _ => at,
        }
    }
}

fn log_notes(plan: &ReconcilePlan) {
    for note in &plan.notes {
        match note {
            PlanNote::Refused { .. } => tracing::warn!(%note, "a planner contradicts the state"),
            _ => tracing::debug!(%note, "planned"),
        }
    }
}

/// Logs when a storm (the simultaneous loss of most nodes of a zone) begins, grows and ends.
#[derive(Default)]
struct StormLog {
    logged: Option<StormReport>,
}

impl StormLog {
    fn update(&mut self, state: &State, now_ms: u64) {
        let current = storm::detect(state, now_ms);
        if current == self.logged {
            return;
        }
        match &current {
            Some(storm) => tracing::error!(
                reason = storm.text,
                "storm detected; tasks of unreachable nodes are not replaced"
            ),
            None => {
                tracing::warn!("the storm is over: tasks of unreachable nodes are replaced again")
            }
        }
        self.logged = current;
    }
}

/// The end time and the duration of the last full pass.
#[derive(Clone, Copy, Default)]
struct LastFullPass(Option<(Instant, Duration)>);

impl LastFullPass {
    fn ending_now(started: Instant) -> Self {
        Self(Some((Instant::now(), started.elapsed())))
    }

    /// Returns the earliest time at which a node change may trigger the next full pass.
    fn next_allowed(self) -> Instant {
        self.0.map_or_else(Instant::now, |(ended, took)| ended + took * FULL_PASS_COOLDOWN_FACTOR)
    }

    fn is_allowed(self, now: Instant) -> bool {
        self.next_allowed() <= now
    }
}

/// The services that a planning pass covers.
enum PassScope {
    All,
    Services {
        services: BTreeSet<ServiceId>,
        /// A node changed, so a full pass must follow soon.
        needs_full_pass: bool,
    },
}

impl PassScope {
    fn from_changes(previous: &State, state: &State, full_pass_allowed: bool) -> Self {
        let changes = state.changes(previous);
        let nodes_changed = !changes.nodes.is_empty();
        if changes.cluster || nodes_changed && full_pass_allowed {
            return PassScope::All;
        }
        let mut services = cluster_planner::affected_services(previous, state, &changes);
        for node in &changes.nodes {
            services.extend(state.services_of_node(*node));
        }
        if nodes_changed {
            let is_global = |service: &&Service| service.spec.mode.is_global() && !service.removed;
            services.extend(state.services().filter(is_global).map(|service| service.id));
        }
        PassScope::Services { services, needs_full_pass: nodes_changed }
    }

    fn plan(&self, state: &State, now: LeaderTime) -> Option<ReconcilePlan> {
        let mut ids = IdGenerator::new(random_id());
        let scope = match self {
            PassScope::All => PlanScope::All,
            // After a node change, pending tasks are planned even if no service is affected.
            PassScope::Services { services, needs_full_pass: false } if services.is_empty() => {
                return None;
            }
            PassScope::Services { services, .. } => PlanScope::Services(services),
        };
        Some(cluster_planner::plan(state, scope, now, &mut ids))
    }
}

/// Replaces the planner's ids of volume operations with random values. An operation id authorizes its holder to send
/// data, and values derived from the planner's seed can be computed from task ids.
fn randomize_operation_ids(changes: &mut [PlanStep]) {
    for change in changes {
        if let PlanStep::MovePart { operation_id, .. } = change {
            *operation_id = random_id();
        }
    }
}

async fn propose(context: &ManagerContext, mut changes: Vec<PlanStep>) -> PassResult {
    randomize_operation_ids(&mut changes);
    if changes.is_empty() {
        return PassResult::NoChanges;
    }
    let count = changes.len();
    let at_ms = context.clock.now_ms();
    match context.propose(Command::Plan { at_ms, changes }).await {
        Ok((index, reply)) => {
            tracing::debug!(count, index, ?reply, "plan applied");
            match reply {
                ApplyReply::Counted { taken: 0, .. } => PassResult::Stale,
                _ => PassResult::Applied,
            }
        }
        Err(failure) => {
            tracing::warn!(count, reason = %failure, "plan not applied");
            tokio::time::sleep(PROPOSE_RETRY_DELAY).await;
            PassResult::Failed
        }
    }
}

/// A mutant (a deliberate bug that the simulation must detect): the next full pass starts before this plan is applied.
async fn propose_unawaited(context: &ManagerContext, changes: Vec<PlanStep>) -> PassResult {
    let context = context.clone();
    tokio::spawn(async move { propose(&context, changes).await });
    tokio::time::sleep(MIN_COOLDOWN).await;
    PassResult::Failed
}

#[cfg(test)]
mod tests {
    use cluster_model::NodeId;
    use cluster_model::volume::PartName;

    use super::*;

    #[test]
    fn move_operation_ids_are_randomized_independently() {
        let move_step = |slot| PlanStep::MovePart {
            volume: "data".to_owned(),
            part: PartName::Slot(slot),
            epoch: 1,
            to: NodeId(2),
            operation_id: 7,
        };
        let mut changes = [move_step(1), move_step(2)];
        randomize_operation_ids(&mut changes);
        let [
            PlanStep::MovePart { operation_id: one, .. },
            PlanStep::MovePart { operation_id: two, .. },
        ] = changes
        else {
            panic!("{changes:?}")
        };
        assert!(one != two && one != 7 && two != 7);
    }
}
