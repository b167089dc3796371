//! Whether a node can take a task: the one rule of both the scheduler and `apply`.
//!
//! Containers count against their node until their exit was reported. What a task would hold is
//! compared with what the others hold, or would hold if some were gone and others had come, which
//! is how room that is about to be free is found.

use std::collections::BTreeMap;

use crate::ClusterVersion;
use crate::mutants::{Mutant, is};

use crate::id::{NodeId, ServiceId};
use crate::network::{Holder, Network};
use crate::node::{Availability, Generic, Node, NodeState};
use crate::spec::{Port, Resources, TaskSpec};
use crate::state::State;
use crate::task::{Desired, Observed, Task};
use crate::volume::Volume;

/// Named generic resources a task gets, by kind.
pub type Names = Vec<(String, Vec<String>)>;

/// What speaks against a node; the first that applies. In the order in which people read them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Obstacle {
    /// By its place in the spec.
    Constraint(usize),
    Cpu,
    Memory,
    /// By the place of its kind in the spec.
    Generic(usize),
    /// A task on the node has the port.
    HostPort(Port),
    /// Every worker listens on the port for a service.
    Published(Port),
    MaxPerNode,
    /// There is room, but a task that comes first waits for more of it. Only planners say so.
    Promised,
    Unhealthy,
    Down,
    Drained,
    Paused,
    Unknown,
    /// The task is for another node.
    Target,
    /// Another node has the data of one of its volumes.
    Volume,
    /// The data of one of its volumes is on the way to another node.
    VolumeMoves,
    /// The disk has no room for a new part of one of its volumes, which has a size.
    VolumeRoom,
    /// The worker cannot use btrfs, which a new part of one of its volumes needs. Only planners check this.
    NoBtrfs,
    /// The rollback of one of its volumes failed, so its data is of a later revision. Only planners check this.
    RollbackFailed,
    /// The worker is of an older release, which would not run the task as its spec says.
    Older,
    /// The worker has no router, and the task is for networks.
    NoRouter,
    /// No container runs there of the service whose network the task uses.
    NoNetworkOwner,
    /// A network of the task has no address left for the node.
    NetworkFull,
    /// The worker cannot encrypt, and the task is for an encrypted network.
    NoEncryption,
}

impl Obstacle {
    /// It goes away when tasks leave the node.
    pub fn is_room(self) -> bool {
        match self {
            Obstacle::Cpu | Obstacle::Memory | Obstacle::Generic(_) | Obstacle::HostPort(_) => true,
            Obstacle::Constraint(_)
            | Obstacle::Published(_)
            | Obstacle::MaxPerNode
            | Obstacle::Promised
            | Obstacle::Unhealthy
            | Obstacle::Down
            | Obstacle::Drained
            | Obstacle::Paused
            | Obstacle::Unknown
            | Obstacle::Target
            | Obstacle::Volume
            | Obstacle::VolumeMoves
            | Obstacle::VolumeRoom
            | Obstacle::NoBtrfs
            | Obstacle::RollbackFailed
            | Obstacle::Older
            | Obstacle::NoRouter
            | Obstacle::NoNetworkOwner
            | Obstacle::NetworkFull
            | Obstacle::NoEncryption => false,
        }
    }
}

/// A task that looks for a node.
#[derive(Clone, Copy, Debug)]
pub struct Seeker<'a> {
    pub service: ServiceId,
    /// What it is placed by: [`crate::Service::rules_of`] its revision.
    pub spec: &'a TaskSpec,
    pub task: &'a Task,
}

/// A node as it would be.
#[derive(Clone, Copy)]
pub struct Supposed<'a> {
    /// These tasks have left.
    pub gone: &'a dyn Fn(&Task) -> bool,
    /// These have come.
    pub come: &'a [Coming<'a>],
}

/// A task that is to get a node's room once it is free.
#[derive(Clone, Copy, Debug)]
pub struct Coming<'a> {
    pub service: ServiceId,
    pub spec: &'a TaskSpec,
}

impl Supposed<'_> {
    /// The node as it is.
    pub const NOW: Supposed<'static> = Supposed { gone: &|_| false, come: &[] };
    /// Whatever is being stopped has ended.
    pub const STOPPED: Supposed<'static> = Supposed { gone: &leaving, come: &[] };
}

/// The task is being stopped and has not ended yet, as far as its holding anything goes.
pub fn leaving(task: &Task) -> bool {
    task.desired > Desired::Running
}

