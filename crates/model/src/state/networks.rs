//! Networks and their addresses in the state.

use std::net::Ipv4Addr;
use std::sync::Arc;

use super::State;
use crate::id::{NetworkId, NodeId};
use crate::network::{AddressRange, BlockOwner, Network, NetworkTable};
use crate::node::NodeState;
use crate::service::Service;
use crate::spec::TaskSpec;
use crate::task::Task;

impl State {
    /// Returns the pool from which all network ranges are allocated, or `None` until the first network is created.
    pub fn network_pool(&self) -> Option<AddressRange> {
        Some(self.network_table()?.pool())
    }

    pub fn networks(&self) -> impl Iterator<Item = &Network> {
        self.network_table().into_iter().flat_map(NetworkTable::all)
    }

    /// Returns the old and the new version of each network that was added, changed or removed since an earlier snapshot.
    pub fn networks_changed_since<'a>(
        &'a self,
        since: &'a State,
    ) -> Box<dyn Iterator<Item = (Option<&'a Network>, Option<&'a Network>)> + 'a> {
        match (since.network_table(), self.network_table()) {
            (Some(old), Some(new)) => Box::new(new.changed_since(old)),
            (None, _) => Box::new(self.networks().map(|network| (None, Some(network)))),
            (_, None) => Box::new(since.networks().map(|network| (Some(network), None))),
        }
    }

    /// Returns each network of a service, with the service's virtual IP and aliases in it.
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

    /// Returns a task's address in each of its networks. Tasks that started before the network existed have no address.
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

    /// Whether any node owns an address block, and so may have tasks that resolve names. Until then, workers do not
    /// need to know about services without ports.
    pub fn has_node_address_blocks(&self) -> bool {
        self.networks().any(Network::has_nodes)
    }

    pub fn network_named(&self, name: &str) -> Option<&Network> {
        self.networks().find(|network| network.spec.name == name)
    }

    /// Whether a network can allocate another address for an owner, if necessary by reassigning a node's idle block.
    pub(crate) fn has_address_for(&self, network: &Network, owner: BlockOwner) -> bool {
        network.can_allocate(owner) || self.idle_block_owners(network).next().is_some()
    }

    /// Returns the ready nodes that own an idle block, which is a block without allocated addresses. Other nodes are
    /// excluded, because an unreachable node may still use addresses that the state considers free.
    pub(crate) fn idle_block_owners<'a>(
        &'a self,
        network: &'a Network,
    ) -> impl Iterator<Item = NodeId> + 'a {
        let owners = network.idle_blocks().map(|(node, _)| node);
        owners.filter(|id| self.node(*id).is_some_and(|node| node.state == NodeState::Ready))
    }

    /// Whether any network in the task spec is encrypted.
    pub fn uses_encrypted_network(&self, spec: &TaskSpec) -> bool {
        // The first check is a fast path, because this function runs for each candidate node of a task.
        self.network_table().is_some()
            && spec.container.options.attachments().any(|(name, _)| {
                self.network_named(name).is_some_and(|network| network.encrypted() == Some(true))
            })
    }

    /// Whether the node owns an address block. If so, other nodes need to know how to reach it.
    pub fn owns_address_block(&self, node: NodeId) -> bool {
        self.networks().any(|network| network.node_address_count(node) > 0)
    }

    fn network_table(&self) -> Option<&NetworkTable> {
        self.tables.networks.as_deref()
    }

    /// Edits the networks. Does nothing before the first network is created.
    pub(crate) fn edit_networks<T: Default>(
        &mut self,
        edit: impl FnOnce(&mut NetworkTable) -> T,
    ) -> T {
        self.tables.networks.as_mut().map(Arc::make_mut).map(edit).unwrap_or_default()
    }
}
