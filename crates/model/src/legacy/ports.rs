//! Serde adapter for a list of ports. The layouts of 0.3.0 store each port as a pair of numbers.
//!
//! A port with another protocol or source than the default is preceded by a pair with flags and the target 0. No real port
//! has that target, because every release refuses it.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::spec::{PortSpec, Protocol, Source};

pub(crate) fn serialize<S: Serializer>(
    ports: &[PortSpec],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    if serializer.is_human_readable() {
        ports.serialize(serializer)
    } else {
        write_pairs(ports, serializer)
    }
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<PortSpec>, D::Error> {
    if deserializer.is_human_readable() {
        Vec::deserialize(deserializer)
    } else {
        read_pairs(deserializer)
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

pub(super) fn write_pairs<S: Serializer>(ports: &[PortSpec], to: S) -> Result<S::Ok, S::Error> {
    let mut pairs = Vec::with_capacity(ports.len());
    for port in ports {
        if !port.is_of_first_release() {
            pairs.push(Pair { published: more(*port), target: 0 });
        }
        pairs.push(Pair { published: port.published, target: port.target });
    }
    pairs.serialize(to)
}

pub(super) fn read_pairs<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<PortSpec>, D::Error> {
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
