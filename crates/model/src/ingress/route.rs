//! A route maps an HTTP host and path to a service.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::dns::RouteDns;
use crate::format::since;
use crate::is_default;

/// Domain suffixes that are reserved for private use (RFC 6761, 6762 and 8375, ICANN), or that home routers assign.
const PRIVATE_SUFFIXES: [&str; 6] =
    [".localhost", ".internal", ".local", ".lan", ".home.arpa", ".test"];

/// An HTTP route of a service. `validate::routing` enforces the rules, and the protobuf message `Route` documents all
/// fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Route {
    pub host: String,
    pub path: String,
    /// The container port. 0 means the only TCP port that the image exposes, or else 80.
    pub port: u16,
    /// Removes the route's path prefix before the request is forwarded.
    pub strip: bool,
    /// The host to which requests are redirected, instead of being forwarded.
    pub redirect: Option<String>,
    pub tls: RouteTls,
    pub protocol: RouteProtocol,
    pub timeout_ms: Option<u64>,
    pub max_body_bytes: Option<u64>,
    /// Enables session affinity: a cookie keeps each client on one task.
    pub sticky: bool,
    /// Logins as `USER:HASH` in htpasswd format. If the list is empty, no login is required.
    pub auth: Vec<String>,
    /// The allowed client address ranges. If the list is empty, all clients are allowed.
    pub allow: Vec<IpNet>,
    pub compress: bool,
    pub request_headers: BTreeMap<String, String>,
    pub response_headers: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forward_auth: Option<ForwardAuth>,
    /// Whether the ACME server validates the host through DNS instead of HTTP.
    #[serde(skip_serializing_if = "is_default")]
    pub dns_challenge: bool,
    #[serde(default, skip_serializing_if = "crate::is_default", with = "since::v0_5")]
    pub dns: RouteDns,
}

/// The service that authorizes each request of a route.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ForwardAuth {
    pub service: String,
    /// The port of one of that service's routes. 0 means the port that all its routes have.
    pub port: u16,
    /// The path and query of the authentication request.
    pub path: String,
    /// The headers that are copied from a successful response to the request.
    pub headers: Vec<String>,
    /// The cookies that are copied from a successful response to the client's response.
    #[serde(default, skip_serializing_if = "crate::is_default", with = "since::v0_5")]
    pub cookies: Vec<String>,
}

/// The TLS mode of a route. It selects the issuer of the certificate, unless a certificate was uploaded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RouteTls {
    #[default]
    Auto,
    /// The cluster's own CA for routes issues the certificate.
    Internal,
    Off,
}

/// The protocol in which requests are forwarded to tasks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RouteProtocol {
    #[default]
    Http,
    H2c,
}

impl Route {
    /// Creates a route for all paths of a host, with default settings.
    pub fn new(host: &str) -> Self {
        Self { host: host.to_owned(), path: "/".to_owned(), ..Self::default() }
    }

    /// Returns the TLS mode that applies to this host. The result is [`RouteTls::Auto`] only if the ACME server is
    /// used.
    pub fn effective_tls(&self) -> RouteTls {
        // Clients send no server name (SNI) when they connect to an IP address.
        if self.host == "*" || self.host.parse::<IpAddr>().is_ok() {
            return RouteTls::Off;
        }
        let is_private = !self.host.contains('.')
            || PRIVATE_SUFFIXES.iter().any(|suffix| self.host.ends_with(suffix));
        // A private ACME server can validate a private name through DNS.
        let needs_internal_ca = self.tls == RouteTls::Auto && is_private && !self.dns_challenge;
        if needs_internal_ca { RouteTls::Internal } else { self.tls }
    }

    pub fn url(&self) -> String {
        format!("{}://{self}", if self.is_https() { "https" } else { "http" })
    }

    pub fn is_https(&self) -> bool {
        self.effective_tls() != RouteTls::Off
    }
}

/// Formats the host and path as users write them.
impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.host, self.path.trim_end_matches('/'))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_public_hosts_use_acme() {
        let effective_tls = |host| Route::new(host).effective_tls();
        for host in ["app.example.com", "*.example.com", "local.example.com", "plan.io"] {
            assert_eq!(effective_tls(host), RouteTls::Auto, "{host}");
        }
        for host in ["localhost", "nas", "app.localhost", "*.lab.internal", "a.home.arpa", "a.test"]
        {
            assert_eq!(effective_tls(host), RouteTls::Internal, "{host}");
        }
        for host in ["*", "192.0.2.1", "2001:db8::1"] {
            assert_eq!(effective_tls(host), RouteTls::Off, "{host}");
        }
        assert_eq!(
            Route { tls: RouteTls::Off, ..Route::new("nas") }.effective_tls(),
            RouteTls::Off
        );
    }
}
