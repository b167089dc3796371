//! Decides whether a task fits on a node. The scheduler and `apply` share these checks. Each `*_obstacle` function runs
//! one check, and returns the reason why the task does not fit, or `None` if the check passes.
//!
//! A container counts against its node until its exit is reported. A task's requirements are compared with the node's
//! current usage, or with a projection in which some tasks have left and others have arrived. Projections find capacity
//! that is about to become free.

use std::collections::BTreeMap;

use crate::ClusterVersion;
use crate::mutants::{Mutant, is};

use crate::id::{NodeId, ServiceId};
use crate::network::{BlockOwner, Network};
use crate::node::{GenericCapacity, Node, NodeAvailability, NodeState};
use crate::spec::{ContainerOptions, NodePort, Resources, TaskSpec};
use crate::state::State;
use crate::task::{DesiredState, ObservedState, Task};
use crate::volume::Volume;

/// The named generic resources that are allocated to a task, by kind.
pub type NamedResources = Vec<(String, Vec<String>)>;

/// The first reason why a task does not fit on a node. Variants sort in the order in which they are shown to users.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PlacementObstacle {
    /// The constraint at this index in the spec is not met.
    Constraint(usize),
    Cpu,
    Memory,
    /// The node has too little of the generic resource at this index in the spec.
    Generic(usize),
    /// Another task on the node uses the host port.
    HostPort(NodePort),
    /// A service publishes the port on every worker.
    PublishedPort(NodePort),
    MaxPerNode,
    /// The node has free capacity, but it is reserved for another pending task, which has precedence and waits for more
    /// capacity to become free. Only planners report this.
    Reserved,
    Unhealthy,
    Down,
    Drained,
    Paused,
    /// The node has not sent a heartbeat yet.
    Unknown,
    /// The task is pinned to another node.
    PinnedElsewhere,
    /// The data of one of the task's volumes is on another node.
    VolumeElsewhere,
    /// The data of one of the task's volumes is moving to another node.
    VolumeMoving,
    /// The disk has too little free space for a new part (node-local instance) of a fixed-size volume.
    VolumeSpace,
    /// A new part of one of the task's volumes needs btrfs, which the worker lacks. Only planners check this.
    NoBtrfs,
    /// The rollback of one of the task's volumes failed, so its data belongs to a later revision. Only planners check
    /// this.
    RollbackFailed,
    /// The worker runs an older release, which does not support the task's spec.
    OutdatedWorker,
    /// The task uses networks, but the worker has no router (the component that forwards its tasks' packets).
    NoRouter,
    /// The task shares the network of another service, which has no running container on the node.
    NoNetworkOwner,
    /// A network of the task has no address left for the node.
    NetworkFull,
    /// The task uses an encrypted network, but the worker cannot encrypt.
    NoEncryption,
    /// The worker does not have the task's runtime.
    NoRuntime,
    /// The task's runtime failed the worker's test.
    BrokenRuntime,
    /// The task needs a user namespace, but the worker cannot create one.
    NoUserNamespaces,
}

impl PlacementObstacle {
    /// Returns whether the obstacle is a lack of capacity, which disappears when tasks leave the node.
    pub fn is_lack_of_capacity(self) -> bool {
        match self {
            PlacementObstacle::Cpu
            | PlacementObstacle::Memory
            | PlacementObstacle::Generic(_)
            | PlacementObstacle::HostPort(_) => true,
            PlacementObstacle::Constraint(_)
            | PlacementObstacle::PublishedPort(_)
            | PlacementObstacle::MaxPerNode
            | PlacementObstacle::Reserved
            | PlacementObstacle::Unhealthy
            | PlacementObstacle::Down
            | PlacementObstacle::Drained
            | PlacementObstacle::Paused
            | PlacementObstacle::Unknown
            | PlacementObstacle::PinnedElsewhere
            | PlacementObstacle::VolumeElsewhere
            | PlacementObstacle::VolumeMoving
            | PlacementObstacle::VolumeSpace
            | PlacementObstacle::NoBtrfs
            | PlacementObstacle::RollbackFailed
            | PlacementObstacle::OutdatedWorker
            | PlacementObstacle::NoRouter
            | PlacementObstacle::NoNetworkOwner
            | PlacementObstacle::NetworkFull
            | PlacementObstacle::NoEncryption
            | PlacementObstacle::NoRuntime
            | PlacementObstacle::BrokenRuntime
            | PlacementObstacle::NoUserNamespaces => false,
        }
    }
}

