//! Decides whether a user may store a branch policy, and deploy or remove a branch.

use super::Checker;
use crate::branch::{self, Branch, BranchChange};
use crate::rights::reach::{POLICY_NAME, policy_reaches};
use crate::rights::{Allowance, Denial, Reach, UserRole};

impl Checker<'_> {
    pub(super) fn change_branch(&mut self, change: &BranchChange) {
        match change {
            BranchChange::SetPolicy { stack, policy } if self.rights.covers_stack(Some(stack)) => {
                self.change_stack(Some(stack), || format!("changing the branch policy of {stack}"));
                let reaches =
                    policy.iter().flat_map(|policy| policy_reaches(self.state, stack, policy));
                self.require_allowed(POLICY_NAME, Vec::from_iter(reaches));
            }
            BranchChange::Deploy(deploy) if self.rights.covers_branches_of(&deploy.origin) => {
                self.require_role(UserRole::Deployer, || "deploying a branch".into());
                let stack = branch::stack_name(&deploy.origin, &deploy.name);
                if let Some(branch) =
                    self.state.branch(&stack).filter(|old| old.origin == deploy.origin)
                {
                    self.require_copied_data(branch);
                }
                for restore in deploy.volumes.iter().flat_map(|volume| &volume.restore) {
                    self.require_copy(&stack, &restore.copy.rule.volume);
                }
            }
            BranchChange::SetPolicy { stack, .. }
            | BranchChange::Deploy(branch::BranchDeploy { origin: stack, .. }) => {
                self.deny_outside(format!("{stack} is not a stack of yours"));
            }
            BranchChange::Remove { stack, .. }
                if self.rights.covers_stack_or_branch(self.state, stack) =>
            {
                self.require_role(UserRole::Deployer, || "removing a branch".into());
            }
            BranchChange::Remove { stack, .. } => {
                let exists = self.state.branch(stack).is_some();
                self.denials.insert(Denial::NotFound {
                    kind: "branch",
                    name: stack.clone(),
                    exists,
                });
            }
        }
    }

    /// A user who can change a branch can read its data, whichever user had it copied.
    pub(super) fn require_copied_data(&mut self, branch: &Branch) {
        for copy in self.state.volumes_of_branch(branch).flat_map(|(_, volume)| &volume.copy) {
            self.require_copy(&branch.stack(), &copy.rule.volume);
        }
    }

    fn require_copy(&mut self, stack: &str, volume: &str) {
        if !self.rights.may_copy(self.state, volume) {
            self.require_allowed(stack, [Reach::Allowable(Allowance::Copy(volume.to_owned()))]);
        }
    }
}