/// Returns the named resources that the task would get, or the first obstacle. This is the check of `apply`, so it must
/// give the same result in every release.
pub fn fits(state: &State, node: &Node, seeker: Seeker<'_>) -> Result<Names, Obstacle> {
    if let Some(obstacle) = fixed_in_apply(state, node, seeker) {
        return Err(obstacle);
    }
    let used = state.usage(node.id).reserved;
    if let Some(obstacle) = room(node.description.capacity, used, seeker.spec.reservations) {
        return Err(obstacle);
    }
    if !has_extras(seeker.spec) {
        return Ok(Names::new());
    }
    match extras(state, node, seeker, Supposed::NOW) {
        Some(obstacle) => Err(obstacle),
        None => names(state, node, seeker),
    }
}

/// As [`fits`] for a node as it would be; names are not chosen.
pub fn obstacle(
    state: &State,
    node: &Node,
    seeker: Seeker<'_>,
    supposed: Supposed<'_>,
) -> Option<Obstacle> {
    fixed(state, node, seeker)
        .or_else(|| {
            let used = used(state, node.id, supposed);
            room(node.description.capacity, used, seeker.spec.reservations)
        })
        .or_else(|| extras(state, node, seeker, supposed))
}

/// What no leaving task changes: the node's state, and whether it is the right one.
pub fn fixed(state: &State, node: &Node, seeker: Seeker<'_>) -> Option<Obstacle> {
    fixed_in_apply(state, node, seeker)
        .or_else(|| without_btrfs(state, node, seeker))
        .or_else(|| after_failed_rollback(state, seeker))
}

/// The part of [`fixed`] that managers of all releases check.
fn fixed_in_apply(state: &State, node: &Node, seeker: Seeker<'_>) -> Option<Obstacle> {
    unusable(node)
        .or_else(|| belongs_elsewhere(state, node.id, seeker))
        .or_else(|| beyond(state, node, seeker.spec))
        .or_else(|| without_place(state, node.id, seeker))
        .or_else(|| unmet(node, seeker.spec))
}

/// The node's worker does not understand the spec, or its tasks cannot be in the networks.
#[inline]
pub fn beyond(state: &State, node: &Node, spec: &TaskSpec) -> Option<Obstacle> {
    let knows_volumes = || node.supports(ClusterVersion::V0_2);
    if !node.supports_spec(spec) || state.uses_volume_objects(spec) && !knows_volumes() {
        return Some(Obstacle::Older);
    }
    if spec.uses_volumes() && state.uses_btrfs(spec) && !node.supports(ClusterVersion::V0_3) {
        return Some(Obstacle::Older);
    }
    let options = &spec.container.options;
    if !options.networks.is_empty() {
        if let Some(owner) = options.network_owner() {
            return (!runs_there(state, node.id, owner)).then_some(Obstacle::NoNetworkOwner);
        }
        if !options.shares_no_network() && !node.has_router() {
            return Some(Obstacle::NoRouter);
        }
    }
    (state.is_encrypted(spec) && node.description.worker.encryption.is_none())
        .then_some(Obstacle::NoEncryption)
}

fn runs_there(state: &State, node: NodeId, service: &str) -> bool {
    let Some(service) = state.service_named(service) else { return false };
    let runs =
        |task: &Task| task.desired <= Desired::Running && task.status.state == Observed::Running;
    state.tasks_of_node(node).any(|task| task.service == service && runs(task))
}

/// A network that the task names is full, as far as the node goes, or its disk has no room for a new volume.
#[inline]
pub fn without_place(state: &State, node: NodeId, seeker: Seeker<'_>) -> Option<Obstacle> {
    if seeker.spec.uses_volumes() && state.lacks_volume_room(node, seeker) {
        return Some(Obstacle::VolumeRoom);
    }
    let mut named = seeker.spec.container.options.networks.iter();
    let holder = Holder::Node(node);
    let is_full = |name: &str| {
        state.network_named(name).is_some_and(|known| !state.has_address_for(known, holder))
    };
    named.any(|one| is_full(&one.network)).then_some(Obstacle::NetworkFull)
}

/// The task would create a btrfs image on a node that cannot. Data that is already there keeps its tasks.
#[inline]
pub fn without_btrfs(state: &State, node: &Node, seeker: Seeker<'_>) -> Option<Obstacle> {
    let is_needed = |volume: &Volume| volume.spec.protection.needs_btrfs();
    let is_lacking = seeker.spec.uses_volumes()
        && node.description.worker.lacks_btrfs
        && state.volumes_without_part(node.id, seeker).any(is_needed);
    is_lacking.then_some(Obstacle::NoBtrfs)
}