/// A task that needs a node.
#[derive(Clone, Copy, Debug)]
pub struct PlacementRequest<'a> {
    pub service: ServiceId,
    /// The spec that governs placement: the result of [`crate::Service::placement_spec`] for the task's revision.
    pub spec: &'a TaskSpec,
    pub task: &'a Task,
}

/// A hypothetical state of a node, in which some tasks have left and others have arrived.
#[derive(Clone, Copy)]
pub struct NodeProjection<'a> {
    /// Selects the tasks that are assumed to have left.
    pub is_gone: &'a dyn Fn(&Task) -> bool,
    /// The tasks that are assumed to have arrived.
    pub incoming: &'a [IncomingTask<'a>],
}

/// A task that will get a node's capacity once it is free.
#[derive(Clone, Copy, Debug)]
pub struct IncomingTask<'a> {
    pub service: ServiceId,
    pub spec: &'a TaskSpec,
}

impl NodeProjection<'_> {
    /// The node in its current state.
    pub const CURRENT: NodeProjection<'static> =
        NodeProjection { is_gone: &|_| false, incoming: &[] };
    /// The node after all stopping tasks have exited.
    pub const AFTER_STOPS: NodeProjection<'static> =
        NodeProjection { is_gone: &is_stopping, incoming: &[] };
}

/// Returns whether the task's desired state is past `Running`, so that it will release its resources.
pub fn is_stopping(task: &Task) -> bool {
    task.desired > DesiredState::Running
}

/// Returns the named resources that the task would get, or the first obstacle. `apply` calls this function, and
/// managers of different releases must reach the same state, so its result must never change between releases.
pub fn fits(
    state: &State,
    node: &Node,
    request: PlacementRequest<'_>,
) -> Result<NamedResources, PlacementObstacle> {
    if let Some(obstacle) = static_obstacle_in_apply(state, node, request) {
        return Err(obstacle);
    }
    let used = state.node_usage(node.id).reserved;
    if let Some(obstacle) =
        resource_obstacle(node.description.capacity, used, request.spec.reservations)
    {
        return Err(obstacle);
    }
    if !has_extra_requirements(request.spec) {
        return Ok(NamedResources::new());
    }
    match extra_obstacle(state, node, request, NodeProjection::CURRENT) {
        Some(obstacle) => Err(obstacle),
        None => allocate_named_resources(state, node, request),
    }
}

/// Like [`fits`], but for a projected state of the node, and without allocating named resources.
pub fn find_obstacle(
    state: &State,
    node: &Node,
    request: PlacementRequest<'_>,
    projection: NodeProjection<'_>,
) -> Option<PlacementObstacle> {
    static_obstacle(state, node, request)
        .or_else(|| {
            let used = projected_usage(state, node.id, projection);
            resource_obstacle(node.description.capacity, used, request.spec.reservations)
        })
        .or_else(|| extra_obstacle(state, node, request, projection))
}

/// Checks the conditions that do not change when tasks leave: the node's state and its suitability for the task.
pub fn static_obstacle(
    state: &State,
    node: &Node,
    request: PlacementRequest<'_>,
) -> Option<PlacementObstacle> {
    static_obstacle_in_apply(state, node, request)
        .or_else(|| btrfs_obstacle(state, node, request))
        .or_else(|| rollback_obstacle(state, request))
}

/// The subset of [`static_obstacle`] that managers of all releases check.
fn static_obstacle_in_apply(
    state: &State,
    node: &Node,
    request: PlacementRequest<'_>,
) -> Option<PlacementObstacle> {
    node_state_obstacle(node)
        .or_else(|| pinning_obstacle(state, node.id, request))
        .or_else(|| capability_obstacle(state, node, request.spec))
        .or_else(|| allocation_obstacle(state, node.id, request))
        .or_else(|| constraint_obstacle(node, request.spec))
}

