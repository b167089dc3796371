//! What the proxy serves. These values are stored and cross processes of different releases, so fields are only added.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// Values behind an `Arc` that stay the same from one config to the next are not read again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Config {
    /// By id.
    pub services: BTreeMap<String, Arc<Service>>,
    /// By the host that each is for: an exact name, or a wildcard such as `*.example.com`. The exact name wins.
    pub certificates: BTreeMap<String, Arc<Certificate>>,
    /// Key authorizations of ACME's HTTP-01 challenges, by token.
    pub challenges: BTreeMap<String, String>,
    /// Hosts, as routes name them, that answer 503 with this text.
    pub paused: BTreeMap<String, String>,
    /// Their `X-Forwarded-*` headers are kept.
    pub trusted_proxies: Vec<IpNet>,
    /// Connections from trusted proxies must begin with a PROXY header.
    pub proxy_protocol: bool,
    /// The address under which the proxies of other nodes see this node's tasks. `None` if there are no such proxies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_address: Option<IpAddr>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Service {
    pub name: String,
    pub routes: Vec<Route>,
    /// Those that take new requests.
    pub tasks: Vec<Task>,
    /// How long WebSockets and event streams go on after their task has left `tasks`.
    pub stream_drain_ms: u64,
    /// SHA-256 of the key of its deploy hook, in hexadecimal.
    pub hook_digest: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Task {
    pub id: String,
    /// It runs on this node.
    pub is_local: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Route {
    /// In lower case: a name, an IP address, `*.` and a name, or `*`.
    pub host: String,
    /// `/`, or segments without a slash at the end.
    pub path: String,
    /// Passed to [`Backends::connect`](crate::Backends::connect) as it is.
    pub port: u16,
    /// Tasks get the path without this route's part.
    pub strip: bool,
    /// A host: requests are redirected there, with their path and query.
    pub redirect: Option<String>,
    pub tls: Tls,
    pub protocol: Protocol,
    /// The longest silence.
    pub timeout_ms: Option<u64>,
    pub max_body_bytes: Option<u64>,
    pub sticky: bool,
    /// `USER:HASH`, as `htpasswd` writes them. None: no login.
    pub auth: Vec<String>,
    /// None: all visitors.
    pub allow: Vec<IpNet>,
    pub compress: bool,
    /// By name in lower case. An empty value removes the header.
    pub request_headers: BTreeMap<String, String>,
    pub response_headers: BTreeMap<String, String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Tls {
    /// Nothing of the application goes out in clear.
    #[default]
    Required,
    Off,
}

/// What tasks speak.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Protocol {
    /// HTTP/1.1, but HTTP/2 for gRPC.
    #[default]
    Http,
    H2c,
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Certificate {
    /// The host's own certificate first.
    pub chain_pem: String,
    pub key_pem: String,
}

impl fmt::Debug for Certificate {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.debug_struct("Certificate").finish_non_exhaustive()
    }
}
