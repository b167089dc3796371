//! The planning loop: wake, look at what changed, plan, propose. A wake-up carries no data; the
//! loop compares views, and a periodic full pass must find nothing.
//!
//! Full passes skip services at rest, and debug builds check this shortcut. Changed nodes and waiting tasks do not wait
//! for a full pass.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use cluster_model::mutants::{Mutant, is};
use cluster_model::{Change, Command, Reply, Service, ServiceId, State};
use cluster_planner::storm::{self, Storm};
use cluster_planner::{ClockSet, Ids, Note, Now, Plan, Scope};

use crate::clock::Reading;
use crate::context::Context;
use crate::ids::mint;
use crate::metrics::PLAN;

/// How often everything is looked at although nothing changed.
const FULL_PASS_PERIOD: Duration = Duration::from_secs(30);
/// Pause after a plan that could not be proposed, so that a group without majority is not flooded.
const PROPOSE_PAUSE: Duration = Duration::from_millis(200);
/// Of the time, full passes that follow changes of nodes take at most one part in so many. What is on
/// a node that changed is looked at at once.
const FULL_PASS_SHARE: u32 = 10;
/// After a pass that took time, as much time is left to everything else, within this bound: what
/// changes meanwhile is looked at together. Small clusters do not notice.
const PAUSE_MAX: Duration = Duration::from_millis(250);
const PAUSE_MIN: Duration = Duration::from_millis(2);
/// Shortest time between passes on a timer that come to nothing.
const IDLE_PAUSE: Duration = Duration::from_millis(50);

pub async fn run(context: Context) -> anyhow::Result<()> {
    let mut feed = context.raft.feed();
    feed.mark_changed();
    let mut last: Option<State> = None;
    let mut full_pass_at = Instant::now() + FULL_PASS_PERIOD;
    let mut wake_at: Option<Instant> = None;
    let mut storms = StormLog::default();
    let mut full_pass = FullPass::default();
    let leads_since = Instant::now();
    let plans = context.metrics.histogram(PLAN, &[]);
    let mut time = context.clock.watch();
    let mut clock = *time.borrow_and_update();
    loop {
        let timer = wake_at.map_or(full_pass_at, |wake_at| wake_at.min(full_pass_at));
        tokio::select! {
            changed = feed.changed() => changed?,
            changed = time.changed() => changed?,
            () = tokio::time::sleep_until(timer.into()) => {}
        }
        let before = std::mem::replace(&mut clock, *time.borrow_and_update());
        if clock != before {
            keep_deadlines(&context, before, clock).await;
        }
        let state = context.raft.view().state;
        // A timer that is due counts whatever the wake-up was. When the clock was set, all are due.
        let now = Instant::now();
        let due = now >= timer || clock != before;
        let before = last.replace(state.clone());
        // At a lower priority than the sessions: a pass over thousands of tasks must delay no heartbeat, and its
        // plan cannot be sent faster than the sessions run.
        let pass = context.background.run({
            let (context, state) = (context.clone(), state.clone());
            move || {
                let look = match &before {
                    None => Look::All,
                    // Which service a timer belongs to is the planner's knowledge.
                    Some(_) if due => Look::All,
                    Some(last) => Look::of(last, &state, full_pass.may_begin(now)),
                };
                let date_ms = context.clock.date_ms();
                let leads_since_ms = clock.at_ms(leads_since);
                let now = Now { ms: clock.now_ms(), date_ms, leads_since_ms, set: clock.set };
                let plan = look.plan(&state, now);
                (look, plan)
            }
        });
        let (look, plan) = pass.await?;
        if let Look::Services { all_follow: true, .. } = look {
            let at = full_pass.next();
            wake_at = Some(wake_at.map_or(at, |known| known.min(at)));
        }
        if matches!(look, Look::All) {
            storms.look(&state, clock.now_ms());
        }
        let Some(plan) = plan else { continue };
        let took = now.elapsed();
        plans.observe(took);
        log_notes(&plan);
        if matches!(look, Look::All) {
            full_pass = FullPass::ended(now);
            full_pass_at = now + FULL_PASS_PERIOD;
            wake_at = None;
        }
        let done = match plan.changes.is_empty() {
            true => PassResult::Nothing,
            false if is(Mutant::DoublePlacement) => propose_unawaited(&context, plan.changes).await,
            false => propose(&context, plan.changes).await,
        };
        if let Some(at_ms) = plan.wake_at_ms {
            let at = done.not_before(clock.instant_at(at_ms));
            wake_at = Some(wake_at.map_or(at, |known| known.min(at)));
        }
        if matches!(done, PassResult::Failed) {
            // Nothing in the state shows that this was not done.
            last = None;
            feed.mark_changed();
        }
        if took > PAUSE_MIN {
            tokio::time::sleep(took.min(PAUSE_MAX)).await;
        }
    }
}

/// The clock was set: deadlines go with it, before anybody takes them for over.
async fn keep_deadlines(context: &Context, before: Reading, clock: Reading) {
    let moment = Instant::now();
    let set = ClockSet { from_ms: before.at_ms(moment), to_ms: clock.at_ms(moment) };
    for command in cluster_planner::keep_deadlines(&context.raft.view().state, set) {
        if let Err(failure) = context.propose(command).await {
            tracing::warn!(reason = %failure, "the deadline of a drain is not set with the clock");
        }
    }
}