/// Checks that the node's worker supports the spec and can attach the task to its networks.
#[inline]
pub fn capability_obstacle(
    state: &State,
    node: &Node,
    spec: &TaskSpec,
) -> Option<PlacementObstacle> {
    let supports_volumes = || node.supports(ClusterVersion::V0_2);
    if !node.supports_spec(spec) || state.uses_volume_objects(spec) && !supports_volumes() {
        return Some(PlacementObstacle::OutdatedWorker);
    }
    if spec.uses_volumes() && state.uses_btrfs(spec) && !node.supports(ClusterVersion::V0_3) {
        return Some(PlacementObstacle::OutdatedWorker);
    }
    let options = &spec.container.options;
    if let Some(obstacle) = isolation_obstacle(node, options) {
        return Some(obstacle);
    }
    if !options.networks.is_empty() {
        if let Some(owner) = options.network_owner() {
            return (!runs_on_node(state, node.id, owner))
                .then_some(PlacementObstacle::NoNetworkOwner);
        }
        if !options.lacks_cluster_network() && !node.has_router() {
            return Some(PlacementObstacle::NoRouter);
        }
    }
    (state.uses_encrypted_network(spec) && node.description.worker.encryption.is_none())
        .then_some(PlacementObstacle::NoEncryption)
}

/// Checks that the node has the task's runtime and can create its user namespace. `apply` may call this, because specs with
/// these options exist only after all managers run 0.4.0.
#[inline]
fn isolation_obstacle(node: &Node, options: &ContainerOptions) -> Option<PlacementObstacle> {
    let offered = &node.description.worker.runtimes;
    if let Some(name) = &options.runtime {
        match offered.oci.get(name) {
            None => return Some(PlacementObstacle::NoRuntime),
            Some(probe) if !probe.works => return Some(PlacementObstacle::BrokenRuntime),
            // Only the router can connect a sandbox, which has its own network stack.
            Some(_)
                if options.is_sandboxed() && !options.has_no_network() && !node.has_router() =>
            {
                return Some(PlacementObstacle::NoRouter);
            }
            Some(_) => {}
        }
    }
    let has_user_namespaces = || offered.user_namespaces.as_ref().is_some_and(|probe| probe.works);
    (options.user_namespace && !has_user_namespaces())
        .then_some(PlacementObstacle::NoUserNamespaces)
}

fn runs_on_node(state: &State, node: NodeId, service: &str) -> bool {
    let Some(service) = state.service_named(service) else { return false };
    let is_running = |task: &Task| {
        task.desired <= DesiredState::Running && task.status.state == ObservedState::Running
    };
    state.tasks_of_node(node).any(|task| task.service == service && is_running(task))
}

/// Checks that the node has disk space for the task's new volumes, and a free address in each of the task's networks.
#[inline]
pub fn allocation_obstacle(
    state: &State,
    node: NodeId,
    request: PlacementRequest<'_>,
) -> Option<PlacementObstacle> {
    if request.spec.uses_volumes() && state.lacks_volume_space(node, request) {
        return Some(PlacementObstacle::VolumeSpace);
    }
    let mut attachments = request.spec.container.options.networks.iter();
    let owner = BlockOwner::Node(node);
    let is_full = |name: &str| {
        state.network_named(name).is_some_and(|network| !state.has_address_for(network, owner))
    };
    attachments
        .any(|attachment| is_full(&attachment.network))
        .then_some(PlacementObstacle::NetworkFull)
}

/// Checks that the node supports btrfs if the task would create a btrfs image there. Parts that already exist are not
/// checked.
#[inline]
pub fn btrfs_obstacle(
    state: &State,
    node: &Node,
    request: PlacementRequest<'_>,
) -> Option<PlacementObstacle> {
    let needs_btrfs = |volume: &Volume| volume.spec.protection.needs_btrfs();
    let is_lacking = request.spec.uses_volumes()
        && node.description.worker.lacks_btrfs
        && state.volumes_without_part(node.id, request).any(needs_btrfs);
    is_lacking.then_some(PlacementObstacle::NoBtrfs)
}

/// Checks that the task would not run an earlier revision on data whose rollback failed.
#[inline]
pub fn rollback_obstacle(
    state: &State,
    request: PlacementRequest<'_>,
) -> Option<PlacementObstacle> {
    let has_failed = request.spec.uses_volumes()
        && state.parts_for(request).any(|(.., part)| {
            state
                .service_with_failed_rollback(part)
                .is_some_and(|service| service.id == request.service)
        });
    has_failed.then_some(PlacementObstacle::RollbackFailed)
}

/// Returns whether the task uses a network with user-defined subnets, where every task consumes one of a limited number
/// of addresses.
pub fn uses_fixed_subnets(state: &State, spec: &TaskSpec) -> bool {
    let mut attachments = spec.container.options.networks.iter();
    let has_subnets = |network: &Network| !network.spec.subnets.is_empty();
    attachments.any(|attachment| state.network_named(&attachment.network).is_some_and(has_subnets))
}

