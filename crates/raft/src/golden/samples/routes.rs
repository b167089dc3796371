//! Samples of routes and the other ingress features on ports 80 and 443.

use std::sync::Arc;

use cluster_model::cluster::Secret;
use cluster_model::command::ServiceWrite;
use cluster_model::command::{Command, ServiceChange};
use cluster_model::ingress::dns;
use cluster_model::ingress::{
    AcmeBinding, AutoscalePolicy, IngressChange, IngressSettingsChange, PORTS, Route,
    RouteProtocol, RouteTls, RoutingSpec,
};
use cluster_model::queue::{DependencyCondition, ServiceDependency};
use cluster_model::{ServiceId, State, testing};

use super::{AT_MS, NODE, string_map};

const FIRST_INDEX: u64 = 700;
const SITE_SERVICE: ServiceId = ServiceId(700);

fn full_route() -> Route {
    Route {
        host: "app.example.com".into(),
        path: "/api".into(),
        port: 8080,
        strip: true,
        redirect: None,
        tls: RouteTls::Auto,
        protocol: RouteProtocol::H2c,
        timeout_ms: Some(60_000),
        max_body_bytes: Some(1 << 20),
        sticky: true,
        auth: vec!["me:{SHA}qUqP5cyxm6YcTAhz05Hph5gvu9M=".into()],
        allow: vec!["192.0.2.0/24".parse().unwrap(), "2001:db8::/32".parse().unwrap()],
        compress: true,
        request_headers: string_map(&[("x-team", "shop")]),
        response_headers: string_map(&[("server", "")]),
        forward_auth: None,
        dns_challenge: false,
        dns: Default::default(),
    }
}

fn create_routed_service(
    id: ServiceId,
    name: &str,
    after: Vec<ServiceDependency>,
    routing: RoutingSpec,
) -> Command {
    let service = ServiceChange::Create { id, spec: Arc::new(testing::service(name, 2)) };
    let (volumes, contents) = (Vec::new(), Vec::new());
    Command::from(ServiceWrite {
        volumes,
        contents,
        routing: Some(routing),
        after: Some(after).filter(|after: &Vec<_>| !after.is_empty()),
        ..ServiceWrite::new(service, AT_MS)
    })
}

fn settings() -> IngressSettingsChange {
    IngressSettingsChange {
        trusted_proxies: Some(vec!["10.0.0.0/8".parse().unwrap()]),
        console: None,
        proxy_protocol: Some(true),
        nodes: Some(vec!["node.labels.edge==true".parse().unwrap()]),
        acme_directory: Some("https://ca.example.com/directory".into()),
        acme_email: Some("ops@example.com".into()),
        acme_profile: Some("shortlived".into()),
        acme_ca_pem: Some("root".into()),
        acme_binding: Some(AcmeBinding {
            key_id: "kid".into(),
            hmac_key: Secret::new("a2V5".into()),
        }),
        ..Default::default()
    }
}

/// Returns the commands in an order in which each is accepted.
pub fn commands() -> Vec<(&'static str, Command)> {
    let routes = vec![
        full_route(),
        Route { redirect: Some("app.example.com".into()), tls: RouteTls::Off, ..Route::new("*") },
        Route { tls: RouteTls::Internal, ..Route::new("staff.example.com") },
    ];
    let scaling = Some(AutoscalePolicy {
        min_replicas: 2,
        max_replicas: 10,
        requests_per_replica: 50,
        sleep_after_ms: 0,
    });
    let (condition, service) = (DependencyCondition::Healthy, "site".into());
    let after = vec![ServiceDependency { service, condition, is_required: true, since: 0 }];
    let later_routing =
        RoutingSpec { routes: vec![Route::new("later.example.com")], scaling: None };
    let (host, message) = ("app.example.com".into(), Some("Back at noon".into()));
    let (service, digest, at_ms) = (SITE_SERVICE, Some("00ff".into()), AT_MS);
    let ingress_command = Command::ChangeIngress;
    vec![
        (
            "write-routed-service",
            create_routed_service(
                SITE_SERVICE,
                "site",
                Vec::new(),
                RoutingSpec { routes, scaling },
            ),
        ),
        (
            "queue-routed-service",
            create_routed_service(ServiceId(701), "later", after, later_routing),
        ),
        ("ingress-settings", ingress_command(IngressChange::Settings(Box::new(settings())))),
        ("ingress-pause", ingress_command(IngressChange::Pause { host, message })),
        (
            "ingress-hook",
            ingress_command(IngressChange::Hook { service, before: None, digest, at_ms }),
        ),
        (
            "ingress-trouble",
            ingress_command(IngressChange::WorkerError {
                node: NODE,
                error: Some("port 80".into()),
            }),
        ),
        (
            "ingress-scale",
            ingress_command(IngressChange::Scale { service, from: 2, to: 3, requests: 120, at_ms }),
        ),
    ]
}

/// Extends the state of the queue samples (snapshot format 6) with a row in each of the route tables that format 7
/// added.
pub fn state() -> State {
    let mut state = super::queue::state();
    let port_owners = PORTS.into_iter().filter_map(|port| state.port_owner(port));
    let remove = |id| ("free a port", Command::RemoveService { id, at_ms: AT_MS, version: None });
    let removals: Vec<_> = port_owners.map(remove).collect();
    for (index, (name, command)) in (FIRST_INDEX..).zip(removals.into_iter().chain(commands())) {
        let outcome = cluster_model::apply(&mut state, index, &command);
        outcome.reply.unwrap_or_else(|refusal| panic!("{name}: {refusal}"));
    }
    assert_eq!((state.route_count(), state.service(SITE_SERVICE).unwrap().replicas()), (3, 3));
    state
}

pub(super) fn dns_settings() -> Command {
    let dns = dns::DnsSettingsChange {
        provider: Some(dns::DnsProvider::Cloudflare),
        secret: Some("token".into()),
        zones: Some(vec!["example.com".into()]),
        api_url: None,
    };
    Command::ChangeIngress(IngressChange::Settings(Box::new(IngressSettingsChange {
        dns,
        ..Default::default()
    })))
}

pub(super) fn dns_nodes() -> Command {
    let node = dns::PublicNode {
        addresses: vec![[203, 0, 113, 1].into()],
        failures: 1,
        failed_at_ms: super::AT_MS,
    };
    Command::ChangeIngress(IngressChange::Dns(Box::new(dns::DnsChange::Nodes(
        [(super::NODE, node)].into(),
    ))))
}

pub(super) fn dns_synced() -> Command {
    let sync = dns::DnsSync {
        request_index: 7,
        addresses: [[203, 0, 113, 1].into()].into(),
        conflicts: [("old.example.com".into(), "A 198.51.100.1".into())].into(),
        error: Some("refused".into()),
    };
    let change = dns::DnsChange::Synced { sync, corrected: vec!["example.com".into()] };
    Command::ChangeIngress(IngressChange::Dns(Box::new(change)))
}
