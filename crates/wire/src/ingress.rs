//! Converts routes and request-based autoscaling settings to and from protobuf.

use std::net::IpAddr;

use cluster_model::ingress::dns::RouteDns;
use cluster_model::ingress::{
    AutoscalePolicy, ForwardAuth, Route, RouteProtocol, RouteTls, RoutingSpec,
};
use cluster_pb::types::v1 as pb;
use ipnet::IpNet;

use crate::DecodeError;
use crate::spec::field_error;

pub fn routing_to_pb(routing: &RoutingSpec) -> pb::Routing {
    pb::Routing {
        routes: routing.routes.iter().map(route_to_pb).collect(),
        scaling: routing.scaling.map(|scaling| pb::Scaling {
            min_replicas: scaling.min_replicas,
            max_replicas: scaling.max_replicas,
            requests_per_replica: scaling.requests_per_replica,
            sleep_after_ms: scaling.sleep_after_ms,
        }),
        removes_omitted: false,
    }
}

pub fn routing_from_pb(routing: pb::Routing) -> Result<RoutingSpec, DecodeError> {
    let decode = |(index, route)| {
        route_from_pb(route)
            .map_err(|error| field_error(format!("routes[{index}].{}", error.field), error.problem))
    };
    Ok(RoutingSpec {
        routes: routing.routes.into_iter().enumerate().map(decode).collect::<Result<_, _>>()?,
        scaling: routing.scaling.map(|scaling| AutoscalePolicy {
            min_replicas: scaling.min_replicas,
            max_replicas: scaling.max_replicas,
            requests_per_replica: scaling.requests_per_replica,
            sleep_after_ms: scaling.sleep_after_ms,
        }),
    })
}

pub fn route_to_pb(route: &Route) -> pb::Route {
    let tls = match route.tls {
        RouteTls::Auto => pb::route::Tls::Auto,
        RouteTls::Internal => pb::route::Tls::Internal,
        RouteTls::Off => pb::route::Tls::Off,
    };
    let protocol = match route.protocol {
        RouteProtocol::Http => pb::route::Protocol::Http,
        RouteProtocol::H2c => pb::route::Protocol::H2c,
    };
    let dns = match route.dns {
        RouteDns::Auto => pb::route::Dns::Auto,
        RouteDns::Proxied => pb::route::Dns::Proxied,
        RouteDns::Off => pb::route::Dns::Off,
    };
    pb::Route {
        dns: dns.into(),
        host: route.host.clone(),
        path: route.path.clone(),
        port: route.port.into(),
        strip: route.strip,
        redirect: route.redirect.clone().unwrap_or_default(),
        tls: tls.into(),
        protocol: protocol.into(),
        timeout_ms: route.timeout_ms,
        max_body_bytes: route.max_body_bytes,
        sticky: route.sticky,
        auth: route.auth.clone(),
        allow: route.allow.iter().map(ToString::to_string).collect(),
        compress: route.compress,
        request_headers: route.request_headers.clone().into_iter().collect(),
        response_headers: route.response_headers.clone().into_iter().collect(),
        forward_auth: route.forward_auth.clone().map(|auth| pb::ForwardAuth {
            service: auth.service,
            port: auth.port.into(),
            path: auth.path,
            headers: auth.headers,
            cookies: auth.cookies,
        }),
        dns_challenge: route.dns_challenge,
    }
}

