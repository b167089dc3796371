//! Removes the branches that have expired, and completes the removal of branches whose tasks have stopped.

use cluster_model::apply::TRIAL_INDEX;
use cluster_model::branch::{Branch, BranchChange};
use cluster_model::{Command, State, apply};

use crate::PlanTime;

pub fn plan(state: &State, now: PlanTime) -> Vec<Command> {
    let next_step = |(stack, branch): (&str, &Branch)| {
        let change =
            BranchChange::Remove { stack: stack.to_owned(), version: Some(branch.version) };
        let command = Command::ChangeBranch(Box::new(change));
        let is_due = if branch.is_removed {
            let mut trial = state.clone();
            apply(&mut trial, TRIAL_INDEX, &command);
            // One object that another stack uses must not keep the others.
            let count = |state: &State| state.volumes().count() + state.files().count();
            trial.branch(stack).is_none() || count(&trial) < count(state)
        } else {
            now.pending_deadline(branch.deployed_at_ms, branch.lifetime_ms).is_none()
        };
        is_due.then_some(command)
    };
    state.branches().filter_map(next_step).collect()
}

#[cfg(test)]
mod tests {
    use cluster_model::branch::{BranchDeploy, BranchPolicy};

    use super::*;
    use crate::ClockAdjustment;

    const HOUR_MS: u64 = 3_600_000;

    #[test]
    fn branch_expires_after_its_lifetime_but_not_by_a_jump_of_the_clock() {
        let (mut state, policy) = (State::default(), Some(BranchPolicy::new("preview.test")));
        let (origin, name) = ("shop".to_owned(), "pr-1".to_owned());
        let deploy =
            BranchDeploy { origin, name, lifetime_ms: HOUR_MS, volumes: Vec::new(), at_ms: 1 };
        let changes = [
            BranchChange::SetPolicy { stack: "shop".into(), policy },
            BranchChange::Deploy(deploy),
        ];
        for (index, change) in (1..).zip(changes) {
            apply(&mut state, index, &Command::ChangeBranch(Box::new(change))).reply.unwrap();
        }
        assert_eq!(plan(&state, HOUR_MS.into()), []);
        let adjustment = Some(ClockAdjustment { from_ms: 10, to_ms: 5 * HOUR_MS });
        assert_eq!(plan(&state, PlanTime { adjustment, ..(5 * HOUR_MS).into() }), []);

        let [removal] = plan(&state, (HOUR_MS + 1).into()).try_into().unwrap();
        apply(&mut state, 3, &removal).reply.unwrap();
        assert_eq!(state.branches().count(), 0);
    }
}
