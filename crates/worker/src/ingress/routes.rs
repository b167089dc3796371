//! Routes and certificates received from managers. Their backend tasks arrive separately, with the endpoints.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use cluster_ingress::{BackendProtocol, Certificate, ForwardAuth, Route, ServiceConfig, TlsMode};
use cluster_model::ingress as model;
use cluster_pb::dispatcher::v1 as pb;
use cluster_wire::ingress::{ip_ranges_from_pb, route_from_pb};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// Drain timeout for WebSockets and event streams if the service sets none. Published ports use the same default.
const DEFAULT_STREAM_DRAIN_MS: u64 = 500;

/// All routes and certificates of this node. Unchanged entries keep their `Arc`, so comparing two versions is cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct IngressRoutes {
    /// Routed services by id.
    pub services: BTreeMap<String, Arc<RoutedService>>,
    /// Certificates by host name.
    pub certificates: Arc<BTreeMap<String, Arc<Certificate>>>,
    pub rules: Arc<ProxyRules>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RoutedService {
    /// The service's proxy config, with an empty task list.
    pub service: ServiceConfig,
    /// Whether ingress reports the service's in-flight requests, for autoscaling.
    pub reports_load: bool,
}

/// The fields of a [`cluster_ingress::ProxyConfig`] other than services and certificates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProxyRules {
    /// See [`cluster_ingress::ProxyConfig`] for the meaning of this field and the following ones.
    pub challenges: BTreeMap<String, String>,
    pub paused: BTreeMap<String, String>,
    pub trusted_proxies: Vec<IpNet>,
    pub proxy_protocol: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_address: Option<IpAddr>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_drained: bool,
}

impl IngressRoutes {
    /// Applies an update from a manager. Invalid entries are skipped, because one bad route must not end the session.
    pub fn apply(&mut self, update: pb::Ingress) {
        for id in &update.services_gone {
            self.services.remove(id);
        }
        for service in update.services {
            self.services.insert(service.service_id.clone(), Arc::new(service_from_pb(service)));
        }
        for host in &update.certificates_gone {
            Arc::make_mut(&mut self.certificates).remove(host);
        }
        for pb::HostCertificate { host, chain, key } in update.certificates {
            let certificate = Arc::new(Certificate { chain_pem: chain, key_pem: key });
            Arc::make_mut(&mut self.certificates).insert(host, certificate);
        }
        if let Some(rules) = update.rules {
            let trusted = ip_ranges_from_pb("trusted_proxies", &rules.trusted_proxies);
            let trusted = trusted.inspect_err(
                |error| tracing::warn!(%error, "invalid proxy ranges; trusting no proxy"),
            );
            self.rules = Arc::new(ProxyRules {
                challenges: rules.challenges.into_iter().collect(),
                paused: rules.paused.into_iter().collect(),
                trusted_proxies: trusted.unwrap_or_default(),
                proxy_protocol: rules.proxy_protocol,
                ..*self.rules
            });
        }
    }
}

fn service_from_pb(message: pb::RoutedService) -> RoutedService {
    let service_id = message.service_id;
    let decode = |message| {
        let decoded = route_from_pb(message);
        decoded
            .inspect_err(|error| tracing::warn!(service_id, %error, "skipping an invalid route"))
            .ok()
    };
    let service = ServiceConfig {
        name: message.service_name,
        routes: message.routes.into_iter().filter_map(decode).map(to_proxy_route).collect(),
        forward_auth_routes: message
            .forward_auth_routes
            .into_iter()
            .filter_map(decode)
            .map(to_proxy_route)
            .collect(),
        can_sleep: message.can_sleep,
        is_updating: message.is_updating,
        is_verifying: message.is_verifying,
        tasks: Vec::new(),
        stream_drain_ms: match message.drain_timeout_ms {
            0 => DEFAULT_STREAM_DRAIN_MS,
            timeout_ms => timeout_ms,
        },
        hook_digest: Some(message.hook_digest).filter(|digest| !digest.is_empty()),
    };
    RoutedService { service, reports_load: message.reports_load }
}

/// Converts a route of the cluster model into the proxy's representation.
fn to_proxy_route(route: model::Route) -> Route {
    Route {
        host: route.host,
        path: route.path,
        port: route.port,
        strip: route.strip,
        redirect: route.redirect,
        tls: match route.tls {
            model::RouteTls::Auto | model::RouteTls::Internal => TlsMode::Required,
            model::RouteTls::Off => TlsMode::Off,
        },
        protocol: match route.protocol {
            model::RouteProtocol::Http => BackendProtocol::Http,
            model::RouteProtocol::H2c => BackendProtocol::H2c,
        },
        timeout_ms: route.timeout_ms,
        max_body_bytes: route.max_body_bytes,
        sticky: route.sticky,
        auth: route.auth,
        allow: route.allow,
        compress: route.compress,
        request_headers: route.request_headers,
        response_headers: route.response_headers,
        forward_auth: route.forward_auth.map(|auth| ForwardAuth {
            service: auth.service,
            port: auth.port,
            path: auth.path,
            headers: auth.headers,
            cookies: auth.cookies,
        }),
    }
}