/// The task would run an earlier revision on data that failed to go back with it.
#[inline]
pub fn after_failed_rollback(state: &State, seeker: Seeker<'_>) -> Option<Obstacle> {
    let has_failed = seeker.spec.uses_volumes()
        && state.parts_for(seeker).any(|(.., part)| {
            state.failed_rollback(part).is_some_and(|service| service.id == seeker.service)
        });
    has_failed.then_some(Obstacle::RollbackFailed)
}

/// A network that the task names has no addresses but those that users chose, so that each task counts.
pub fn counts_addresses(state: &State, spec: &TaskSpec) -> bool {
    let mut named = spec.container.options.networks.iter();
    let is_bounded = |known: &Network| !known.spec.subnets.is_empty();
    named.any(|one| state.network_named(&one.network).is_some_and(is_bounded))
}

/// The task or its data belongs to another node.
pub fn belongs_elsewhere(state: &State, node: NodeId, seeker: Seeker<'_>) -> Option<Obstacle> {
    if seeker.task.extras.target.is_some_and(|target| target != node) {
        return Some(Obstacle::Target);
    }
    if !seeker.spec.uses_volumes() {
        return None;
    }
    if state.volume_homes(seeker).any(|(_, home)| home != node) {
        return Some(Obstacle::Volume);
    }
    state.closed_volume(seeker).map(|_| Obstacle::VolumeMoves)
}

/// The only node that will do for the task, if there is but one.
pub fn only_node(state: &State, seeker: Seeker<'_>) -> Option<NodeId> {
    let home = || state.volume_homes(seeker).map(|(_, home)| home).next();
    seeker.task.extras.target.or_else(home)
}

/// The node takes no tasks at present.
pub fn unusable(node: &Node) -> Option<Obstacle> {
    match node.state {
        NodeState::Ready => {}
        NodeState::Down => return Some(Obstacle::Down),
        NodeState::Unknown => return Some(Obstacle::Unknown),
    }
    match node.spec.availability {
        Availability::Active => {}
        Availability::Pause => return Some(Obstacle::Paused),
        Availability::Drain => return Some(Obstacle::Drained),
    }
    (!node.description.healthy).then_some(Obstacle::Unhealthy)
}

/// The first constraint that the node does not meet.
#[inline]
pub fn unmet(node: &Node, spec: &TaskSpec) -> Option<Obstacle> {
    let constraints = &spec.placement.constraints;
    constraints.iter().position(|constraint| !constraint.holds(node)).map(Obstacle::Constraint)
}

/// CPU and memory.
#[inline]
pub fn room(capacity: Resources, used: Resources, wanted: Resources) -> Option<Obstacle> {
    if used.cpu_nanos.saturating_add(wanted.cpu_nanos) > capacity.cpu_nanos {
        Some(Obstacle::Cpu)
    } else if used.memory_bytes.saturating_add(wanted.memory_bytes) > capacity.memory_bytes
        && !is(Mutant::Overcommit)
    {
        Some(Obstacle::Memory)
    } else {
        None
    }
}

fn used(state: &State, node: NodeId, supposed: Supposed<'_>) -> Resources {
    let mut used = state.usage(node).reserved;
    for task in live(state, node).filter(|task| (supposed.gone)(task)) {
        let Some(held) = spec_of(state, task).map(|spec| spec.reservations) else { continue };
        used.cpu_nanos = used.cpu_nanos.saturating_sub(held.cpu_nanos);
        used.memory_bytes = used.memory_bytes.saturating_sub(held.memory_bytes);
    }
    for wanted in supposed.come.iter().map(|coming| coming.spec.reservations) {
        used.cpu_nanos = used.cpu_nanos.saturating_add(wanted.cpu_nanos);
        used.memory_bytes = used.memory_bytes.saturating_add(wanted.memory_bytes);
    }
    used
}

/// Whether a spec asks for more than CPU, memory and constraints, so that the node's tasks must be
/// looked at one by one.
#[inline]
pub fn has_extras(spec: &TaskSpec) -> bool {
    !spec.host_ports.is_empty() || !spec.generic.is_empty() || spec.placement.max_per_node > 0
}

