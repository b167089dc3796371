//! Serde adapter for a list of ports. The layouts of 0.3.0 store each port as a pair of numbers.
//!
//! A port with a non-default protocol or source mode is preceded by an extra pair `(flags, 0)`. The target port 0 marks
//! that pair unambiguously, because every release rejects 0 as a real target port.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::spec::{PortSpec, SourceMode, TransportProtocol};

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
struct PortPair {
    published: u16,
    target: u16,
}

/// Flags in the pair that precedes a port. They are bits, so that later releases could add more.
const UDP_FLAG: u16 = 1;
const SOURCE_FLAGS: [(SourceMode, u16); 3] =
    [(SourceMode::Node, 2), (SourceMode::ProxyV1, 4), (SourceMode::ProxyV2, 6)];

fn encode_flags(port: PortSpec) -> u16 {
    let source =
        SOURCE_FLAGS.iter().find(|(source, _)| *source == port.source).map_or(0, |entry| entry.1);
    source | if port.protocol == TransportProtocol::Udp { UDP_FLAG } else { 0 }
}

pub(super) fn write_pairs<S: Serializer>(
    ports: &[PortSpec],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let mut pairs = Vec::with_capacity(ports.len());
    for port in ports {
        if !port.has_default_options() {
            pairs.push(PortPair { published: encode_flags(*port), target: 0 });
        }
        pairs.push(PortPair { published: port.published, target: port.target });
    }
    pairs.serialize(serializer)
}

pub(super) fn read_pairs<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<PortSpec>, D::Error> {
    let mut ports = Vec::new();
    let mut flags = 0;
    for PortPair { published, target } in Vec::<PortPair>::deserialize(deserializer)? {
        if target == 0 {
            flags = published;
            continue;
        }
        let source = match flags & !UDP_FLAG {
            0 => SourceMode::Client,
            code => {
                let known = SOURCE_FLAGS.iter().find(|(_, known)| *known == code);
                known.ok_or_else(|| D::Error::custom("a port of a newer release"))?.0
            }
        };
        let protocol =
            if flags & UDP_FLAG == 0 { TransportProtocol::Tcp } else { TransportProtocol::Udp };
        ports.push(PortSpec { published, target, protocol, source });
        flags = 0;
    }
    Ok(ports)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Ports(#[serde(with = "super")] Vec<PortSpec>);

    #[test]
    fn ports_round_trip_as_pairs() {
        let plain = Ports(vec![PortSpec::new(80, 8080), PortSpec::new(0, 7)]);
        let pairs: Vec<(u16, u16)> = vec![(80, 8080), (0, 7)];
        assert_eq!(postcard::to_vec(&plain).unwrap(), postcard::to_vec(&pairs).unwrap());
        let mut all = plain.0;
        for protocol in [TransportProtocol::Tcp, TransportProtocol::Udp] {
            for source in
                [SourceMode::Client, SourceMode::Node, SourceMode::ProxyV1, SourceMode::ProxyV2]
            {
                all.push(PortSpec { protocol, source, ..PortSpec::new(53, 5353) });
            }
        }
        let all = Ports(all);
        let bytes = postcard::to_vec(&all).unwrap();
        assert_eq!(postcard::from_bytes::<Ports>(&bytes).unwrap(), all);
        let newer: Vec<(u16, u16)> = vec![(8, 0), (80, 80)];
        assert!(postcard::from_bytes::<Ports>(&postcard::to_vec(&newer).unwrap()).is_err());
    }
}
