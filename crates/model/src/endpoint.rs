//! Endpoints: which tasks answer on which published port. Computed from the state, so that every
//! manager hands the same to its workers.

use std::collections::BTreeSet;

use crate::id::{NodeId, ServiceId, TaskId};
use crate::node::NodeState;
use crate::service::Service;
use crate::spec::PortSpec;
use crate::state::State;
use crate::task::Task;

/// Where new connections to one service may go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceEndpoints {
    pub service: ServiceId,
    pub name: String,
    pub ports: Vec<PortSpec>,
    pub route_ports: BTreeSet<u16>,
    pub backends: Vec<Backend>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backend {
    pub task: TaskId,
    pub node: NodeId,
    pub address: String,
    pub mesh_port: u16,
}

/// Whether clients reach a service through the mesh: by a published port or a route.
pub fn is_published(service: &Service) -> bool {
    !service.removed && service.is_exposed()
}

/// The endpoints of one service; none when it publishes nothing or is gone.
pub fn of_service(state: &State, id: ServiceId) -> Option<ServiceEndpoints> {
    let service = state.service(id).filter(|service| is_published(service))?;
    let backends = state.tasks_of_service(id).filter_map(|task| backend(state, task));
    Some(ServiceEndpoints {
        service: id,
        name: service.spec.name.clone(),
        ports: service.ports.clone(),
        route_ports: service.route_ports(),
        backends: backends.collect(),
    })
}

/// Whether new connections may be sent to a task: it is ready, or its service keeps unhealthy tasks and has no better
/// one. A task that waits for its dump takes none.
pub fn takes_connections(state: &State, task: &Task) -> bool {
    takes_connections_unless_restored(state, task) && !state.awaits_restore(task)
}

/// Like [`takes_connections`], but ignores restores.
pub fn takes_connections_unless_restored(state: &State, task: &Task) -> bool {
    // Tasks without an address are not announced before they are ready.
    let is_known = || task.is_up() && state.addresses_of_task(task).next().is_some();
    task.serves() || is_known() && takes_any(state, task.service)
}

/// Whether connections come to whatever runs of a service: it keeps unhealthy tasks, and has no others.
pub fn takes_any(state: &State, service: ServiceId) -> bool {
    let spec = state.service(service).map(|service| &service.spec.task.container.options);
    spec.is_some_and(|options| options.keep_unhealthy)
        && !state.tasks_of_service(service).any(Task::serves)
}

/// Where new connections to a task may go; none when it takes none.
pub fn backend(state: &State, task: &Task) -> Option<Backend> {
    if !takes_connections(state, task) {
        return None;
    }
    let node = state.node(task.node?).filter(|node| node.state == NodeState::Ready)?;
    Some(Backend {
        task: task.id,
        node: node.id,
        address: node.description.address.clone(),
        mesh_port: node.description.mesh_port,
    })
}

/// Ids of all services that publish a port.
pub fn publishing_services(state: &State) -> impl Iterator<Item = ServiceId> + '_ {
    state.services().filter(|service| is_published(service)).map(|service| service.id)
}
