//! Mimics the leader's planning loop: a pass scoped to the changed services, or a full pass when a node has changed or
//! a wake-up is due.

use std::collections::BTreeSet;

use cluster_model::{PlanStep, ServiceId, State};
use cluster_planner::{PlanNote, PlanScope};

use crate::world::TestWorld;

#[derive(Default)]
pub struct PlanningLoop {
    /// The state after the previous pass.
    last_state: Option<State>,
    wake_at_ms: Option<u64>,
}

impl PlanningLoop {
    /// Runs one pass and applies its plan. Asserts that a full pass afterwards finds no more changes.
    pub fn run_pass(&mut self, world: &mut TestWorld) -> Vec<PlanStep> {
        let is_wake_up_due = self.wake_at_ms.is_some_and(|at_ms| at_ms <= world.now_ms);
        let scope: Option<BTreeSet<ServiceId>> =
            self.last_state.as_ref().filter(|_| !is_wake_up_due).and_then(|last_state| {
                let changes = world.state.changes(last_state);
                let affected =
                    cluster_planner::affected_services(last_state, &world.state, &changes);
                changes.nodes.is_empty().then_some(affected)
            });
        let plan = match &scope {
            Some(services) => world.compute_plan(PlanScope::Services(services)),
            None => world.compute_plan(PlanScope::All),
        };
        let pending_wake = self.wake_at_ms.filter(|at_ms| scope.is_some() && *at_ms > world.now_ms);
        self.wake_at_ms = [pending_wake, plan.wake_at_ms].into_iter().flatten().min();
        let is_truncated = plan.notes.contains(&PlanNote::Truncated);
        assert!(!is_truncated, "small worlds need no second pass: {plan:?}");
        if !plan.changes.is_empty() {
            world.apply_plan(plan.changes.clone());
        }
        let full_plan = world.compute_plan(PlanScope::All);
        assert_eq!(full_plan.changes, vec![], "a full pass found changes that {scope:?} missed");
        if let Some(at_ms) = full_plan.wake_at_ms {
            assert!(self.wake_at_ms.is_some_and(|next_ms| next_ms <= at_ms), "a wake-up was lost");
        }
        self.last_state = Some(world.state.clone());
        plan.changes
    }
}
