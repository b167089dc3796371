//! Routes and certificates as managers send them. The tasks behind them come with the endpoints.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use cluster_ingress::{Certificate, Protocol, Route, Service, Tls};
use cluster_model::ingress as model;
use cluster_pb::dispatcher::v1 as pb;
use cluster_wire::ingress::{ranges_from_pb, route_from_pb};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// For WebSockets and event streams of a service without a drain timeout, as for connections to published ports.
const STREAM_DRAIN_MS: u64 = 500;

/// What a change leaves alone stays in its `Arc`, so comparing two of these is quick.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Routes {
    /// By id.
    pub services: BTreeMap<String, Arc<RoutedService>>,
    /// By host.
    pub certificates: Arc<BTreeMap<String, Arc<Certificate>>>,
    pub rules: Arc<Rules>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RoutedService {
    /// Without tasks.
    pub service: Service,
    pub reports_load: bool,
}

/// The rest of a [`cluster_ingress::Config`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rules {
    pub challenges: BTreeMap<String, String>,
    pub paused: BTreeMap<String, String>,
    pub trusted_proxies: Vec<IpNet>,
    pub proxy_protocol: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_address: Option<IpAddr>,
}

impl Routes {
    /// What cannot be understood is left out: one route must not cost a node its session.
    pub fn apply(&mut self, news: pb::Ingress) {
        for id in &news.services_gone {
            self.services.remove(id);
        }
        for service in news.services {
            self.services.insert(service.service_id.clone(), Arc::new(routed(service)));
        }
        for host in &news.certificates_gone {
            Arc::make_mut(&mut self.certificates).remove(host);
        }
        for pb::HostCertificate { host, chain, key } in news.certificates {
            let certificate = Arc::new(Certificate { chain_pem: chain, key_pem: key });
            Arc::make_mut(&mut self.certificates).insert(host, certificate);
        }
        if let Some(rules) = news.rules {
            let trusted = ranges_from_pb("trusted_proxies", &rules.trusted_proxies);
            let trusted =
                trusted.inspect_err(|error| tracing::warn!(%error, "no proxy is trusted"));
            self.rules = Arc::new(Rules {
                challenges: rules.challenges.into_iter().collect(),
                paused: rules.paused.into_iter().collect(),
                trusted_proxies: trusted.unwrap_or_default(),
                proxy_protocol: rules.proxy_protocol,
                node_address: self.rules.node_address,
            });
        }
    }
}

fn routed(sent: pb::RoutedService) -> RoutedService {
    let service_id = sent.service_id;
    let decode = |sent| {
        let decoded = route_from_pb(sent);
        decoded.inspect_err(|error| tracing::warn!(service_id, %error, "a route is left out")).ok()
    };
    let service = Service {
        name: sent.service_name,
        routes: sent.routes.into_iter().filter_map(decode).map(route).collect(),
        tasks: Vec::new(),
        stream_drain_ms: match sent.drain_timeout_ms {
            0 => STREAM_DRAIN_MS,
            timeout_ms => timeout_ms,
        },
        hook_digest: Some(sent.hook_digest).filter(|digest| !digest.is_empty()),
    };
    RoutedService { service, reports_load: sent.reports_load }
}

fn route(route: model::Route) -> Route {
    Route {
        host: route.host,
        path: route.path,
        port: route.port,
        strip: route.strip,
        redirect: route.redirect,
        tls: match route.tls {
            model::Tls::Auto | model::Tls::Internal => Tls::Required,
            model::Tls::Off => Tls::Off,
        },
        protocol: match route.protocol {
            model::Protocol::Http => Protocol::Http,
            model::Protocol::H2c => Protocol::H2c,
        },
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
