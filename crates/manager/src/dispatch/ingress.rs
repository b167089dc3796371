//! Encodes routes, certificates and ingress rules for ingress workers, which receive them with their endpoints.

use std::collections::{BTreeMap, BTreeSet};

use cluster_model::ingress::certificates::TlsCertificate;
use cluster_model::ingress::{CONSOLE_ID, Route, RouteTls};
use cluster_model::{Service, ServiceId, State, StateDiff};
use cluster_pb::dispatcher::v1 as pb;
use cluster_wire::ingress::route_to_pb;

/// Encodes the changes from `old` to `new`.
pub fn encode_delta(old: &State, new: &State, changes: &StateDiff) -> pb::Ingress {
    let mut delta = pb::Ingress::default();
    let mut hosts = Vec::new();
    let console_routes =
        [old, new].map(|state| Vec::from_iter(state.ingress_settings().manager_routes()));
    if console_routes[0] != console_routes[1] {
        hosts.extend(console_routes.iter().flatten().map(|route| route.host.as_str()));
        match console_routes[1].as_slice() {
            [] => delta.services_gone.push(CONSOLE_ID.to_string()),
            routes => delta.services.push(console_to_pb(routes)),
        }
    }
    for &id in &changes.services {
        let services = [old, new].into_iter().filter_map(|state| state.service(id));
        hosts.extend(services.flat_map(Service::routes).map(|route| route.host.as_str()));
        match (routed_service_to_pb(old, id), routed_service_to_pb(new, id)) {
            (Some(_), None) => delta.services_gone.push(id.to_string()),
            (before, Some(after)) if before.as_ref() != Some(&after) => {
                delta.services.push(after);
            }
            _ => {}
        }
    }
    // In the common case only tasks changed, and certificates need not be compared.
    if delta == pb::Ingress::default() && new.has_same_ingress(old) {
        return delta;
    }
    let changed = new.certificates_changed_since(old);
    hosts.extend(changed.iter().flatten());
    // The route and the certificate of a wildcard also affect the hosts below it.
    let (before, after) = if changed.is_none() || hosts.iter().any(|host| host.starts_with("*.")) {
        (certificates_in_use(old), certificates_in_use(new))
    } else {
        (certificates_for_hosts(old, &hosts), certificates_for_hosts(new, &hosts))
    };
    for host in before.keys().filter(|host| !after.contains_key(*host)) {
        delta.certificates_gone.push((*host).to_owned());
    }
    for (host, certificate) in after {
        if before.get(host).is_none_or(|previous| previous.chain_pem != certificate.chain_pem) {
            let (chain, key) = (certificate.chain_pem.clone(), certificate.key_pem.expose().into());
            let certificate = pb::HostCertificate { host: host.to_owned(), chain, key };
            delta.certificates.push(certificate);
        }
    }
    delta.rules = Some(rules(new)).filter(|new_rules| *new_rules != rules(old));
    delta
}

fn encode_route(route: &Route) -> cluster_pb::types::v1::Route {
    let tls = if route.is_https() { RouteTls::Auto } else { RouteTls::Off };
    route_to_pb(&Route { tls, dns_challenge: false, dns: Default::default(), ..route.clone() })
}

/// Encodes a service's routes for all workers. An older one would ignore forward authentication, so such a route becomes a
/// placeholder that admits no client, and the other routes remove the identity headers explicitly.
fn encode_routes_with_placeholders(routes: &[Route]) -> Vec<cluster_pb::types::v1::Route> {
    let names = routes
        .iter()
        .filter_map(|route| route.forward_auth.as_ref())
        .flat_map(|auth| &auth.headers);
    let identity_headers: BTreeSet<_> =
        names.filter(|name| !["authorization", "cookie"].contains(&name.as_str())).collect();
    let encode = |route| {
        let mut encoded = encode_route(route);
        if encoded.forward_auth.take().is_some() {
            encoded.allow = vec!["0.0.0.0/32".to_owned()];
            // A trusted proxy can claim that address. No password has this hash.
            encoded.auth = vec![format!("nobody:$2y$04${}", ".".repeat(53))];
        }
        for name in &identity_headers {
            encoded.request_headers.entry((*name).clone()).or_default();
        }
        encoded
    };
    routes.iter().map(encode).collect()
}

/// Workers know the shared console and the API host by a reserved service id. To older workers, it is a service without tasks.
fn console_to_pb(routes: &[&Route]) -> pb::RoutedService {
    pb::RoutedService {
        service_id: CONSOLE_ID.to_string(),
        service_name: "console".to_owned(),
        routes: routes.iter().copied().map(encode_route).collect(),
        ..Default::default()
    }
}

/// Returns the fields `is_updating` and `is_verifying` of a service.
fn rollout_flags(service: &Service) -> (bool, bool) {
    let is_updating = service.routed.is_some() && service.unfinished_rollout().is_some();
    let has_slots = service.replicas() > 0 || service.spec.mode.is_global();
    (is_updating, is_updating && has_slots && service.verifies_updates())
}

