//! A candidate node: its resource usage, including the placements of this pass, and the obstacles to placing a task on
//! it.

use cluster_model::fit::{self, IncomingTask, NodeProjection, PlacementObstacle, PlacementRequest};
use cluster_model::spec::Resources;
use cluster_model::state::ReservedUsage;
use cluster_model::{Node, State, TaskSpec};

pub(crate) struct CandidateNode<'a> {
    pub node: &'a Node,
    /// A copy of the node's capacity, because it is read very often for all nodes.
    pub capacity: Resources,
    pub used: Resources,
    pub task_count: u32,
    /// The portions of `used` and `task_count` that belong to tasks that are stopping.
    pub stopping_usage: Resources,
    pub stopping_tasks: u32,
    /// Tasks that wait for the capacity of the stopping tasks. That capacity is not given to other tasks.
    pub claims: Vec<IncomingTask<'a>>,
    /// The obstacle that keeps all tasks off the node, if there is one.
    pub state_obstacle: Option<PlacementObstacle>,
}

impl<'a> CandidateNode<'a> {
    pub fn new(node: &'a Node, usage: ReservedUsage) -> Self {
        Self { state_obstacle: fit::node_state_obstacle(node), ..Self::new_usable(node, usage) }
    }

    /// Creates the candidate for a node that is known to accept tasks.
    pub fn new_usable(node: &'a Node, usage: ReservedUsage) -> Self {
        Self {
            node,
            capacity: node.description.capacity,
            used: usage.reserved,
            task_count: usage.tasks,
            stopping_usage: usage.stopping,
            stopping_tasks: usage.stopping_tasks,
            claims: Vec::new(),
            state_obstacle: None,
        }
    }

    /// Checks whether CPU and memory suffice, taking claims into account.
    #[inline]
    pub fn resource_obstacle(&self, spec: &TaskSpec) -> Option<PlacementObstacle> {
        fit::resource_obstacle(self.capacity, self.used, spec.reservations).or_else(|| {
            let is_claimed = !self.claims.is_empty()
                && fit::resource_obstacle(self.capacity, self.expected_usage(), spec.reservations)
                    .is_some();
            is_claimed.then_some(PlacementObstacle::Reserved)
        })
    }

    /// Returns the usage after all stopping tasks have ended and all claiming tasks have been placed.
    pub fn expected_usage(&self) -> Resources {
        let mut reserved = Resources {
            cpu_nanos: self.used.cpu_nanos.saturating_sub(self.stopping_usage.cpu_nanos),
            memory_bytes: self.used.memory_bytes.saturating_sub(self.stopping_usage.memory_bytes),
        };
        for claim in &self.claims {
            add_resources(&mut reserved, claim.spec.reservations);
        }
        reserved
    }

    /// Checks the requirements other than CPU, memory and constraints.
    pub fn extra_obstacle(
        &self,
        state: &State,
        request: PlacementRequest<'_>,
    ) -> Option<PlacementObstacle> {
        let obstacle = fit::btrfs_obstacle(state, self.node, request)
            .or_else(|| fit::rollback_obstacle(state, request))
            .or_else(|| fit::allocation_obstacle(state, self.node.id, request));
        if obstacle.is_some() || !fit::has_extra_requirements(request.spec) {
            return obstacle;
        }
        fit::extra_obstacle(state, self.node, request, NodeProjection::CURRENT).or_else(|| {
            let expected = NodeProjection { is_gone: &fit::is_stopping, incoming: &self.claims };
            let is_claimed = !self.claims.is_empty()
                && fit::extra_obstacle(state, self.node, request, expected).is_some();
            is_claimed.then_some(PlacementObstacle::Reserved)
        })
    }

    /// Runs all checks for one task. Returns `None` if the node can accept it.
    pub fn obstacle(
        &self,
        state: &State,
        request: PlacementRequest<'_>,
    ) -> Option<PlacementObstacle> {
        fit::pinning_obstacle(state, self.node.id, request)
            .or(self.state_obstacle)
            .or_else(|| fit::capability_obstacle(state, self.node, request.spec))
            .or_else(|| fit::constraint_obstacle(self.node, request.spec))
            .or_else(|| self.resource_obstacle(request.spec))
            .or_else(|| self.extra_obstacle(state, request))
    }

    pub fn add_task(&mut self, spec: &TaskSpec) {
        add_resources(&mut self.used, spec.reservations);
        self.task_count += 1;
    }

    /// Reserves CPU, memory and all other resources for a task that will be placed here later.
    pub fn reserve(&mut self, incoming: IncomingTask<'a>) {
        self.add_task(incoming.spec);
        // Claims are added to the usage that remains, so the task is counted as stopping to avoid counting it twice.
        add_resources(&mut self.stopping_usage, incoming.spec.reservations);
        self.claims.push(incoming);
    }

    /// Subtracts a task that runs on this node, so that it can be evaluated as if it were unplaced.
    pub fn remove_task(&mut self, spec: &TaskSpec) {
        let reserved = spec.reservations;
        self.used.cpu_nanos = self.used.cpu_nanos.saturating_sub(reserved.cpu_nanos);
        self.used.memory_bytes = self.used.memory_bytes.saturating_sub(reserved.memory_bytes);
        self.task_count = self.task_count.saturating_sub(1);
    }

    /// Updates the stopping usage after tasks on this node were set to stop.
    pub fn refresh_stopping(&mut self, usage: ReservedUsage) {
        self.stopping_usage = usage.stopping;
        self.stopping_tasks = usage.stopping_tasks;
    }

    pub fn free_resources(&self) -> Resources {
        let Resources { cpu_nanos, memory_bytes } = self.capacity;
        Resources {
            cpu_nanos: cpu_nanos.saturating_sub(self.used.cpu_nanos),
            memory_bytes: memory_bytes.saturating_sub(self.used.memory_bytes),
        }
    }
}

fn add_resources(to: &mut Resources, more: Resources) {
    to.cpu_nanos = to.cpu_nanos.saturating_add(more.cpu_nanos);
    to.memory_bytes = to.memory_bytes.saturating_add(more.memory_bytes);
}
