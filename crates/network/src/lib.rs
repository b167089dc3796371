//! Node networking: connectivity between containers, outbound access, published ports and DNS.
//!
//! - [`router`]: networks that span the tasks of all nodes, and service addresses.
//! - [`dns`]: the DNS resolver for tasks.
//! - [`mesh`]: published ports, load-balanced across all nodes.
//! - [`bridge`]: the node-local network, for containers that are not attached to the router.
//! - [`isolation`]: isolates a running container from its clients.
//!
//! These modules take complete snapshots or plain ids as input, and do not depend on specs, the state machine or gRPC.
//! A worker passes in the managers' configuration as [`router::DesiredRouterState`], [`dns::DnsDirectory`] and
//! [`mesh::Endpoints`]. The host's current state is always read from the kernel, never from a state file.

pub mod bridge;
mod containers;
pub mod dns;
mod ipv6;
pub mod isolation;
mod kernel;
pub mod mesh;
pub mod metrics;
mod restart;
pub mod router;

pub use bridge::SubnetError;
pub use bridge::{
    Bridge, BridgeAttachment, BridgeConfig, BridgeError, ListeningPorts, NetworkNotice, Subnet,
    UnreachablePort, host_checks,
};
pub use containers::{ContainerDialer, connect_to_loopback};
pub use ipv6::{Ipv6Prefix, ParseIpv6PrefixError};
pub use mesh::{
    Backend, Endpoints, Mesh, MeshConfig, MeshStatus, MeshTls, PublishedPort, RoutedPort,
};
pub use router::{Router, RouterConfig};