/// What became of a pass.
enum PassResult {
    Nothing,
    Some,
    /// Every step was stale: what made it so is a change that wakes the loop by itself.
    Refused,
    Failed,
}

impl PassResult {
    /// A pass that got nowhere is not repeated at once, whatever the planner thinks.
    fn not_before(&self, at: Instant) -> Instant {
        let now = Instant::now();
        match self {
            PassResult::Nothing | PassResult::Refused | PassResult::Failed if at <= now => {
                now + IDLE_PAUSE
            }
            _ => at,
        }
    }
}

fn log_notes(plan: &Plan) {
    for note in &plan.notes {
        match note {
            Note::Refused { .. } => tracing::warn!(%note, "a planner contradicts the state"),
            _ => tracing::debug!(%note, "planned"),
        }
    }
}

/// Logs when a storm begins, grows and ends.
#[derive(Default)]
struct StormLog {
    logged: Option<Storm>,
}

impl StormLog {
    fn look(&mut self, state: &State, now_ms: u64) {
        let now = storm::assess(state, now_ms);
        if now == self.logged {
            return;
        }
        match &now {
            Some(storm) => tracing::error!(reason = storm.text, "replacing nothing"),
            None => tracing::warn!("the storm is over: silent nodes are replaced again"),
        }
        self.logged = now;
    }
}

/// The last full pass: when it ended and what it took.
#[derive(Clone, Copy, Default)]
struct FullPass(Option<(Instant, Duration)>);

impl FullPass {
    fn ended(begun: Instant) -> Self {
        Self(Some((Instant::now(), begun.elapsed())))
    }

    /// When the next one may follow a change of a node.
    fn next(self) -> Instant {
        self.0.map_or_else(Instant::now, |(ended, took)| ended + took * FULL_PASS_SHARE)
    }

    fn may_begin(self, now: Instant) -> bool {
        self.next() <= now
    }
}

/// What a pass looks at.
enum Look {
    All,
    Services {
        services: BTreeSet<ServiceId>,
        /// A node changed, so all of them have to be looked at soon.
        all_follow: bool,
    },
}

impl Look {
    fn of(last: &State, state: &State, all_may: bool) -> Self {
        let changes = state.changes(last);
        let nodes = !changes.nodes.is_empty();
        if changes.cluster || nodes && all_may {
            return Look::All;
        }
        let mut services = cluster_planner::concerned(last, state, &changes);
        for node in &changes.nodes {
            services.extend(state.services_of_node(*node));
        }
        if nodes {
            let global = |service: &&Service| service.spec.mode.is_global() && !service.removed;
            services.extend(state.services().filter(global).map(|service| service.id));
        }
        Look::Services { services, all_follow: nodes }
    }

    fn plan(&self, state: &State, now: Now) -> Option<Plan> {
        let mut ids = Ids::new(mint());
        let scope = match self {
            Look::All => Scope::All,
            // Tasks that wait for a node are looked at in any case.
            Look::Services { services, all_follow: false } if services.is_empty() => return None,
            Look::Services { services, .. } => Scope::Services(services),
        };
        Some(cluster_planner::plan(state, scope, now, &mut ids))
    }
}

/// A ticket allows its holder to send data, and what the planner derives from its seed can be computed from the ids
/// of tasks.
fn draw_tickets(changes: &mut [Change]) {
    for change in changes {
        if let Change::MovePart { ticket, .. } = change {
            *ticket = mint();
        }
    }
}

async fn propose(context: &Context, mut changes: Vec<Change>) -> PassResult {
    draw_tickets(&mut changes);
    if changes.is_empty() {
        return PassResult::Nothing;
    }
    let count = changes.len();
    let at_ms = context.clock.now_ms();
    match context.propose(Command::Plan { at_ms, changes }).await {
        Ok((index, reply)) => {
            tracing::debug!(count, index, ?reply, "plan applied");
            match reply {
                Reply::Counted { taken: 0, .. } => PassResult::Refused,
                _ => PassResult::Some,
            }
        }
        Err(failure) => {
            tracing::warn!(count, reason = %failure, "plan not applied");
            tokio::time::sleep(PROPOSE_PAUSE).await;
            PassResult::Failed
        }
    }
}

/// A deliberate bug for the simulation: the next pass looks at everything before this plan is applied.
async fn propose_unawaited(context: &Context, changes: Vec<Change>) -> PassResult {
    let context = context.clone();
    tokio::spawn(async move { propose(&context, changes).await });
    tokio::time::sleep(PAUSE_MIN).await;
    PassResult::Failed
}

#[cfg(test)]
mod tests {
    use cluster_model::NodeId;
    use cluster_model::volume::PartName;

    use super::*;

    #[test]
    fn no_ticket_reveals_another() {
        let moving = |slot| Change::MovePart {
            volume: "data".to_owned(),
            part: PartName::Slot(slot),
            epoch: 1,
            to: NodeId(2),
            ticket: 7,
        };
        let mut changes = [moving(1), moving(2)];
        draw_tickets(&mut changes);
        let [Change::MovePart { ticket: one, .. }, Change::MovePart { ticket: two, .. }] = changes
        else {
            panic!("{changes:?}")
        };
        assert!(one != two && one != 7 && two != 7);
    }
}