/// Checks that neither the task nor its data is bound to another node.
pub fn pinning_obstacle(
    state: &State,
    node: NodeId,
    request: PlacementRequest<'_>,
) -> Option<PlacementObstacle> {
    if request.task.extras.pinned_node.is_some_and(|target| target != node) {
        return Some(PlacementObstacle::PinnedElsewhere);
    }
    if !request.spec.uses_volumes() {
        return None;
    }
    if state.volume_homes(request).any(|(_, home)| home != node) {
        return Some(PlacementObstacle::VolumeElsewhere);
    }
    state.unavailable_volume(request).map(|_| PlacementObstacle::VolumeMoving)
}

/// Returns the node to which the task is pinned, either directly or because its volumes' data is there.
pub fn pinned_node(state: &State, request: PlacementRequest<'_>) -> Option<NodeId> {
    let home = || state.volume_homes(request).map(|(_, home)| home).next();
    request.task.extras.pinned_node.or_else(home)
}

/// Checks that the node currently accepts tasks.
pub fn node_state_obstacle(node: &Node) -> Option<PlacementObstacle> {
    match node.state {
        NodeState::Ready => {}
        NodeState::Down => return Some(PlacementObstacle::Down),
        NodeState::Unknown => return Some(PlacementObstacle::Unknown),
    }
    match node.spec.availability {
        NodeAvailability::Active => {}
        NodeAvailability::Pause => return Some(PlacementObstacle::Paused),
        NodeAvailability::Drain => return Some(PlacementObstacle::Drained),
    }
    (!node.description.healthy).then_some(PlacementObstacle::Unhealthy)
}

/// Returns the first constraint that the node does not meet.
#[inline]
pub fn constraint_obstacle(node: &Node, spec: &TaskSpec) -> Option<PlacementObstacle> {
    let constraints = &spec.placement.constraints;
    constraints
        .iter()
        .position(|constraint| !constraint.matches_node(node))
        .map(PlacementObstacle::Constraint)
}

/// Checks that the node has enough free CPU and memory.
#[inline]
pub fn resource_obstacle(
    capacity: Resources,
    used: Resources,
    requested: Resources,
) -> Option<PlacementObstacle> {
    if used.cpu_nanos.saturating_add(requested.cpu_nanos) > capacity.cpu_nanos {
        Some(PlacementObstacle::Cpu)
    } else if used.memory_bytes.saturating_add(requested.memory_bytes) > capacity.memory_bytes
        && !is(Mutant::Overcommit)
    {
        Some(PlacementObstacle::Memory)
    } else {
        None
    }
}

fn projected_usage(state: &State, node: NodeId, projection: NodeProjection<'_>) -> Resources {
    let mut used = state.node_usage(node).reserved;
    for task in active_tasks(state, node).filter(|task| (projection.is_gone)(task)) {
        let Some(reserved) = task_spec(state, task).map(|spec| spec.reservations) else { continue };
        used.cpu_nanos = used.cpu_nanos.saturating_sub(reserved.cpu_nanos);
        used.memory_bytes = used.memory_bytes.saturating_sub(reserved.memory_bytes);
    }
    for requested in projection.incoming.iter().map(|task| task.spec.reservations) {
        used.cpu_nanos = used.cpu_nanos.saturating_add(requested.cpu_nanos);
        used.memory_bytes = used.memory_bytes.saturating_add(requested.memory_bytes);
    }
    used
}

/// Returns whether a spec requires more than CPU, memory and constraints, so that the node's tasks must be checked
/// individually.
#[inline]
pub fn has_extra_requirements(spec: &TaskSpec) -> bool {
    !spec.host_ports.is_empty() || !spec.generic.is_empty() || spec.placement.max_per_node > 0
}

