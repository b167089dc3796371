//! Records the deploys of stacks, and enforces the isolation that a stack requires.
//!
//! *Guarantee.* While a stack requires an isolation, none of its services has, queues or rolls back to a spec without it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::ApplyContext;
use crate::command::{ApplyError, ApplyReply, Command};
use crate::ingress::RoutingSpec;
use crate::service::Service;
use crate::spec::{ServiceSpec, TaskSpec};
use crate::stack::{
    DEPLOYS_MAX, DeployHistory, DeployedService, HISTORY_BYTES_MAX, RequiredIsolation, StackChange,
    StackDeploy, StackSource,
};
use crate::validate;

/// Leaves the versions out, because even an update without effect raises them.
fn settings(
    services: &BTreeMap<String, DeployedService>,
) -> impl Iterator<Item = (&ServiceSpec, &RoutingSpec)> {
    services.values().map(|service| (&*service.spec, &service.routing))
}

impl ApplyContext<'_> {
    pub(super) fn change_stack(&mut self, change: &StackChange) -> Result<ApplyReply, ApplyError> {
        match change {
            StackChange::RecordDeploy { source, proposed_by, unsent_services } => {
                self.record_deploy(source, proposed_by, unsent_services)?;
            }
            StackChange::RequireIsolation { stack, isolation } => {
                self.require_isolation(stack, isolation)?;
            }
        }
        Ok(ApplyReply::Done)
    }

    fn record_deploy(
        &mut self,
        source: &StackSource,
        proposed_by: &str,
        unsent_services: &BTreeSet<String>,
    ) -> Result<(), ApplyError> {
        let (stack, mut services) = (&source.stack, self.state.deployed_services(&source.stack));
        if services.is_empty() {
            return Err(ApplyError::NotFound { kind: "stack".into(), id: stack.clone() });
        }
        let old = self.state.deploy_history(stack);
        let earlier = old.into_iter().flat_map(|old| &old.services);
        let kept = earlier.filter(|(name, _)| unsent_services.contains(*name));
        services.extend(kept.map(|(name, service)| (name.clone(), service.clone())));
        let latest = old.and_then(|old| old.deploys.last());
        // A repeated command, or a deploy that changed nothing, must not push earlier deploys out.
        if latest.is_some_and(|latest| latest.source == *source)
            && old.is_some_and(|old| settings(&old.services).eq(settings(&services)))
        {
            return Ok(());
        }
        let number = latest.map_or(1, |latest| latest.number + 1);
        let mut deploys = old.map(|old| old.deploys.clone()).unwrap_or_default();
        deploys.push(StackDeploy {
            number,
            at_ms: self.at_ms,
            user: self.user.to_owned(),
            proposed_by: proposed_by.to_owned(),
            source: source.clone(),
        });
        let size = |deploys: &[StackDeploy]| -> usize {
            deploys.iter().map(|deploy| deploy.source.size_bytes()).sum()
        };
        while deploys.len() > DEPLOYS_MAX || deploys.len() > 1 && size(&deploys) > HISTORY_BYTES_MAX
        {
            deploys.remove(0);
        }
        let history = DeployHistory { deploys, services, version: self.index };
        self.state.tables.stacks.histories.insert(stack.clone(), Arc::new(history));
        Ok(())
    }

    fn require_isolation(
        &mut self,
        stack: &str,
        isolation: &RequiredIsolation,
    ) -> Result<(), ApplyError> {
        validate::name("stack", stack).map_err(ApplyError::Invalid)?;
        if let Some(runtime) = &isolation.runtime {
            validate::runtime_name("runtime", runtime).map_err(ApplyError::Invalid)?;
        }
        if self.state.required_isolation(stack).cloned().unwrap_or_default() == *isolation {
            return Ok(());
        }
        let lacks = |task: &TaskSpec| isolation.check(stack, "", task).is_err();
        let has_weaker_revision = |service: &&Service| {
            let tasks = self.state.tasks_of_service(service.id);
            let running = tasks.filter(|task| !task.status.state.is_terminal());
            // An unfinished update may roll back by itself.
            let rollout = service.rollout.as_ref().filter(|rollout| !rollout.state.is_over());
            let revisions = running.map(|task| task.revision).chain([service.revision]);
            let mut revisions = revisions.chain(rollout.map(|rollout| rollout.from));
            revisions.any(|number| service.task_spec(number).is_some_and(|task| lacks(task)))
        };
        let services = self.state.services().filter(|service| service.stack_name() == Some(stack));
        let mut names: BTreeSet<String> =
            services.filter(has_weaker_revision).map(|service| service.spec.name.clone()).collect();
        let deployed = self.state.deployed_services(stack).into_iter();
        names.extend(
            deployed.filter(|(_, service)| lacks(&service.spec.task)).map(|(name, _)| name),
        );
        if let Some(first) = names.first() {
            let others = match names.len() - 1 {
                0 => String::new(),
                count => format!(" and {count} more"),
            };
            return Err(ApplyError::NotNow(format!(
                "this isolation is missing in service {first}{others}; deploy the stack with it, and repeat the \
                 command when the update has finished"
            )));
        }
        let table = &mut self.state.tables.stacks.isolation;
        if crate::is_default(isolation) {
            table.remove(stack);
        } else {
            table.insert(stack.to_owned(), isolation.clone());
        }
        self.record_stack_note(stack, "its required isolation was changed");
        Ok(())
    }

    /// Refuses a spec that lacks the isolation of its stack, or of its branch's origin.
    pub(super) fn check_isolation(&self, spec: &ServiceSpec) -> Result<(), ApplyError> {
        let Some(stack) = spec.stack_name() else { return Ok(()) };
        let origin = self.state.branch(stack).map(|branch| branch.origin.as_str());
        origin.into_iter().chain([stack]).try_for_each(|stack| {
            let Some(required) = self.state.required_isolation(stack) else { return Ok(()) };
            required.check(stack, &spec.name, &spec.task).map_err(ApplyError::Invalid)
        })
    }

    /// Deletes the deploys of a stack together with its last service, because their files can contain passwords.
    /// Its branch policy ends too.
    pub(super) fn forget_removed_stacks(&mut self, command: &Command) {
        // A recorded service that still exists saves the search through all services.
        let state = &self.state;
        let has_recorded_service = |(stack, history): (&String, &Arc<DeployHistory>)| {
            let mut services = history
                .services
                .keys()
                .filter_map(|name| state.service(state.service_named(name)?));
            services.any(|service| !service.removed && service.stack_name() == Some(stack))
        };
        if !matches!(command, Command::RemoveService { .. } | Command::WithdrawChanges { .. })
            || state.tables.stacks.histories.iter().all(has_recorded_service)
        {
            return;
        }
        let services = self.state.services().filter(|service| !service.removed);
        let queued = self.state.queue().filter_map(|queued| queued.change.spec().stack_name());
        let existing: BTreeSet<&str> =
            services.filter_map(Service::stack_name).chain(queued).collect();
        let recorded = self.state.tables.stacks.histories.keys();
        let removed: Vec<String> =
            recorded.filter(|stack| !existing.contains(stack.as_str())).cloned().collect();
        for stack in removed {
            self.state.tables.stacks.histories.remove(&stack);
            self.state.tables.stacks.branch_policies.remove(&stack);
        }
    }
}
