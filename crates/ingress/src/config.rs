//! The proxy's configuration. These types are persisted and exchanged between processes of different releases, so
//! fields may only be added.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// The complete proxy configuration. A value whose `Arc` is unchanged from the previous configuration is not processed
/// again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProxyConfig {
    /// Services by ID.
    pub services: BTreeMap<String, Arc<ServiceConfig>>,
    /// Certificates by host: an exact name, or a wildcard such as `*.example.com`. An exact name takes precedence.
    pub certificates: BTreeMap<String, Arc<Certificate>>,
    /// Key authorizations of ACME HTTP-01 challenges, by token.
    pub challenges: BTreeMap<String, String>,
    /// Hosts in maintenance mode, spelled as in routes, each with the message for its 503 response.
    pub paused: BTreeMap<String, String>,
    /// Networks of the proxies whose `X-Forwarded-*` headers are preserved.
    pub trusted_proxies: Vec<IpNet>,
    /// Whether connections from trusted proxies must start with a PROXY header.
    pub proxy_protocol: bool,
    /// The source address that proxies on other nodes see for this node's tasks. `None` if no other node runs a proxy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_address: Option<IpAddr>,
    /// Whether this node is drained, so that its health URL sends load balancers to other nodes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_drained: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceConfig {
    pub name: String,
    pub routes: Vec<Route>,
    /// The tasks that accept new requests.
    pub tasks: Vec<TaskConfig>,
    /// Time for which WebSockets and event streams stay open after their task is removed from `tasks`.
    pub stream_drain_ms: u64,
    /// Hex-encoded SHA-256 digest of the service's deploy hook key.
    pub hook_digest: Option<String>,
    /// The routes with forward authentication. Each replaces the entry of `routes` with its host and path, which is a
    /// placeholder that refuses all clients. An older proxy would otherwise serve the route without authentication.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub forward_auth_routes: Vec<Route>,
    /// Whether the service scales to zero. Its requests then wait for a task to start.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub can_sleep: bool,
    /// Whether a rollout is unfinished. Local tasks are then not preferred, so that each revision gets its share.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_updating: bool,
    /// Whether that rollout is verified. Added tasks are then on trial, and requests wait longer for a task.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_verifying: bool,
}

impl ServiceConfig {
    /// Returns the routes, without placeholders.
    pub(crate) fn effective_routes(&self) -> impl Iterator<Item = &Route> {
        self.routes.iter().map(|route| {
            let is_same = |other: &&Route| (&other.host, &other.path) == (&route.host, &route.path);
            self.forward_auth_routes.iter().find(is_same).unwrap_or(route)
        })
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TaskConfig {
    pub id: String,
    /// Whether the task runs on this node.
    pub is_local: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Route {
    /// The lower-case host: a DNS name, an IP address, a wildcard such as `*.example.com`, or `*`.
    pub host: String,
    /// The path prefix: `/`, or a path without a trailing slash.
    pub path: String,
    /// The task's port, passed unchanged to [`ProxyBackends::connect`](crate::ProxyBackends::connect).
    pub port: u16,
    /// Whether the route's path prefix is removed before the request is forwarded.
    pub strip: bool,
    /// The host to which requests are redirected, keeping their path and query.
    pub redirect: Option<String>,
    pub tls: TlsMode,
    pub protocol: BackendProtocol,
    /// Idle timeout: the maximum time without transferred data.
    pub timeout_ms: Option<u64>,
    pub max_body_bytes: Option<u64>,
    /// Whether a cookie pins each client to one task (session affinity).
    pub sticky: bool,
    /// Basic auth users as `USER:HASH`, in `htpasswd` format. An empty list disables authentication.
    pub auth: Vec<String>,
    /// Allowed client networks. An empty list allows all clients.
    pub allow: Vec<IpNet>,
    pub compress: bool,
    /// Request headers to set, by lower-case name. An empty value removes the header.
    pub request_headers: BTreeMap<String, String>,
    pub response_headers: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forward_auth: Option<ForwardAuth>,
}

/// The service that authorizes each request of a route.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ForwardAuth {
    /// The service's name.
    pub service: String,
    /// The port of one of that service's routes. 0 means the port that all its routes have.
    pub port: u16,
    /// The path and query of the authentication request.
    pub path: String,
    /// The lower-case names of the headers that are copied from a successful response to the request.
    pub headers: Vec<String>,
    /// The names of the cookies that are copied from a successful response to the client's response.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cookies: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TlsMode {
    /// Responses from tasks are served only over HTTPS.
    #[default]
    Required,
    Off,
}

/// The protocol that the proxy uses to talk to tasks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackendProtocol {
    /// HTTP/1.1, except that gRPC requests use HTTP/2.
    #[default]
    Http,
    H2c,
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Certificate {
    /// The certificate chain, leaf certificate first.
    pub chain_pem: String,
    pub key_pem: String,
}

impl fmt::Debug for Certificate {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Certificate").finish_non_exhaustive()
    }
}
