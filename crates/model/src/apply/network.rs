//! Creates and removes networks, and allocates and releases the addresses of services and tasks.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use super::ApplyContext;
use crate::ClusterVersion;
use crate::command::{ApplyError, ApplyReply};
use crate::id::{NetworkId, NodeId, ServiceId, TaskId};
use crate::network::{
    self, AddressRange, BlockOwner, DEFAULT_NETWORK, Network, NetworkSpec, NetworkTable,
};
use crate::node::{Node, NodeState};
use crate::service::Service;
use crate::spec::{AttachmentSpec, ServiceSpec};
use crate::state::State;
use crate::task::Task;
use crate::validate;
use crate::validate::ValidationError;

/// Maximum number of networks. Every write to a service scans all of them.
pub(super) const MAX_NETWORKS: usize = 256;
/// Maximum number of services listed in the error when a network is still in use.
const MAX_LISTED_SERVICES: usize = 5;

impl ApplyContext<'_> {
    pub(super) fn create_network(
        &mut self,
        id: NetworkId,
        spec: &NetworkSpec,
        pool: AddressRange,
        at_ms: u64,
    ) -> Result<ApplyReply, ApplyError> {
        validate::network(spec).map_err(ApplyError::Invalid)?;
        if self.state.networks().any(|network| network.spec.name == spec.name) {
            return Err(ApplyError::NameTaken { kind: "network".into(), name: spec.name.clone() });
        }
        if self.state.networks().any(|network| network.id == id) {
            return Err(ApplyError::IdTaken(id.to_string()));
        }
        if self.state.networks().count() >= MAX_NETWORKS {
            return Err(ApplyError::NotNow(format!("there are {MAX_NETWORKS} networks already")));
        }
        self.check_subnets(&spec.subnets)?;
        let networks =
            self.state.tables.networks.get_or_insert_with(|| Arc::new(NetworkTable::new(pool)));
        if !Arc::make_mut(networks).add(id, spec.clone(), at_ms) {
            return Err(ApplyError::NotNow("no addresses are left for another network".into()));
        }
        self.decide_encryption();
        let services: Vec<ServiceId> = self.state.services().map(|service| service.id).collect();
        for service in services {
            self.assign_service_addresses(service);
        }
        self.state.tables.endpoints_version = self.index;
        Ok(ApplyReply::Done)
    }

    /// Decides, as soon as a node is ready, whether to encrypt the networks whose spec does not set encryption. Such
    /// networks are encrypted if every ready node has kernel support.
    ///
    /// Workers of older releases do not report their support. The decision is permanent, so for the default network,
    /// which is created without a user's request, it is postponed until these workers are upgraded.
    fn decide_encryption(&mut self) {
        if self.state.networks().all(|network| network.encrypted().is_some()) {
            return;
        }
        let ready = self.state.nodes().filter(|node| node.state == NodeState::Ready);
        let (upgraded_nodes, outdated_nodes): (Vec<&Node>, _) =
            ready.partition(|node| node.has_router() || node.supports(ClusterVersion::V0_2));
        let has_kernel_support = |node: &&Node| {
            node.description.worker.encryption.as_ref().is_some_and(|support| support.by_kernel)
        };
        if upgraded_nodes.is_empty() {
            return;
        }
        let (encrypted, awaits_upgrade) =
            (upgraded_nodes.iter().all(has_kernel_support), !outdated_nodes.is_empty());
        let can_decide =
            |network: &Network| !awaits_upgrade || network.spec.name != DEFAULT_NETWORK;
        self.state.edit_networks(|networks| networks.resolve_encryption(encrypted, can_decide));
    }

    /// Moves an unused address block from an idle node to `new_owner` if the network is nearly full, so that
    /// `new_owner` can allocate one more address.
    fn ensure_free_address(&mut self, name: &str, new_owner: BlockOwner) {
        let network =
            self.state.network_named(name).filter(|network| !network.can_allocate(new_owner));
        let Some(network) = network else { return };
        let idle_owners: BTreeSet<NodeId> = self.state.idle_block_owners(network).collect();
        let move_block = |networks: &mut NetworkTable| {
            networks.reassign_idle_block(name, new_owner, |node| idle_owners.contains(&node))
        };
        if self.state.edit_networks(move_block) {
            self.state.tables.endpoints_version = self.index;
        }
    }

    pub(super) fn extend_network(
        &mut self,
        id: NetworkId,
        subnets: &[AddressRange],
    ) -> Result<ApplyReply, ApplyError> {
        let missing = || ApplyError::NotFound { kind: "network".into(), id: id.to_string() };
        let network = self.state.networks().find(|network| network.id == id).ok_or_else(missing)?;
        if network.spec.subnets.is_empty() {
            let reason = format!("network `{}` gets more addresses by itself", network.spec.name);
            return Err(ApplyError::NotNow(reason));
        }
        let mut spec = network.spec.clone();
        spec.subnets.extend(subnets);
        validate::network(&spec).map_err(ApplyError::Invalid)?;
        self.check_subnets(subnets)?;
        self.state.edit_networks(|networks| networks.extend(id, subnets));
        Ok(ApplyReply::Done)
    }

    pub(super) fn remove_network(&mut self, id: NetworkId) -> Result<ApplyReply, ApplyError> {
        let missing = || ApplyError::NotFound { kind: "network".into(), id: id.to_string() };
        let network = self.state.networks().find(|network| network.id == id).ok_or_else(missing)?;
        let name = &network.spec.name;
        if name == DEFAULT_NETWORK {
            let reason = format!(
                "services that name no network share `{DEFAULT_NETWORK}`; it cannot be removed"
            );
            return Err(ApplyError::NotNow(reason));
        }
        // A failed update rolls back, so the previous revision also counts as a user of the network.
        let uses_network = |service: &&Service| {
            let rollout = service.rollout.as_ref().filter(|rollout| !rollout.state.is_over());
            let revisions = [Some(service.revision), rollout.map(|rollout| rollout.from)];
            let mut specs =
                revisions.into_iter().flatten().filter_map(|revision| service.task_spec(revision));
            specs.any(|spec| spec.container.options.networks.iter().any(|n| n.network == *name))
        };
        let service_names: Vec<&str> = self
            .state
            .services()
            .filter(uses_network)
            .map(|service| service.spec.name.as_str())
            .take(MAX_LISTED_SERVICES)
            .collect();
        if !service_names.is_empty() || !network.is_unused() {
            let users_text = if service_names.is_empty() {
                "tasks that still end".to_owned()
            } else {
                service_names.join(", ")
            };
            return Err(ApplyError::NetworkInUse { name: name.clone(), by: users_text });
        }
        self.state.edit_networks(|networks| networks.remove(id));
        self.state.tables.endpoints_version = self.index;
        Ok(ApplyReply::Done)
    }

    /// Refuses a spec if one of its networks does not exist or has no free address for the service.
    pub(super) fn check_networks(
        &self,
        id: ServiceId,
        spec: &ServiceSpec,
    ) -> Result<(), ApplyError> {
        for (name, _) in spec.task.container.options.attachments() {
            let Some(network) = self.state.network_named(name) else { continue };
            if network.service_address(id).is_none()
                && !self.state.has_address_for(network, BlockOwner::Services)
            {
                let reason = format!("network `{name}` has no address left for another service");
                return Err(ApplyError::NotNow(reason));
            }
        }
        let exists = |name: &str| self.state.networks().any(|network| network.spec.name == name);
        let mut attachments = spec.task.container.options.networks.iter();
        let is_missing = |name: &str| !network::is_reserved(name) && !exists(name);
        match attachments.find(|attachment| is_missing(&attachment.network)) {
            None => Ok(()),
            Some(AttachmentSpec { network, .. }) => {
                Err(ApplyError::NotFound { kind: "network".into(), id: network.clone() })
            }
        }
    }

    /// Refuses subnets that overlap another network or contain the address of a node.
    fn check_subnets(&self, subnets: &[AddressRange]) -> Result<(), ApplyError> {
        for subnet in subnets {
            let refuse = |owner: String| {
                let problem = format!("{subnet} has addresses of {owner}; use another range");
                Err(ApplyError::Invalid(ValidationError { field: "subnet".into(), problem }))
            };
            let overlaps = |network: &&Network| {
                let ranges = network.ranges().iter().chain(&network.spec.subnets);
                ranges.into_iter().any(|range| range.overlaps(*subnet))
            };
            if let Some(network) = self.state.networks().find(overlaps) {
                return refuse(format!("network {}", network.spec.name));
            }
            let is_in_subnet = |node: &&Node| {
                let address = node.description.address.parse::<Ipv4Addr>();
                address.is_ok_and(|address| subnet.contains(address))
            };
            if let Some(node) = self.state.nodes().find(is_in_subnet) {
                return refuse(format!("node {}", node.name));
            }
        }
        Ok(())
    }

    /// Allocates an address for the service in each of its networks, and releases its addresses in all other networks.
    pub(super) fn assign_service_addresses(&mut self, id: ServiceId) {
        if self.state.network_pool().is_none() {
            return;
        }
        let Some(spec) = self.state.service(id).map(|service| service.spec.clone()) else { return };
        let names: Vec<&str> =
            spec.task.container.options.attachments().map(|(name, _)| name).collect();
        // Fast path: most writes to a service do not change its networks.
        let is_up_to_date = |network: &Network| {
            names.contains(&network.spec.name.as_str()) == network.service_address(id).is_some()
        };
        if self.state.networks().all(is_up_to_date) {
            return;
        }
        for name in &names {
            if self
                .state
                .network_named(name)
                .is_some_and(|network| network.service_address(id).is_none())
            {
                self.ensure_free_address(name, BlockOwner::Services);
            }
        }
        if self.state.edit_networks(|networks| networks.set_service_networks(id, &names)) {
            self.mark_dns_changed();
        }
    }

    pub(super) fn release_service_addresses(&mut self, id: ServiceId) {
        if self.state.edit_networks(|networks| networks.set_service_networks(id, &[])) {
            self.mark_dns_changed();
        }
    }

    /// Bumps the endpoints version after a DNS record changed. This is skipped while no node owns an address block,
    /// because no task can resolve names until then.
    pub(super) fn mark_dns_changed(&mut self) {
        if self.state.has_node_address_blocks() {
            self.state.tables.endpoints_version = self.index;
        }
    }

    /// Allocates addresses for a task that was just assigned to a node. A task gets no address on a worker of an older
    /// release, or when the pool of a million addresses is exhausted. It then uses the node's local bridge.
    pub(super) fn assign_task_addresses(&mut self, id: TaskId, node: NodeId) {
        let has_router = Node::has_router;
        if self.state.network_pool().is_none() || !self.state.node(node).is_some_and(has_router) {
            return;
        }
        let spec = self
            .state
            .task(id)
            .and_then(|task| self.state.service(task.service)?.task_spec(task.revision).cloned());
        let Some(spec) = spec else { return };
        self.decide_encryption();
        let is_decided = |name: &&str| {
            self.state.network_named(name).is_some_and(|network| network.encrypted().is_some())
        };
        let attachments = spec.container.options.attachments().map(|(name, _)| name);
        let names: Vec<&str> = attachments.filter(is_decided).collect();
        for name in &names {
            self.ensure_free_address(name, BlockOwner::Node(node));
        }
        let allocated = |state: &State| -> u64 {
            let networks = names.iter().filter_map(|name| state.network_named(name));
            networks.map(|network| network.node_address_count(node)).sum()
        };
        let before = allocated(self.state);
        self.state.edit_networks(|networks| networks.allocate_task_ips(id, node, &names));
        if allocated(self.state) != before {
            // The node got a new address block, which all other nodes must be able to route to.
            self.state.tables.endpoints_version = self.index;
        }
    }

    /// Releases the addresses of a terminated task.
    pub(super) fn release_task_addresses(&mut self, task: &Task) {
        let (id, node) = (task.id, task.node);
        if self.has_address(task) {
            self.state.edit_networks(|networks| networks.release_task_ips(id, node));
            if node.is_some_and(|node| self.state.is_node_down(node)) {
                // A down node stays in the workers' network configuration until its last task has terminated.
                self.state.tables.endpoints_version = self.index;
            }
        }
    }

    /// Releases the address blocks of a removed node.
    pub(super) fn release_node_addresses(&mut self, node: NodeId) {
        if self.state.owns_address_block(node) {
            self.state.edit_networks(|networks| networks.release_node_blocks(node));
            self.state.tables.endpoints_version = self.index;
        }
    }

    /// Returns whether the task has a network address. This runs for every status report, so it checks the cheap
    /// condition first.
    pub(super) fn has_address(&self, task: &Task) -> bool {
        self.state.network_pool().is_some() && self.state.addresses_of_task(task).next().is_some()
    }

    /// Returns whether the task receives new connections once it is ready, through a port of its service or through a
    /// DNS name.
    pub(super) fn is_load_balanced(&self, task: &Task) -> bool {
        self.is_exposed(task.service) || self.has_address(task)
    }
}
