//! Ports of nodes that lead to containers.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A port and where it leads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PortSpec {
    /// Port of nodes; 0 asks the managers to choose one of 30000-32767.
    pub published: u16,
    /// Port inside the container.
    pub target: u16,
    pub protocol: Protocol,
    pub source: Source,
}

#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub enum Protocol {
    #[default]
    Tcp,
    Udp,
}

/// Whom the container takes for the one who connects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Source {
    /// The visitor, by address and port.
    #[default]
    Visitor,
    /// The node that runs the container.
    Node,
    /// The node, which first names the visitor in a header of the PROXY protocol.
    ProxyV1,
    ProxyV2,
}

/// A port of a node. Each protocol has its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Port {
    pub number: u16,
    pub protocol: Protocol,
}

impl PortSpec {
    pub const fn new(published: u16, target: u16) -> Self {
        Self { published, target, protocol: Protocol::Tcp, source: Source::Visitor }
    }

    pub const fn port(self) -> Port {
        Port { number: self.published, protocol: self.protocol }
    }

    /// Releases before networks know it.
    pub fn is_of_first_release(self) -> bool {
        self == Self::new(self.published, self.target)
    }
}

impl From<u16> for Port {
    fn from(number: u16) -> Self {
        Port { number, protocol: Protocol::Tcp }
    }
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.protocol {
            Protocol::Tcp => write!(f, "{}", self.number),
            Protocol::Udp => write!(f, "{}/udp", self.number),
        }
    }
}
