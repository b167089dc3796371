//! Ports that clients reach, and what containers see as the client.

use std::fmt;

use serde::{Deserialize, Serialize};

#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "snake_case")]
pub enum Protocol {
    #[default]
    Tcp,
    Udp,
}

/// What a container sees as the client.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Source {
    /// The visitor, by address and port, where its network allows it.
    #[default]
    Visitor,
    /// The container's node.
    Node,
    /// The node, which first names the visitor in a header of the PROXY protocol.
    ProxyV1,
    ProxyV2,
}

/// A port of a machine, or of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Port {
    pub number: u16,
    pub protocol: Protocol,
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

/// Where a port leads.
#[derive(Debug, Clone)]
pub(super) enum Leads {
    /// To the backends of a published port, in turn.
    Balanced,
    /// To this port of one task here.
    Task { task_id: String, target: u16, source: Source },
}