/// Generic resources, host ports and the bound of tasks per node.
pub fn extras(
    state: &State,
    node: &Node,
    seeker: Seeker<'_>,
    supposed: Supposed<'_>,
) -> Option<Obstacle> {
    let spec = seeker.spec;
    if !has_extras(spec) {
        return None;
    }
    let stays = |task: &&Task| task.id != seeker.task.id && !(supposed.gone)(task);
    let held = || live(state, node.id).filter(stays).filter_map(|task| spec_of(state, task));
    let others = || held().chain(supposed.come.iter().map(|coming| coming.spec));
    for (place, (kind, wanted)) in spec.generic.iter().enumerate() {
        let used: u64 = others()
            .filter_map(|other| other.generic.get(kind))
            .fold(0, |sum, held| sum.saturating_add(*held));
        let total = node.description.generic.get(kind).map_or(0, Generic::count);
        if used.saturating_add(*wanted) > total {
            return Some(Obstacle::Generic(place));
        }
    }
    for port in spec.host_ports.iter().map(|port| port.port()) {
        if state.port_owner(port).is_some() {
            return Some(Obstacle::Published(port));
        }
        if others().any(|other| other.host_ports.iter().any(|held| held.port() == port)) {
            return Some(Obstacle::HostPort(port));
        }
    }
    let max = spec.placement.max_per_node;
    (max > 0 && tasks_there(state, node.id, seeker, supposed) >= max)
        .then_some(Obstacle::MaxPerNode)
}

/// How much of a kind of generic resource no task of a node holds.
pub fn free_generic(state: &State, node: &Node, kind: &str) -> u64 {
    let held = live(state, node.id).filter_map(|task| spec_of(state, task)?.generic.get(kind));
    let used = held.fold(0u64, |sum, held| sum.saturating_add(*held));
    node.description.generic.get(kind).map_or(0, Generic::count).saturating_sub(used)
}

/// Tasks of the service on a node that count beside the seeker: one for each other slot that is
/// filled or still alive there, and the task of its own slot that it starts beside. What is
/// stopping in its own slot makes way for it. Who is to come is of yet another slot.
fn tasks_there(state: &State, node: NodeId, seeker: Seeker<'_>, supposed: Supposed<'_>) -> u32 {
    let mut filled: BTreeMap<u32, u32> = BTreeMap::new();
    let mut beside = 0;
    for task in live(state, node).filter(|task| task.service == seeker.service) {
        if task.id == seeker.task.id || (supposed.gone)(task) {
            continue;
        }
        if task.slot != seeker.task.slot {
            *filled.entry(task.slot).or_default() += u32::from(task.fills_slot());
        } else if seeker.task.extras.beside == Some(task.id) {
            beside = 1;
        }
    }
    let coming = supposed.come.iter().filter(|coming| coming.service == seeker.service).count();
    let filled = filled.values().map(|filled| (*filled).max(1)).sum::<u32>();
    filled.saturating_add(beside).saturating_add(u32::try_from(coming).unwrap_or(u32::MAX))
}

/// The lowest free names of each named kind.
fn names(state: &State, node: &Node, seeker: Seeker<'_>) -> Result<Names, Obstacle> {
    let mut chosen = Names::new();
    for (place, (kind, wanted)) in seeker.spec.generic.iter().enumerate() {
        let Some(Generic::Named(all)) = node.description.generic.get(kind) else { continue };
        let taken = |name: &String| {
            live(state, node.id)
                .flat_map(|task| &task.extras.generic)
                .any(|(held, names)| held == kind && names.contains(name))
        };
        let mut free: Vec<&String> = all.iter().filter(|name| !taken(name)).collect();
        free.sort_unstable();
        free.dedup();
        let wanted = usize::try_from(*wanted).unwrap_or(usize::MAX);
        if free.len() < wanted {
            return Err(Obstacle::Generic(place));
        }
        if wanted > 0 {
            chosen.push((kind.clone(), free.into_iter().take(wanted).cloned().collect()));
        }
    }
    Ok(chosen)
}

fn live(state: &State, node: NodeId) -> impl Iterator<Item = &Task> {
    state.tasks_of_node(node).filter(|task| task.holds_resources())
}

/// What a task holds: by its own revision.
fn spec_of<'a>(state: &'a State, task: &Task) -> Option<&'a TaskSpec> {
    Some(state.service(task.service)?.task_spec(task.revision)?)
}
