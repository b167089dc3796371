//! Ports of nodes that lead to containers.
//!
//! Ports of 0.1.0 are pairs of numbers, and are stored as such. What is new of a port stands
//! before it as a pair whose target is 0: no port has that target, since managers of every release refuse it
//! before it comes into their log.

use std::fmt;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A port and where it leads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PortSpec {
    /// Port of nodes; 0 asks the managers to choose one of 30000-32767.
    pub published: u16,
    /// Port inside the container.
    pub target: u16,
    pub protocol: Protocol,
    pub source: Source,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    #[default]
    Tcp,
    Udp,
}

/// Whom the container takes for the one who connects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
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

#[derive(Serialize, Deserialize)]
struct Pair {
    published: u16,
    target: u16,
}

/// What stands before a port; bits, so that releases to come may add some.
const UDP: u16 = 1;
const SOURCES: [(Source, u16); 3] = [(Source::Node, 2), (Source::ProxyV1, 4), (Source::ProxyV2, 6)];

fn more(port: PortSpec) -> u16 {
    let source = SOURCES.iter().find(|(source, _)| *source == port.source).map_or(0, |one| one.1);
    source | if port.protocol == Protocol::Udp { UDP } else { 0 }
}

pub(crate) fn serialize<S: Serializer>(ports: &[PortSpec], to: S) -> Result<S::Ok, S::Error> {
    let mut pairs = Vec::with_capacity(ports.len());
    for port in ports {
        if !port.is_of_first_release() {
            pairs.push(Pair { published: more(*port), target: 0 });
        }
        pairs.push(Pair { published: port.published, target: port.target });
    }
    pairs.serialize(to)
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<PortSpec>, D::Error> {
    let mut ports = Vec::new();
    let mut told = 0;
    for Pair { published, target } in Vec::<Pair>::deserialize(from)? {
        if target == 0 {
            told = published;
            continue;
        }
        let source = match told & !UDP {
            0 => Source::Visitor,
            code => {
                let known = SOURCES.iter().find(|(_, known)| *known == code);
                known.ok_or_else(|| D::Error::custom("a port of a newer release"))?.0
            }
        };
        let protocol = if told & UDP == 0 { Protocol::Tcp } else { Protocol::Udp };
        ports.push(PortSpec { published, target, protocol, source });
        told = 0;
    }
    Ok(ports)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Ports(#[serde(with = "super")] Vec<PortSpec>);

    #[test]
    fn plain_ports_are_pairs_and_others_come_back_whole() {
        let plain = Ports(vec![PortSpec::new(80, 8080), PortSpec::new(0, 7)]);
        let pairs: Vec<(u16, u16)> = vec![(80, 8080), (0, 7)];
        assert_eq!(postcard::to_allocvec(&plain).unwrap(), postcard::to_allocvec(&pairs).unwrap());
        let mut all = plain.0;
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            for source in [Source::Visitor, Source::Node, Source::ProxyV1, Source::ProxyV2] {
                all.push(PortSpec { protocol, source, ..PortSpec::new(53, 5353) });
            }
        }
        let all = Ports(all);
        let bytes = postcard::to_allocvec(&all).unwrap();
        assert_eq!(postcard::from_bytes::<Ports>(&bytes).unwrap(), all);
        let newer: Vec<(u16, u16)> = vec![(8, 0), (80, 80)];
        assert!(postcard::from_bytes::<Ports>(&postcard::to_allocvec(&newer).unwrap()).is_err());
    }
}
