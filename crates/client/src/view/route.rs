//! JSON views of routes, their certificates, and the ingress settings.

use std::collections::BTreeMap;

use cluster_pb::control::v1 as control;
use cluster_pb::types::v1 as pb;
use serde::Serialize;

#[derive(Debug, Serialize)]
pub struct RouteView {
    pub host: String,
    pub path: String,
    /// The container port, or null for the port that the image exposes.
    pub port: Option<u32>,
    /// Whether the route's path prefix is removed before a request is forwarded.
    pub strip: bool,
    pub redirect: String,
    /// `auto`, `internal` or `off`
    pub tls: &'static str,
    /// `http` or `h2c`
    pub protocol: &'static str,
    pub timeout_ms: Option<u64>,
    pub max_body_bytes: Option<u64>,
    pub sticky: bool,
    /// Basic authentication credentials, each as `USER:HASH`.
    pub auth: Vec<String>,
    /// The allowed address ranges of clients. If empty, all clients are allowed.
    pub allow: Vec<String>,
    pub compress: bool,
    pub request_headers: BTreeMap<String, String>,
    pub response_headers: BTreeMap<String, String>,
}

impl RouteView {
    /// Returns the route as users write it: the host, followed by the path.
    pub fn name(&self) -> String {
        format!("{}{}", self.host, self.path.trim_end_matches('/'))
    }
}

impl From<pb::Route> for RouteView {
    fn from(route: pb::Route) -> Self {
        Self {
            tls: match route.tls() {
                pb::route::Tls::Auto => "auto",
                pb::route::Tls::Internal => "internal",
                pb::route::Tls::Off => "off",
            },
            protocol: match route.protocol() {
                pb::route::Protocol::Http => "http",
                pb::route::Protocol::H2c => "h2c",
            },
            host: route.host,
            path: route.path,
            port: (route.port != 0).then_some(route.port),
            strip: route.strip,
            redirect: route.redirect,
            timeout_ms: route.timeout_ms,
            max_body_bytes: route.max_body_bytes,
            sticky: route.sticky,
            auth: route.auth,
            allow: route.allow,
            compress: route.compress,
            request_headers: route.request_headers,
            response_headers: route.response_headers,
        }
    }
}

#[derive(Debug, Serialize)]
pub struct ScalingView {
    pub min_replicas: u32,
    pub max_replicas: u32,
    pub requests_per_replica: u32,
}

impl From<pb::Scaling> for ScalingView {
    fn from(scaling: pb::Scaling) -> Self {
        let pb::Scaling { min_replicas, max_replicas, requests_per_replica, .. } = scaling;
        Self { min_replicas, max_replicas, requests_per_replica }
    }
}

#[derive(Debug, Serialize)]
pub struct RouteStatusView {
    #[serde(flatten)]
    pub route: RouteView,
    /// The route's public URL.
    pub url: String,
    pub service: String,
    /// Number of tasks that accept requests.
    pub ready: u32,
    /// Desired number of tasks.
    pub desired: u32,
    pub https: bool,
    /// Null if no certificate has been issued yet, or none is needed.
    pub certificate: Option<CertificateView>,
    /// Whether the first certificate is being issued.
    pub awaits_certificate: bool,
    pub paused: bool,
    /// A description of the route's problem, or empty if it has none.
    pub problem: String,
}

impl From<control::RouteStatus> for RouteStatusView {
    fn from(status: control::RouteStatus) -> Self {
        let route = status.route.unwrap_or_default();
        let scheme = if status.https { "https" } else { "http" };
        let host =
            if route.host.contains(':') { format!("[{}]", route.host) } else { route.host.clone() };
        Self {
            url: format!("{scheme}://{host}{}", route.path.trim_end_matches('/')),
            route: route.into(),
            service: status.service,
            ready: status.ready,
            desired: status.desired,
            https: status.https,
            certificate: status.certificate.map(CertificateView::from),
            awaits_certificate: status.awaits_certificate,
            paused: status.paused,
            problem: status.problem,
        }
    }
}

#[derive(Debug, Serialize)]
pub struct CertificateView {
    /// `acme`, `internal` or `uploaded`
    pub source: String,
    pub issuer: String,
    pub not_before_ms: u64,
    pub not_after_ms: u64,
}

impl From<control::RouteCertificate> for CertificateView {
    fn from(certificate: control::RouteCertificate) -> Self {
        let control::RouteCertificate { source, issuer, not_before_ms, not_after_ms } = certificate;
        Self { source, issuer, not_before_ms, not_after_ms }
    }
}

/// The settings that apply to all routes. An empty field means that the default is used.
#[derive(Debug, Default, Serialize)]
pub struct IngressView {
    pub trusted_proxies: Vec<String>,
    pub proxy_protocol: bool,
    /// Constraints on the workers that serve routes.
    pub nodes: Vec<String>,
    pub acme_directory: String,
    pub acme_email: String,
    pub acme_profile: String,
    pub has_acme_ca: bool,
    pub acme_eab_key_id: String,
}

impl From<control::GetIngressSettingsResponse> for IngressView {
    fn from(settings: control::GetIngressSettingsResponse) -> Self {
        Self {
            trusted_proxies: settings.trusted_proxies,
            proxy_protocol: settings.proxy_protocol,
            nodes: settings.nodes,
            acme_directory: settings.acme_directory,
            acme_email: settings.acme_email,
            acme_profile: settings.acme_profile,
            has_acme_ca: settings.has_acme_ca,
            acme_eab_key_id: settings.acme_eab_key_id,
        }
    }
}