pub fn route_from_pb(route: pb::Route) -> Result<Route, DecodeError> {
    let tls = match pb::route::Tls::try_from(route.tls) {
        Ok(pb::route::Tls::Auto) => RouteTls::Auto,
        Ok(pb::route::Tls::Internal) => RouteTls::Internal,
        Ok(pb::route::Tls::Off) => RouteTls::Off,
        Err(_) => return Err(field_error("tls", "is unknown; use AUTO, INTERNAL or OFF")),
    };
    let protocol = match pb::route::Protocol::try_from(route.protocol) {
        Ok(pb::route::Protocol::Http) => RouteProtocol::Http,
        Ok(pb::route::Protocol::H2c) => RouteProtocol::H2c,
        Err(_) => return Err(field_error("protocol", "is unknown; use HTTP or H2C")),
    };
    let dns = match pb::route::Dns::try_from(route.dns) {
        Ok(pb::route::Dns::Auto) => RouteDns::Auto,
        Ok(pb::route::Dns::Proxied) => RouteDns::Proxied,
        Ok(pb::route::Dns::Off) => RouteDns::Off,
        _ => return Err(field_error("dns", "is unknown; use AUTO, PROXIED or OFF")),
    };
    Ok(Route {
        dns,
        host: route.host,
        path: if route.path.is_empty() { "/".to_owned() } else { route.path },
        port: u16::try_from(route.port).map_err(|_| field_error("port", "is more than 65535"))?,
        strip: route.strip,
        redirect: Some(route.redirect).filter(|host| !host.is_empty()),
        tls,
        protocol,
        timeout_ms: route.timeout_ms,
        max_body_bytes: route.max_body_bytes,
        sticky: route.sticky,
        auth: route.auth,
        allow: ip_ranges_from_pb("allow", &route.allow)?,
        compress: route.compress,
        request_headers: route.request_headers.into_iter().collect(),
        response_headers: route.response_headers.into_iter().collect(),
        forward_auth: route.forward_auth.map(forward_auth_from_pb).transpose()?,
        dns_challenge: route.dns_challenge,
    })
}

fn forward_auth_from_pb(auth: pb::ForwardAuth) -> Result<ForwardAuth, DecodeError> {
    Ok(ForwardAuth {
        service: auth.service,
        port: u16::try_from(auth.port)
            .map_err(|_| field_error("forward-auth", "its port is more than 65535"))?,
        path: if auth.path.is_empty() { "/".to_owned() } else { auth.path },
        headers: auth.headers,
        cookies: auth.cookies,
    })
}

/// Parses address ranges, each either in CIDR notation or a single address.
pub fn ip_ranges_from_pb(field: &str, ranges: &[String]) -> Result<Vec<IpNet>, DecodeError> {
    let decode = |text: &String| {
        let range = (text.parse().ok())
            .or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from))
            .or_else(|| parse_zero_padded_range(text));
        range.map(|range| range.trunc()).ok_or_else(|| {
            let escaped: String = text.chars().take(60).flat_map(char::escape_debug).collect();
            field_error(
                field,
                format!("`{escaped}` is no address range; write for example 10.0.0.0/8"),
            )
        })
    };
    ranges.iter().map(decode).collect()
}

/// Parses an IPv4 range such as `192.168.001.0/24`. Earlier releases read its octets as decimal, and `ipnet` refuses it.
fn parse_zero_padded_range(text: &str) -> Option<IpNet> {
    let (address, prefix) = text.split_once('/')?;
    let decimal = |digits: &str| {
        let is_plain = digits.len() <= 3 && digits.bytes().all(|byte| byte.is_ascii_digit());
        digits.parse::<u8>().ok().filter(|_| is_plain)
    };
    let octets: Vec<u8> = address.split('.').map(decimal).collect::<Option<_>>()?;
    IpNet::new(<[u8; 4]>::try_from(octets).ok()?.into(), decimal(prefix)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_padded_ranges_keep_their_decimal_meaning() {
        let decode =
            |text: &str| Some(ip_ranges_from_pb("allow", &[text.into()]).ok()?[0].to_string());
        assert_eq!(decode("192.168.001.010/32").as_deref(), Some("192.168.1.10/32"));
        assert_eq!(decode("010.0.0.0/08").as_deref(), Some("10.0.0.0/8"));
        for invalid in ["010.0.0/8", "010.0.0.0/33", "+10.0.0.0/8", "0010.0.0.0/8", "010.0.0.256/8"]
        {
            assert_eq!(decode(invalid), None, "{invalid}");
        }
    }
}
