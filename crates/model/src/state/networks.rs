//! Networks and their addresses in the state.

use std::net::Ipv4Addr;
use std::sync::Arc;

use super::State;
use crate::id::{NetworkId, NodeId};
use crate::network::{Holder, Network, Networks, Range};
use crate::node::NodeState;
use crate::service::Service;
use crate::spec::TaskSpec;
use crate::task::Task;

impl State {
    /// What the ranges of all networks are cut from; none while there is no network.
    pub fn network_pool(&self) -> Option<Range> {
        Some(self.known_networks()?.pool())
    }

    pub fn networks(&self) -> impl Iterator<Item = &Network> {
        self.known_networks().into_iter().flat_map(Networks::all)
    }

    /// The networks of a service, the addresses that lead to all its tasks there, and its aliases there.
    pub fn addresses_of_service<'a>(
        &'a self,
        service: &'a Service,
    ) -> impl Iterator<Item = (NetworkId, Ipv4Addr, &'a [String])> {
        let attachments = service.spec.task.container.options.attachments();
        attachments.filter_map(|(name, aliases)| {
            let network = self.network_named(name)?;
            Some((network.id, network.service_address(service.id)?, aliases))
        })
    }

    /// A task's own addresses, by network. None for those that began before there was one.
    pub fn addresses_of_task<'a>(
        &'a self,
        task: &'a Task,
    ) -> impl Iterator<Item = (NetworkId, Ipv4Addr)> {
        let spec = self.service(task.service).and_then(|service| service.task_spec(task.revision));
        let attachments = spec.into_iter().flat_map(|spec| spec.container.options.attachments());
        attachments.filter_map(|(name, _)| {
            let network = self.network_named(name)?;
            Some((network.id, network.task_address(task.id)?))
        })
    }

    /// Some node has tasks that look up names. Until then no worker needs to know services without ports.
    pub fn has_routers(&self) -> bool {
        self.networks().any(Network::has_nodes)
    }

    pub fn network_named(&self, name: &str) -> Option<&Network> {
        self.networks().find(|network| network.spec.name == name)
    }

    /// Whether a network can give an address to one more service or task; if need be from a block that a node does
    /// not use.
    pub(crate) fn has_address_for(&self, network: &Network, holder: Holder) -> bool {
        network.has_room(holder) || self.idle_owners(network).next().is_some()
    }

    /// Nodes that can give a block back. One that is away may still use what the state believes free.
    pub(crate) fn idle_owners<'a>(
        &'a self,
        network: &'a Network,
    ) -> impl Iterator<Item = NodeId> + 'a {
        let owners = network.idle_blocks().map(|(node, _)| node);
        owners.filter(|id| self.node(*id).is_some_and(|node| node.state == NodeState::Ready))
    }

    /// Some network of these tasks is encrypted.
    pub fn is_encrypted(&self, spec: &TaskSpec) -> bool {
        // Asked for each node that a task might go to.
        self.known_networks().is_some()
            && spec.container.options.attachments().any(|(name, _)| {
                self.network_named(name).is_some_and(|network| network.encrypted() == Some(true))
            })
    }

    /// Other nodes have to know where this one is.
    pub fn holds_addresses(&self, node: NodeId) -> bool {
        self.networks().any(|network| network.held_by(node) > 0)
    }

    fn known_networks(&self) -> Option<&Networks> {
        self.tables.networks.as_deref()
    }

    /// Edits the networks. Does nothing before the first network is created.
    pub(crate) fn edit_networks<T: Default>(&mut self, edit: impl FnOnce(&mut Networks) -> T) -> T {
        self.tables.networks.as_mut().map(Arc::make_mut).map(edit).unwrap_or_default()
    }
}
