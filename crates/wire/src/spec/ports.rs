//! Converts port specs to and from protobuf. The source mode `Visitor` preserves the client's source address.

use cluster_model::spec::{PortSpec, SourceMode, TransportProtocol};
use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::port_spec as wire;

use super::{DecodeError, field_error};

pub fn from_pb(field: &str, port: &pb::PortSpec) -> Result<PortSpec, DecodeError> {
    let protocol = match wire::Protocol::try_from(port.protocol) {
        Ok(wire::Protocol::Unspecified | wire::Protocol::Tcp) => TransportProtocol::Tcp,
        Ok(wire::Protocol::Udp) => TransportProtocol::Udp,
        Err(_) => {
            return Err(field_error(format!("{field}.protocol"), "is unknown; use tcp or udp"));
        }
    };
    let source = match wire::Source::try_from(port.source) {
        Ok(wire::Source::Unspecified | wire::Source::Visitor) => SourceMode::Client,
        Ok(wire::Source::Node) => SourceMode::Node,
        Ok(wire::Source::ProxyV1) => SourceMode::ProxyV1,
        Ok(wire::Source::ProxyV2) => SourceMode::ProxyV2,
        Err(_) => {
            let problem = "is unknown; use visitor, node, proxy-v1 or proxy-v2";
            return Err(field_error(format!("{field}.source"), problem));
        }
    };
    Ok(PortSpec {
        published: port_number(&format!("{field}.published"), port.published)?,
        target: port_number(&format!("{field}.target"), port.target)?,
        protocol,
        source,
    })
}

pub fn port_number(field: &str, value: u32) -> Result<u16, DecodeError> {
    u16::try_from(value)
        .map_err(|_| field_error(field, format!("{value} is not a port of 1-65535")))
}

/// Encodes a port. Default values are left unspecified, which is how clients of older releases send them.
pub fn to_pb(port: PortSpec, is_host_port: bool) -> pb::PortSpec {
    let protocol = match port.protocol {
        TransportProtocol::Tcp => wire::Protocol::Unspecified,
        TransportProtocol::Udp => wire::Protocol::Udp,
    };
    let source = match port.source {
        SourceMode::Client => wire::Source::Unspecified,
        SourceMode::Node => wire::Source::Node,
        SourceMode::ProxyV1 => wire::Source::ProxyV1,
        SourceMode::ProxyV2 => wire::Source::ProxyV2,
    };
    pb::PortSpec {
        published: port.published.into(),
        target: port.target.into(),
        host: is_host_port,
        protocol: protocol.into(),
        source: source.into(),
    }
}