/// Returns whether no routed service has begun or ended a rollout. Such a change does not raise the endpoints version.
pub fn has_same_rollouts(old: &State, new: &State) -> bool {
    !new.has_routes()
        || new
            .updated_services(old)
            .all(|(before, after)| rollout_flags(before) == rollout_flags(after))
}

fn routed_service_to_pb(state: &State, id: ServiceId) -> Option<pb::RoutedService> {
    let service: &Service = state.service(id).filter(|service| !service.removed)?;
    let routed = service.routed.as_ref()?;
    let (is_updating, is_verifying) = rollout_flags(service);
    Some(pb::RoutedService {
        is_updating,
        is_verifying,
        service_id: id.to_string(),
        service_name: service.spec.name.clone(),
        routes: encode_routes_with_placeholders(service.routes()),
        forward_auth_routes: service
            .routes()
            .iter()
            .filter(|route| route.forward_auth.is_some())
            .map(encode_route)
            .collect(),
        can_sleep: service.can_sleep(),
        drain_timeout_ms: service.spec.task.drain_timeout_ms,
        hook_digest: routed.hook_digest.clone().unwrap_or_default(),
        reports_load: routed.routing.scaling.is_some(),
    })
}

/// Returns the certificates that some route needs, by the host under which they are stored. No other private key leaves
/// the managers.
pub fn certificates_in_use(state: &State) -> BTreeMap<&str, &TlsCertificate> {
    let https_routes = state.routes().filter(|(route, _)| route.is_https());
    https_routes.filter_map(|(route, _)| state.served_certificate(&route.host)).collect()
}

/// Returns the entries of [`certificates_in_use`] that would serve these hosts.
fn certificates_for_hosts<'a>(
    state: &'a State,
    hosts: &[&str],
) -> BTreeMap<&'a str, &'a TlsCertificate> {
    let certificate_for = |host: &str| state.served_certificate(host);
    let is_https = |host: &str| state.routes_of_host(host).any(|(route, _)| route.is_https());
    let (mut needed, mut wildcards) = (BTreeMap::new(), BTreeSet::new());
    for host in BTreeSet::from_iter(hosts) {
        match certificate_for(host) {
            Some(entry) if is_https(host) => needed.extend([entry]),
            Some((name, _)) if name.starts_with("*.") => wildcards.extend([name]),
            _ => {}
        }
    }
    // Routes of other hosts may need the same wildcard.
    for wildcard in wildcards {
        let https_routes = state.routes().filter(|(route, _)| route.is_https());
        let mut served = https_routes.filter_map(|(route, _)| certificate_for(&route.host));
        needed.extend(served.find(|(name, _)| *name == wildcard));
    }
    needed
}

fn rules(state: &State) -> pb::IngressRules {
    let settings = state.ingress_settings();
    let challenges = state.certificates().challenges();
    pb::IngressRules {
        challenges: challenges
            .map(|(token, key_authorization)| (token.into(), key_authorization.into()))
            .collect(),
        paused: state.paused_hosts().clone().into_iter().collect(),
        trusted_proxies: settings.trusted_proxies.iter().map(ToString::to_string).collect(),
        proxy_protocol: settings.proxy_protocol,
    }
}

#[cfg(test)]
mod tests {
    use cluster_model::cluster::Secret;
    use cluster_model::command::ServiceChange;
    use cluster_model::command::ServiceWrite;
    use cluster_model::ingress::RoutingSpec;
    use cluster_model::ingress::certificates::{CertificateChange, CertificateSource};
    use cluster_model::{Command, apply, testing};

    use super::*;

    #[test]
    fn wildcard_certificate_is_sent_only_while_routes_need_it() {
        let certificate = Some(TlsCertificate {
            chain_pem: "chain".into(),
            key_pem: Secret::new("key".to_owned()),
            source: CertificateSource::Uploaded,
            issuer: "issuer".into(),
            not_before_ms: 1,
            not_after_ms: 2,
            ca_generation: 0,
        });
        let upload = CertificateChange::Upload { host: "*.shop.test".into(), certificate };
        let create = |id, name: &str| {
            Command::from(ServiceWrite {
                routing: Some(RoutingSpec {
                    routes: vec![Route::new(&format!("{name}.shop.test"))],
                    scaling: None,
                }),
                ..ServiceWrite::new(
                    ServiceChange::Create {
                        id: ServiceId(id),
                        spec: testing::service(name, 0).into(),
                    },
                    1,
                )
            })
        };
        let remove = |id| Command::RemoveService { id: ServiceId(id), at_ms: 2, version: None };
        let steps = [
            (Command::ChangeCertificates(upload), (0, 0)),
            (create(1, "a"), (1, 0)),
            (create(2, "b"), (0, 0)),
            (remove(1), (0, 0)),
            (remove(2), (0, 1)),
        ];
        let mut state = State::default();
        for (index, (command, expected)) in (1..).zip(steps) {
            let old = state.clone();
            apply(&mut state, index, &command).reply.unwrap();
            let sent = encode_delta(&old, &state, &state.changes(&old));
            assert_eq!(
                (sent.certificates.len(), sent.certificates_gone.len()),
                expected,
                "{index}"
            );
        }
    }
}
