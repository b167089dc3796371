//! Networks: who gets an address, and when it is free again.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use super::Step;
use crate::ClusterVersion;
use crate::command::{Refusal, Reply};
use crate::id::{NetworkId, NodeId, ServiceId, TaskId};
use crate::network::{self, DEFAULT, Holder, Network, NetworkSpec, Networks, Range};
use crate::node::{Node, NodeState};
use crate::service::Service;
use crate::spec::{Attachment, ServiceSpec};
use crate::state::State;
use crate::task::Task;
use crate::validate;
use crate::validate::Invalid;

/// Each is looked at when a service changes.
const NETWORKS_MAX: usize = 256;
/// Services that are named when a network cannot be removed.
const USERS_NAMED: usize = 5;

impl Step<'_> {
    pub(super) fn create_network(
        &mut self,
        id: NetworkId,
        spec: &NetworkSpec,
        pool: Range,
        at_ms: u64,
    ) -> Result<Reply, Refusal> {
        validate::network(spec).map_err(Refusal::Invalid)?;
        if self.state.networks().any(|network| network.spec.name == spec.name) {
            return Err(Refusal::NameTaken { kind: "network".into(), name: spec.name.clone() });
        }
        if self.state.networks().any(|network| network.id == id) {
            return Err(Refusal::IdTaken(id.to_string()));
        }
        if self.state.networks().count() >= NETWORKS_MAX {
            return Err(Refusal::NotNow(format!("there are {NETWORKS_MAX} networks already")));
        }
        self.check_subnets(&spec.subnets)?;
        let networks =
            self.state.tables.networks.get_or_insert_with(|| Arc::new(Networks::new(pool)));
        if !Arc::make_mut(networks).add(id, spec.clone(), at_ms) {
            return Err(Refusal::NotNow("no addresses are left for another network".into()));
        }
        self.settle_encryption();
        let services: Vec<ServiceId> = self.state.services().map(|service| service.id).collect();
        for service in services {
            self.place_service(service);
        }
        self.state.tables.endpoints_version = self.index;
        Ok(Reply::Done)
    }

    /// Decides whether networks are encrypted that leave it to the nodes, once there are any: they are if every
    /// node can do it with its kernel. Workers of older releases do not say; the network of all services waits for
    /// them to be upgraded, since nobody asked for it now and it can never be changed.
    fn settle_encryption(&mut self) {
        if self.state.networks().all(|network| network.encrypted().is_some()) {
            return;
        }
        let ready = self.state.nodes().filter(|node| node.state == NodeState::Ready);
        let (known, older): (Vec<&Node>, _) =
            ready.partition(|node| node.has_router() || node.supports(ClusterVersion::V0_2));
        let by_kernel = |node: &&Node| {
            node.description.worker.encryption.as_ref().is_some_and(|it| it.by_kernel)
        };
        if known.is_empty() {
            return;
        }
        let (encrypted, waits) = (known.iter().all(by_kernel), !older.is_empty());
        let is_due = |network: &Network| !waits || network.spec.name != DEFAULT;
        self.state.edit_networks(|networks| networks.settle_encryption(encrypted, is_due));
    }

    /// Makes sure that a holder can give one more address away, where a network is nearly full.
    fn make_room(&mut self, name: &str, holder: Holder) {
        let network = self.state.network_named(name).filter(|network| !network.has_room(holder));
        let Some(network) = network else { return };
        let owners: BTreeSet<NodeId> = self.state.idle_owners(network).collect();
        let move_one = |networks: &mut Networks| {
            networks.move_block(name, holder, |node| owners.contains(&node))
        };
        if self.state.edit_networks(move_one) {
            self.state.tables.endpoints_version = self.index;
        }
    }

    pub(super) fn extend_network(
        &mut self,
        id: NetworkId,
        subnets: &[Range],
    ) -> Result<Reply, Refusal> {
        let missing = || Refusal::NotFound { kind: "network".into(), id: id.to_string() };
        let network = self.state.networks().find(|network| network.id == id).ok_or_else(missing)?;
        if network.spec.subnets.is_empty() {
            let why = format!("network `{}` gets more addresses by itself", network.spec.name);
            return Err(Refusal::NotNow(why));
        }
        let mut spec = network.spec.clone();
        spec.subnets.extend(subnets);
        validate::network(&spec).map_err(Refusal::Invalid)?;
        self.check_subnets(subnets)?;
        self.state.edit_networks(|networks| networks.extend(id, subnets));
        Ok(Reply::Done)
    }

    pub(super) fn remove_network(&mut self, id: NetworkId) -> Result<Reply, Refusal> {
        let missing = || Refusal::NotFound { kind: "network".into(), id: id.to_string() };
        let network = self.state.networks().find(|network| network.id == id).ok_or_else(missing)?;
        let name = &network.spec.name;
        if name == DEFAULT {
            let why =
                format!("services that name no network share `{DEFAULT}`; it cannot be removed");
            return Err(Refusal::NotNow(why));
        }
        // An update that fails goes back to where it came from.
        let names_it = |service: &&Service| {
            let rollout = service.rollout.as_ref().filter(|rollout| !rollout.state.is_over());
            let used = [Some(service.revision), rollout.map(|rollout| rollout.from)];
            let mut specs = used.into_iter().flatten().filter_map(|one| service.task_spec(one));
            specs.any(|one| one.container.options.networks.iter().any(|n| n.network == *name))
        };
        let used: Vec<&str> = self
            .state
            .services()
            .filter(names_it)
            .map(|service| service.spec.name.as_str())
            .take(USERS_NAMED)
            .collect();
        if !used.is_empty() || !network.is_unused() {
            let by = match used.is_empty() {
                true => "tasks that still end".to_owned(),
                false => used.join(", "),
            };
            return Err(Refusal::NetworkInUse { name: name.clone(), by });
        }
        self.state.edit_networks(|networks| networks.remove(id));
        self.state.tables.endpoints_version = self.index;
        Ok(Reply::Done)
    }

    /// Refuses a spec that names a network which does not exist, or has no address for the service.
    pub(super) fn check_networks(&self, id: ServiceId, spec: &ServiceSpec) -> Result<(), Refusal> {
        for (name, _) in spec.task.container.options.attachments() {
            let Some(network) = self.state.network_named(name) else { continue };
            if network.service_address(id).is_none()
                && !self.state.has_address_for(network, Holder::Services)
            {
                let why = format!("network `{name}` has no address left for another service");
                return Err(Refusal::NotNow(why));
            }
        }
        let known = |name: &str| self.state.networks().any(|network| network.spec.name == name);
        let mut named = spec.task.container.options.networks.iter();
        let is_missing = |name: &str| !network::is_reserved(name) && !known(name);
        match named.find(|attachment| is_missing(&attachment.network)) {
            None => Ok(()),
            Some(Attachment { network, .. }) => {
                Err(Refusal::NotFound { kind: "network".into(), id: network.clone() })
            }
        }
    }

    /// Refuses subnets that another network or a machine of the cluster has addresses in.
    fn check_subnets(&self, subnets: &[Range]) -> Result<(), Refusal> {
        for subnet in subnets {
            let refuse = |by: String| {
                let problem = format!("{subnet} has addresses of {by}; use another range");
                Err(Refusal::Invalid(Invalid { field: "subnet".into(), problem }))
            };
            let overlaps = |network: &&Network| {
                let own = network.ranges().iter().chain(&network.spec.subnets);
                own.into_iter().any(|range| range.overlaps(*subnet))
            };
            if let Some(network) = self.state.networks().find(overlaps) {
                return refuse(format!("network {}", network.spec.name));
            }
            let lives_there = |node: &&Node| {
                let address = node.description.address.parse::<Ipv4Addr>();
                address.is_ok_and(|address| subnet.contains(address))
            };
            if let Some(node) = self.state.nodes().find(lives_there) {
                return refuse(format!("node {}", node.name));
            }
        }
        Ok(())
    }

    /// Gives a service an address in each of its networks, and none elsewhere.
    pub(super) fn place_service(&mut self, id: ServiceId) {
        if self.state.network_pool().is_none() {
            return;
        }
        let Some(spec) = self.state.service(id).map(|service| service.spec.clone()) else { return };
        let names: Vec<&str> =
            spec.task.container.options.attachments().map(|(name, _)| name).collect();
        // Mostly a service is written for another reason.
        let is_right = |network: &Network| {
            names.contains(&network.spec.name.as_str()) == network.service_address(id).is_some()
        };
        if self.state.networks().all(is_right) {
            return;
        }
        for name in &names {
            if self.state.network_named(name).is_some_and(|it| it.service_address(id).is_none()) {
                self.make_room(name, Holder::Services);
            }
        }
        if self.state.edit_networks(|networks| networks.place_service(id, &names)) {
            self.names_changed();
        }
    }

    pub(super) fn dismiss_service(&mut self, id: ServiceId) {
        if self.state.edit_networks(|networks| networks.place_service(id, &[])) {
            self.names_changed();
        }
    }

    /// What a name leads to is other than before.
    pub(super) fn names_changed(&mut self) {
        if self.state.has_routers() {
            self.state.tables.endpoints_version = self.index;
        }
    }

    /// A task got its node. Without an address it lives on the node's own bridge: on workers of older
    /// releases, and when a million addresses are used up.
    pub(super) fn admit_task(&mut self, id: TaskId, node: NodeId) {
        let joins = Node::has_router;
        if self.state.network_pool().is_none() || !self.state.node(node).is_some_and(joins) {
            return;
        }
        let spec = self
            .state
            .task(id)
            .and_then(|task| self.state.service(task.service)?.task_spec(task.revision).cloned());
        let Some(spec) = spec else { return };
        self.settle_encryption();
        let is_decided = |name: &&str| {
            self.state.network_named(name).is_some_and(|network| network.encrypted().is_some())
        };
        let named = spec.container.options.attachments().map(|(name, _)| name);
        let names: Vec<&str> = named.filter(is_decided).collect();
        for name in &names {
            self.make_room(name, Holder::Node(node));
        }
        let held =
            |state: &State| -> u64 { state.networks().map(|network| network.held_by(node)).sum() };
        let before = held(self.state);
        self.state.edit_networks(|networks| networks.admit_task(id, node, &names));
        if held(self.state) != before {
            // All nodes have to know where its new addresses are.
            self.state.tables.endpoints_version = self.index;
        }
    }

    /// Nothing runs for the task any more.
    pub(super) fn dismiss_task(&mut self, task: &Task) {
        let (id, node) = (task.id, task.node);
        if self.has_address(task) {
            self.state.edit_networks(|networks| networks.dismiss_task(id, node));
            if node.is_some_and(|node| self.state.is_down(node)) {
                // Perhaps the last one that others waited for there.
                self.state.tables.endpoints_version = self.index;
            }
        }
    }

    /// A node was removed.
    pub(super) fn take_back_addresses(&mut self, node: NodeId) {
        if self.state.holds_addresses(node) {
            self.state.edit_networks(|networks| networks.take_back(node));
            self.state.tables.endpoints_version = self.index;
        }
    }

    /// Asked at each report, mostly for nothing.
    pub(super) fn has_address(&self, task: &Task) -> bool {
        self.state.network_pool().is_some() && self.state.addresses_of_task(task).next().is_some()
    }

    /// New connections come to the task once it serves: by a port of its service, or by a name.
    pub(super) fn is_balanced(&self, task: &Task) -> bool {
        self.publishes(task.service) || self.has_address(task)
    }
}
