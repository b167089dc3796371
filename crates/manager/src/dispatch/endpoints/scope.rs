//! Selects the entries of a snapshot that one worker needs.
//!
//! In a small cluster, every worker receives everything. In a large one, it receives:
//!
//! - all networks, and the names and ports of all services, so that no name of the cluster is sent to an outside resolver,
//!   and every published port is open;
//! - the tasks and address blocks of the networks in which it has tasks;
//! - all backends of the services that it runs, routes, or has clients for;
//! - a sample of the backends of each other service, which serves the first clients without a request to a manager;
//! - all nodes, if it may be either end of a route's connection through a network;
//! - the addresses of all nodes, for its firewall.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use cluster_model::{NetworkId, NodeId, ServiceId, TaskId};
use imbl::OrdMap;

use super::snapshot::{EndpointSnapshot, Entry, NodeBlock, ServiceEntries, TaskKey};

/// Number of backends in a sample. A port still answers if two of them fail while no manager is reachable.
pub(super) const SAMPLE_SIZE: usize = 3;

static EMPTY_SNAPSHOT: LazyLock<EndpointSnapshot> = LazyLock::new(EndpointSnapshot::default);

/// The properties of a worker that determine its entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndpointScope {
    pub node: NodeId,
    /// Whether the worker sent `Hello.endpoints`. An older worker needs all entries and all versions.
    pub supports_partial: bool,
    pub has_router: bool,
    pub serves_routes: bool,
    /// The services and networks of the worker's tasks.
    pub services: BTreeSet<ServiceId>,
    pub networks: BTreeSet<NetworkId>,
    /// The services whose published ports have clients on the worker.
    pub busy_services: BTreeSet<ServiceId>,
}

/// The tasks of a service that a worker receives.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TaskSelection {
    None,
    /// The first tasks from this key on, continuing at the start of the map. A changed task then changes only the samples
    /// that contain it.
    Sample(TaskKey),
    All,
}

impl TaskSelection {
    /// Returns the selected tasks, ordered by key.
    pub fn apply(self, tasks: &OrdMap<TaskKey, Entry>) -> Vec<(&TaskKey, &Entry)> {
        match self {
            Self::None => Vec::new(),
            Self::Sample(start) if tasks.len() > SAMPLE_SIZE => {
                let mut sample: Vec<_> = tasks.range(start..).take(SAMPLE_SIZE).collect();
                if sample.len() < SAMPLE_SIZE {
                    sample.splice(..0, tasks.iter().take(SAMPLE_SIZE - sample.len()));
                }
                sample
            }
            Self::Sample(_) | Self::All => tasks.iter().collect(),
        }
    }
}

/// The part of a snapshot that one worker receives.
#[derive(Clone, Copy)]
pub struct EndpointView<'a> {
    pub(super) snapshot: &'a EndpointSnapshot,
    pub(super) scope: &'a EndpointScope,
    pub(super) has_all_nodes: bool,
    pub(super) has_all_blocks: bool,
}

impl<'a> EndpointView<'a> {
    pub fn new(snapshot: &'a EndpointSnapshot, scope: &'a EndpointScope) -> Self {
        let routes_use_networks = snapshot.has_bypass && !snapshot.routes.is_empty();
        let is_routed = |id| snapshot.published.get(id).is_some_and(|service| service.is_routed);
        let has_all_blocks = !(snapshot.is_large && scope.supports_partial)
            || routes_use_networks && scope.serves_routes;
        let has_all_nodes =
            has_all_blocks || routes_use_networks && scope.services.iter().any(is_routed);
        Self { snapshot, scope, has_all_nodes, has_all_blocks }
    }

    /// Returns the view of a worker that has no entries.
    pub fn empty(scope: &'a EndpointScope) -> Self {
        Self::new(&EMPTY_SNAPSHOT, scope)
    }

    pub fn is_partial(&self) -> bool {
        self.snapshot.is_large && self.scope.supports_partial
    }

    /// Returns the snapshot from which the worker receives networks, nodes and attached services.
    pub(super) fn network_entries(&self) -> &'a EndpointSnapshot {
        if self.scope.has_router { self.snapshot } else { &EMPTY_SNAPSHOT }
    }

    /// Returns the addresses of all nodes, unless the worker's list of nodes is complete.
    pub(super) fn node_addresses(&self) -> &'a OrdMap<u8, Entry> {
        &if self.is_partial() { self.network_entries() } else { &EMPTY_SNAPSHOT }.node_addresses
    }

    /// Returns the snapshot from which the worker receives routes and the private keys of their certificates.
    pub(super) fn ingress_entries(&self) -> &'a EndpointSnapshot {
        if self.scope.serves_routes { self.snapshot } else { &EMPTY_SNAPSHOT }
    }

    pub(super) fn select_backends(&self, id: ServiceId, service: &ServiceEntries) -> TaskSelection {
        let scope = self.scope;
        if !self.is_partial()
            || scope.serves_routes && service.is_routed
            || scope.services.contains(&id)
            || scope.busy_services.contains(&id)
        {
            return TaskSelection::All;
        }
        TaskSelection::Sample(TaskKey(TaskId(scope.node.0 ^ id.0)))
    }

    pub(super) fn select_tasks(&self, id: ServiceId, service: &ServiceEntries) -> TaskSelection {
        let is_needed = !self.is_partial()
            || service.networks.iter().any(|network| self.scope.networks.contains(network))
            || self.scope.services.contains(&id);
        if is_needed { TaskSelection::All } else { TaskSelection::None }
    }

    /// Returns the services of which this view may select other tasks than `old`.
    pub(super) fn reselected_services(&self, old: &Self) -> BTreeSet<ServiceId> {
        let (snapshot, before, after) = (self.snapshot, old.scope, self.scope);
        if (old.is_partial(), before.serves_routes) != (self.is_partial(), after.serves_routes) {
            return snapshot.published.keys().chain(snapshot.attached.keys()).copied().collect();
        }
        let mut services = &before.services ^ &after.services;
        services.extend(before.busy_services.symmetric_difference(&after.busy_services));
        for &network in before.networks.symmetric_difference(&after.networks) {
            let keys = (network, ServiceId(0))..=(network, ServiceId(u64::MAX));
            services.extend(snapshot.attached_by_network.range(keys).map(|(_, id)| id));
        }
        services
    }

    /// Returns a node, or `None` if the worker does not need it.
    pub(super) fn node(&self, id: NodeId) -> Option<SelectedNode<'a>> {
        let snapshot = self.network_entries();
        let all_blocks = snapshot.blocks_by_node.get(&id).map_or(&[][..], |blocks| blocks);
        let mut digests = self.select_blocks(all_blocks).map(|block| block.digest).peekable();
        if digests.peek().is_none() && !self.has_all_nodes {
            return None;
        }
        let header = snapshot.nodes.get(&id)?;
        let digest = digests.fold(header.digest, u64::wrapping_add);
        Some(SelectedNode { header, all_blocks, digest })
    }

    /// Returns the blocks that the worker needs.
    pub(super) fn select_blocks(
        &self,
        blocks: &'a [NodeBlock],
    ) -> impl Iterator<Item = &'a NodeBlock> {
        let is_needed = |network| self.has_all_blocks || self.scope.networks.contains(network);
        blocks.iter().filter(move |block| is_needed(&block.network))
    }
}

pub(super) struct SelectedNode<'a> {
    pub header: &'a Entry,
    pub all_blocks: &'a [NodeBlock],
    /// The digest of the header and of the selected blocks.
    pub digest: u64,
}
