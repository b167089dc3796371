//! Published ports, which map a port of a node to a container port.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The mapping from a published port to a container port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PortSpec {
    /// The port on the nodes. With 0, the managers allocate a port from 30000-32767.
    pub published: u16,
    /// Port inside the container.
    pub target: u16,
    pub protocol: TransportProtocol,
    pub source: SourceMode,
}

#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub enum TransportProtocol {
    #[default]
    Tcp,
    Udp,
}

/// The source address that the container sees on incoming connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SourceMode {
    /// The original address and port of the client.
    #[default]
    #[serde(rename = "Visitor")]
    Client,
    /// The address of the node that runs the container.
    Node,
    /// The address of the node. The connection begins with a PROXY protocol header that contains the client's address.
    ProxyV1,
    ProxyV2,
}

/// A port number on a node with its protocol. TCP and UDP ports with the same number are distinct.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodePort {
    pub number: u16,
    pub protocol: TransportProtocol,
}

impl PortSpec {
    pub const fn new(published: u16, target: u16) -> Self {
        Self { published, target, protocol: TransportProtocol::Tcp, source: SourceMode::Client }
    }

    pub const fn node_port(self) -> NodePort {
        NodePort { number: self.published, protocol: self.protocol }
    }

    /// Whether the port has the default protocol and source mode. Releases that predate cluster networks support only
    /// such ports.
    pub fn has_default_options(self) -> bool {
        self == Self::new(self.published, self.target)
    }
}

impl From<u16> for NodePort {
    fn from(number: u16) -> Self {
        NodePort { number, protocol: TransportProtocol::Tcp }
    }
}

impl fmt::Display for NodePort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.protocol {
            TransportProtocol::Tcp => write!(f, "{}", self.number),
            TransportProtocol::Udp => write!(f, "{}/udp", self.number),
        }
    }
}
