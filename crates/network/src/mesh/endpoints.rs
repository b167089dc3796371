//! The mesh's input: the backends of each port. *Ingress* is the HTTP proxy, and its *routes* map host names to
//! services.

use std::collections::HashMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::ports::{ClientAddressMode, PortProtocol, ProtocolPort};
use crate::router::BypassScope;

/// A complete snapshot of the cluster's published ports. A port that is not listed is not published.
///
/// `version` increases monotonically, and [`Mesh::apply`](super::Mesh::apply) ignores older snapshots.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoints {
    pub version: u64,
    pub ports: Vec<PublishedPort>,
    /// Published ports that are not plain TCP. Earlier releases support only plain TCP and may read the persisted
    /// snapshot, so they would open these ports incorrectly if they were in `ports`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub newer_ports: Vec<PublishedPort>,
    /// Task ports that routes point to. No port is opened on the host for them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routed: Vec<RoutedPort>,
    /// Whether ingress runs on this node. If not, only the ingress of other nodes uses `routed`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub serves_routes: bool,
    /// The connections from ingress to remote tasks that need no relay.
    #[serde(default, skip_serializing_if = "is_default")]
    pub bypass: BypassScope,
    /// Whether the cluster is so large that a port has only a few backends until it has clients. The mesh then keeps no
    /// idle connections for ports without clients.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_partial: bool,
}

/// One port of a service's tasks, for ingress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutedPort {
    pub service_id: String,
    /// A target port of 0 means the task's default port, which only the task's node knows.
    pub backends: Vec<Backend>,
}

/// A port that every worker listens on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedPort {
    /// The port number on the hosts.
    pub published: u16,
    #[serde(default, skip_serializing_if = "is_default")]
    pub protocol: PortProtocol,
    /// Determines which source address the container sees.
    #[serde(default, skip_serializing_if = "is_default")]
    pub source: ClientAddressMode,
    pub service_id: String,
    pub service_name: String,
    pub backends: Vec<Backend>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// A task behind a published port.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Backend {
    pub task_id: String,
    pub node_id: String,
    /// The address on which the task's worker accepts connections from other workers.
    pub node_mesh_addr: SocketAddr,
    /// The port the container itself listens on.
    pub target_port: u16,
}

impl Endpoints {
    pub(crate) fn all_ports(&self) -> impl Iterator<Item = &PublishedPort> {
        self.ports.iter().chain(&self.newer_ports)
    }

    /// Returns whether both snapshots are equal apart from their versions.
    pub fn has_same_routing(&self, other: &Self) -> bool {
        let Self { version: _, ports, newer_ports, routed, serves_routes, bypass, is_partial } =
            self;
        (ports, newer_ports, routed, serves_routes, bypass, is_partial)
            == (
                &other.ports,
                &other.newer_ports,
                &other.routed,
                &other.serves_routes,
                &other.bypass,
                &other.is_partial,
            )
    }

    /// The target ports that are published for each task.
    pub(crate) fn target_ports(&self) -> HashMap<String, Vec<ProtocolPort>> {
        let mut targets: HashMap<String, Vec<ProtocolPort>> = HashMap::new();
        for port in self.all_ports() {
            for backend in &port.backends {
                let target = ProtocolPort { number: backend.target_port, protocol: port.protocol };
                targets.entry(backend.task_id.clone()).or_default().push(target);
            }
        }
        targets
    }
}

impl PublishedPort {
    pub fn port(&self) -> ProtocolPort {
        ProtocolPort { number: self.published, protocol: self.protocol }
    }
}
