//! Moves a *network owner*, a service whose network namespace another task uses, to that task's *home*, the node that
//! stores the task's data. The owner moves if it does not run on the home yet, unless another task uses its network on
//! its current node.
//!
//! The replacement starts while the old task keeps running (`rollout::pairs`). The move is attempted only once.

use cluster_model::fit::{self, NodeProjection, PlacementObstacle, PlacementRequest};
use cluster_model::service::RolloutState;
use cluster_model::spec::ServiceMode;
use cluster_model::task::RescheduleCause;
use cluster_model::{DesiredState, NewTask, Node, PlanStep, Service, State, Task, TaskReason};

use super::{TaskGroup, TaskPlacer, node_index};
use crate::budget::is_healthy;
use crate::drain;

impl<'a> TaskPlacer<'a> {
    /// Starts moving the task's network owner to the node of the task's data. Returns the task's pending message.
    pub(super) fn colocate_network_owner(
        &mut self,
        group: &TaskGroup<'a>,
        task: &'a Task,
    ) -> Option<String> {
        let name = group.spec.container.options.network_owner()?;
        let state = self.draft.state();
        let request = group.request(task);
        let home = self.view.node(fit::pinned_node(state, request)?)?;
        let obstacle = fit::find_obstacle(state, home, request, NodeProjection::CURRENT);
        if obstacle != Some(PlacementObstacle::NoNetworkOwner)
            || fit::constraint_obstacle(home, group.spec).is_some()
        {
            return None;
        }
        let owner = state.service(state.service_named(name)?)?;
        let is_on_home = |task: &Task| task.node == Some(home.id) && task.fills_slot();
        if !state.tasks_of_service(owner.id).any(is_on_home) {
            let old = movable_task(state, owner, home)?.clone();
            let spec = self.view.service(old.service)?.placement_spec(old.revision)?;
            self.start_replacement_on(&old, home);
            if let Some(index) = node_index(&self.nodes, home.id) {
                self.nodes[index].add_task(spec);
            }
        }
        Some(format!("waits until {name} runs on {}, where its data is", home.name))
    }

    fn start_replacement_on(&mut self, old: &Task, home: &Node) {
        let new_id = self.ids.allocate_range(1);
        let new = NewTask {
            desired: DesiredState::Running,
            beside: Some(old.id),
            ..NewTask::new(old.slot, TaskReason::Reschedule(RescheduleCause::Volume))
        };
        let (service, revision) = (old.service, old.revision);
        self.draft.push(PlanStep::CreateTasks {
            service,
            revision,
            base: new_id,
            tasks: vec![new],
        });
        self.draft.push(PlanStep::Assign { task: new_id, node: home.id });
        self.draft.apply_pending();
    }
}

/// Returns the service's only task, if it may move to `home` and no task uses its network on its current node.
fn movable_task<'s>(state: &'s State, owner: &Service, home: &Node) -> Option<&'s Task> {
    let is_single_replica = owner.mode() == ServiceMode::Replicated { replicas: 1 };
    let has_no_rollout = owner.rollout.as_ref().is_none_or(|r| r.state == RolloutState::Completed);
    if !is_single_replica || !has_no_rollout || !drain::may_overlap(state, owner) {
        return None;
    }
    let mut active = state.tasks_of_service(owner.id).filter(|task| task.fills_slot());
    let old = active.next().filter(|task| is_healthy(state, task))?;
    let was_tried =
        state.tasks_of_slot(owner.id, old.slot).any(|t| t.extras.overlaps_with == Some(old.id));
    if active.next().is_some() || was_tried || state.is_outdated(owner, old) {
        return None;
    }
    let uses_network = |task: &Task| {
        let service = state.service(task.service);
        let spec = service.and_then(|service| service.task_spec(task.revision));
        let network_owner = spec.and_then(|spec| spec.container.options.network_owner());
        task.holds_resources() && network_owner == Some(owner.spec.name.as_str())
    };
    let request = PlacementRequest {
        service: owner.id,
        spec: owner.placement_spec(old.revision)?,
        task: old,
    };
    let fits = || fit::find_obstacle(state, home, request, NodeProjection::CURRENT).is_none();
    (!state.tasks_of_node(old.node?).any(uses_network) && fits()).then_some(old)
}
