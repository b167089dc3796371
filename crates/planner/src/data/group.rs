//! Groups of parts (node-local instances of volumes) that belong together because one task uses them. The parts of a
//! group are stored on the same node (their *home*), their replicas (*second copies*) share another node, and they fail
//! over together.

use std::collections::{BTreeMap, BTreeSet};

use cluster_model::fit::{self, NodeProjection, PlacementObstacle, PlacementRequest};
use cluster_model::spec::DisconnectPolicy;
use cluster_model::volume::PartName;
use cluster_model::volume::change::PartAtEpoch;
use cluster_model::{Node, Service, State, Task, TaskId};

use crate::volumes::movable_parts;

#[derive(Clone, Debug, Default)]
pub struct PartGroup {
    pub parts: Vec<PartAtEpoch>,
    /// The active tasks that use these parts or wait for them, and the last task of each sleeping service that uses them.
    pub tasks: Vec<TaskId>,
}

pub struct PartGroups(Vec<PartGroup>);

impl PartGroups {
    /// Groups all parts, except per-node parts.
    pub fn from_state(state: &State) -> Self {
        let mut group_index: BTreeMap<(&str, PartName), usize> = BTreeMap::new();
        let mut groups: Vec<PartGroup> = Vec::new();
        for (name, volume) in state.volumes() {
            let parts = volume.parts.iter().filter(|(part, _)| !matches!(part, PartName::Node(_)));
            for (part, stored) in parts {
                group_index.insert((name, *part), groups.len());
                let part_ref =
                    PartAtEpoch { volume: name.to_owned(), part: *part, epoch: stored.epoch };
                groups.push(PartGroup { parts: vec![part_ref], tasks: Vec::new() });
            }
        }
        // Union-find: each group that was merged into another points to that group.
        let mut parents: Vec<usize> = (0..groups.len()).collect();
        let volume_services = state
            .services()
            .filter(|candidate| crate::scope::service_volumes(candidate).next().is_some());
        for service in volume_services.filter(|service| !service.removed) {
            for task in volume_users(state, service) {
                let used = movable_parts(state, service, task);
                let used = used.filter_map(|(volume, part, _)| group_index.get(&(volume, part)));
                let used: BTreeSet<usize> = used.map(|index| find_root(&parents, *index)).collect();
                let Some(&first) = used.first() else { continue };
                groups[first].tasks.push(task.id);
                for other in used.into_iter().skip(1) {
                    let PartGroup { parts, tasks } = std::mem::take(&mut groups[other]);
                    groups[first].parts.extend(parts);
                    groups[first].tasks.extend(tasks);
                    parents[other] = first;
                }
            }
        }
        groups.retain(|group| !group.parts.is_empty());
        Self(groups)
    }

    pub fn all(&self) -> &[PartGroup] {
        &self.0
    }

    pub fn group_of(&self, volume: &str, part: PartName) -> Option<&PartGroup> {
        self.0.iter().find(|group| {
            group.parts.iter().any(|part_ref| part_ref.volume == volume && part_ref.part == part)
        })
    }
}

/// Returns the service's active tasks. For a sleeping service, the last task of its first slot represents the task that
/// will start.
fn volume_users<'a>(state: &'a State, service: &Service) -> impl Iterator<Item = &'a Task> {
    let mut active = state.tasks_of_service(service.id).filter(|task| task.fills_slot()).peekable();
    let is_sleeping = service.can_sleep() && active.peek().is_none();
    let stopped = is_sleeping
        .then(|| state.tasks_of_slot(service.id, 1).max_by_key(|task| task.creation_order()));
    active.chain(stopped.flatten())
}

fn find_root(parents: &[usize], mut index: usize) -> usize {
    while parents[index] != index {
        index = parents[index];
    }
    index
}

impl PartGroup {
    /// Returns whether one of the group's services has the disconnect policy `wait`. Its tasks keep running on an
    /// unreachable home, so the data there may still change.
    pub fn waits_for_home(&self, state: &State) -> bool {
        let services = self.tasks.iter().filter_map(|id| state.service(state.task(*id)?.service));
        services.into_iter().any(|service| service.spec.disconnect == DisconnectPolicy::Wait)
    }

    /// Returns the state without the group's data, which is used to find other nodes where its tasks could run.
    pub(crate) fn state_without_data(&self, state: &State) -> State {
        let mut without_data = state.clone();
        self.parts
            .iter()
            .for_each(|part_ref| without_data.forget_part(&part_ref.volume, part_ref.part));
        without_data
    }

    /// Returns whether the group's tasks could run on the node now. `without_data` is the result of
    /// [`Self::state_without_data`].
    pub(crate) fn tasks_fit_on(&self, without_data: &State, node: &Node) -> bool {
        // A task may share the network namespace of another service. That service's absence from the node is no
        // obstacle, because it follows the data too.
        let is_acceptable = |obstacle: Option<PlacementObstacle>| {
            obstacle.is_none_or(|obstacle| obstacle == PlacementObstacle::NoNetworkOwner)
        };
        fit::node_state_obstacle(node).is_none()
            && self.placement_requests(without_data).all(|request| {
                is_acceptable(fit::find_obstacle(
                    without_data,
                    node,
                    request,
                    NodeProjection::CURRENT,
                ))
            })
    }

    /// Returns whether the placement constraints of the group's tasks allow the node, regardless of its free capacity.
    pub(crate) fn allows_node(&self, state: &State, node: &Node) -> bool {
        self.placement_requests(state).all(|request| request.spec.placement.allows_node(node))
    }

    fn placement_requests<'a>(
        &'a self,
        state: &'a State,
    ) -> impl Iterator<Item = PlacementRequest<'a>> {
        self.tasks.iter().filter_map(|id| {
            let task = state.task(*id)?;
            let spec = state.service(task.service)?.placement_spec(task.revision)?;
            Some(PlacementRequest { service: task.service, spec, task })
        })
    }
}
