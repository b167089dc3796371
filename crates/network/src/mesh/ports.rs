//! Port types, and the modes for passing a client's address to a container.

use std::fmt;

use serde::{Deserialize, Serialize};

#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "snake_case")]
pub enum PortProtocol {
    #[default]
    Tcp,
    Udp,
}

/// Determines which source address a container sees for a client's connection.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClientAddressMode {
    /// The container sees the client's own address and port, if its network supports that. "Visitor" means the client.
    #[default]
    Visitor,
    /// The address of the container's node.
    Node,
    /// The node's address, with the client's address in a PROXY protocol header.
    ProxyV1,
    ProxyV2,
}

/// A port number with its protocol, on a host or in a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ProtocolPort {
    pub number: u16,
    pub protocol: PortProtocol,
}

impl From<u16> for ProtocolPort {
    fn from(number: u16) -> Self {
        ProtocolPort { number, protocol: PortProtocol::Tcp }
    }
}

impl fmt::Display for ProtocolPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.protocol {
            PortProtocol::Tcp => write!(f, "{}", self.number),
            PortProtocol::Udp => write!(f, "{}/udp", self.number),
        }
    }
}

/// The destination to which a listening port forwards its clients.
#[derive(Debug, Clone)]
pub(super) enum PortDestination {
    /// The backends of a published port, in round-robin order.
    LoadBalanced,
    /// The container port `target` of one local task.
    Task { task_id: String, target: u16, source: ClientAddressMode },
}