/// Checks generic resources, host ports and the maximum number of tasks per node.
pub fn extra_obstacle(
    state: &State,
    node: &Node,
    request: PlacementRequest<'_>,
    projection: NodeProjection<'_>,
) -> Option<PlacementObstacle> {
    let spec = request.spec;
    if !has_extra_requirements(spec) {
        return None;
    }
    let stays = |task: &&Task| task.id != request.task.id && !(projection.is_gone)(task);
    let staying_specs =
        || active_tasks(state, node.id).filter(stays).filter_map(|task| task_spec(state, task));
    let other_specs = || staying_specs().chain(projection.incoming.iter().map(|task| task.spec));
    for (index, (kind, requested)) in spec.generic.iter().enumerate() {
        let used: u64 = other_specs()
            .filter_map(|other| other.generic.get(kind))
            .fold(0, |sum, amount| sum.saturating_add(*amount));
        let total = node.description.generic.get(kind).map_or(0, GenericCapacity::count);
        if used.saturating_add(*requested) > total {
            return Some(PlacementObstacle::Generic(index));
        }
    }
    for port in spec.host_ports.iter().map(|port| port.node_port()) {
        if state.port_owner(port).is_some() {
            return Some(PlacementObstacle::PublishedPort(port));
        }
        if other_specs().any(|other| other.host_ports.iter().any(|bound| bound.node_port() == port))
        {
            return Some(PlacementObstacle::HostPort(port));
        }
    }
    let max = spec.placement.max_per_node;
    (max > 0 && count_service_tasks(state, node.id, request, projection) >= max)
        .then_some(PlacementObstacle::MaxPerNode)
}

/// Returns the unallocated amount of a generic resource on a node.
pub fn free_generic_resource(state: &State, node: &Node, kind: &str) -> u64 {
    let amounts =
        active_tasks(state, node.id).filter_map(|task| task_spec(state, task)?.generic.get(kind));
    let used = amounts.fold(0u64, |sum, amount| sum.saturating_add(*amount));
    node.description.generic.get(kind).map_or(0, GenericCapacity::count).saturating_sub(used)
}

/// Counts the service's tasks on a node for the per-node limit. Every other slot that has an active task there counts,
/// even if that task is stopping. In the requesting task's own slot, only an old task that keeps running while it
/// starts (`overlaps_with`) counts, because any other task there is being replaced. Each incoming task counts as a
/// further slot.
fn count_service_tasks(
    state: &State,
    node: NodeId,
    request: PlacementRequest<'_>,
    projection: NodeProjection<'_>,
) -> u32 {
    let mut tasks_by_slot: BTreeMap<u32, u32> = BTreeMap::new();
    let mut overlapping = 0;
    for task in active_tasks(state, node).filter(|task| task.service == request.service) {
        if task.id == request.task.id || (projection.is_gone)(task) {
            continue;
        }
        if task.slot != request.task.slot {
            *tasks_by_slot.entry(task.slot).or_default() += u32::from(task.fills_slot());
        } else if request.task.extras.overlaps_with == Some(task.id) {
            overlapping = 1;
        }
    }
    let incoming_count =
        projection.incoming.iter().filter(|incoming| incoming.service == request.service).count();
    let filled = tasks_by_slot.values().map(|filled| (*filled).max(1)).sum::<u32>();
    filled
        .saturating_add(overlapping)
        .saturating_add(u32::try_from(incoming_count).unwrap_or(u32::MAX))
}

/// Allocates the lowest free names of each named generic resource.
fn allocate_named_resources(
    state: &State,
    node: &Node,
    request: PlacementRequest<'_>,
) -> Result<NamedResources, PlacementObstacle> {
    let mut chosen = NamedResources::new();
    for (index, (kind, requested)) in request.spec.generic.iter().enumerate() {
        let Some(GenericCapacity::Named(node_names)) = node.description.generic.get(kind) else {
            continue;
        };
        let is_taken = |name: &String| {
            active_tasks(state, node.id)
                .flat_map(|task| &task.extras.generic)
                .any(|(held_kind, names)| held_kind == kind && names.contains(name))
        };
        let mut free: Vec<&String> = node_names.iter().filter(|name| !is_taken(name)).collect();
        free.sort_unstable();
        free.dedup();
        let requested = usize::try_from(*requested).unwrap_or(usize::MAX);
        if free.len() < requested {
            return Err(PlacementObstacle::Generic(index));
        }
        if requested > 0 {
            chosen.push((kind.clone(), free.into_iter().take(requested).cloned().collect()));
        }
    }
    Ok(chosen)
}

fn active_tasks(state: &State, node: NodeId) -> impl Iterator<Item = &Task> {
    state.tasks_of_node(node).filter(|task| task.holds_resources())
}

/// Returns the spec of the task's own revision, which determines the resources that it holds.
fn task_spec<'a>(state: &'a State, task: &Task) -> Option<&'a TaskSpec> {
    Some(state.service(task.service)?.task_spec(task.revision)?)
}
