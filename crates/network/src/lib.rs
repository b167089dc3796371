//! Networking of a node: how containers reach each other, the world and published ports, and by which names.
//!
//! - [`router`]: networks between tasks of all nodes, and service addresses.
//! - [`names`]: the resolver of its tasks.
//! - [`mesh`]: published ports, balanced over all nodes.
//! - [`bridge`]: the one network of a node alone, for containers that are not in the router.
//! - [`isolation`]: cuts a running container off from its clients.
//!
//! All are fed with whole snapshots or plain ids and know nothing of the cluster's objects: no specs, no state
//! machine, no gRPC. What a worker receives from a manager enters here as [`router::Wanted`],
//! [`names::Directory`] and [`mesh::Endpoints`]; what runs on the machine is read back from the kernel, never
//! from a file of our own.

pub mod bridge;
mod containers;
mod ipv6;
pub mod isolation;
mod kernel;
pub mod mesh;
pub mod metrics;
pub mod names;
mod restart;
pub mod router;

pub use bridge::SubnetError;
pub use bridge::{Attachment, Bridge, BridgeConfig, Listeners, Notice, Subnet, Unheard, survey};
pub use containers::Containers;
pub use ipv6::{Ipv6Prefix, ParseIpv6PrefixError};
pub use mesh::{
    Backend, Endpoints, Mesh, MeshConfig, MeshStatus, MeshTls, PublishedPort, RoutedPort,
};
pub use router::{Router, RouterConfig};
