//! Routes, and what else workers serve on ports 80 and 443.

use std::sync::Arc;

use cluster_model::cluster::Secret;
use cluster_model::command::ServiceWrite;
use cluster_model::command::{Command, ServiceChange};
use cluster_model::ingress::{
    AcmeBinding, IngressChange, PORTS, Protocol, Route, Routing, Scaling, SettingsChange, Tls,
};
use cluster_model::queue::{Condition, Dependency};
use cluster_model::{ServiceId, State, testing};

use super::{AT_MS, NODE, map};

const FIRST_INDEX: u64 = 700;
const SITE: ServiceId = ServiceId(700);

fn full_route() -> Route {
    Route {
        host: "app.example.com".into(),
        path: "/api".into(),
        port: 8080,
        strip: true,
        redirect: None,
        tls: Tls::Auto,
        protocol: Protocol::H2c,
        timeout_ms: Some(60_000),
        max_body_bytes: Some(1 << 20),
        sticky: true,
        auth: vec!["me:{SHA}qUqP5cyxm6YcTAhz05Hph5gvu9M=".into()],
        allow: vec!["192.0.2.0/24".parse().unwrap(), "2001:db8::/32".parse().unwrap()],
        compress: true,
        request_headers: map(&[("x-team", "shop")]),
        response_headers: map(&[("server", "")]),
    }
}

fn write(id: ServiceId, name: &str, after: Vec<Dependency>, routing: Routing) -> Command {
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

fn settings() -> SettingsChange {
    SettingsChange {
        trusted_proxies: Some(vec!["10.0.0.0/8".parse().unwrap()]),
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
    }
}

/// In an order in which each is accepted.
pub fn commands() -> Vec<(&'static str, Command)> {
    let routes = vec![
        full_route(),
        Route { redirect: Some("app.example.com".into()), tls: Tls::Off, ..Route::new("*") },
        Route { tls: Tls::Internal, ..Route::new("staff.example.com") },
    ];
    let scaling = Some(Scaling { min_replicas: 2, max_replicas: 10, requests_per_replica: 50 });
    let (condition, service) = (Condition::Healthy, "site".into());
    let after = vec![Dependency { service, condition, is_required: true, since: 0 }];
    let later = Routing { routes: vec![Route::new("later.example.com")], scaling: None };
    let (host, message) = ("app.example.com".into(), Some("Back at noon".into()));
    let (service, digest, at_ms) = (SITE, Some("00ff".into()), AT_MS);
    let change = Command::ChangeIngress;
    vec![
        ("write-routed-service", write(SITE, "site", Vec::new(), Routing { routes, scaling })),
        ("queue-routed-service", write(ServiceId(701), "later", after, later)),
        ("ingress-settings", change(IngressChange::Settings(Box::new(settings())))),
        ("ingress-pause", change(IngressChange::Pause { host, message })),
        ("ingress-hook", change(IngressChange::Hook { service, before: None, digest, at_ms })),
        (
            "ingress-trouble",
            change(IngressChange::Trouble { node: NODE, trouble: Some("port 80".into()) }),
        ),
        (
            "ingress-scale",
            change(IngressChange::Scale { service, from: 2, to: 3, requests: 120, at_ms }),
        ),
    ]
}

/// The state of the sixth format, with a row in each table of the seventh.
pub fn state() -> State {
    let mut state = super::queue::state();
    let owners = PORTS.into_iter().filter_map(|port| state.port_owner(port));
    let remove = |id| ("free a port", Command::RemoveService { id, at_ms: AT_MS, version: None });
    let removals: Vec<_> = owners.map(remove).collect();
    for (index, (name, command)) in (FIRST_INDEX..).zip(removals.into_iter().chain(commands())) {
        let outcome = cluster_model::apply(&mut state, index, &command);
        outcome.reply.unwrap_or_else(|refusal| panic!("{name}: {refusal}"));
    }
    assert_eq!((state.route_count(), state.service(SITE).unwrap().replicas()), (3, 3));
    state
}
