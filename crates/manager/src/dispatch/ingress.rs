//! Routes, certificates and rules, as the workers that serve them receive them with their endpoints.

use std::collections::{BTreeMap, BTreeSet};

use cluster_model::ingress::certificates::Certificate;
use cluster_model::ingress::{Route, Tls};
use cluster_model::{Changes, Service, ServiceId, State};
use cluster_pb::dispatcher::v1 as pb;
use cluster_wire::ingress::route_to_pb;
use prost::Message;

/// Of one part, give or take one service or certificate.
const PART_BYTES: usize = 256 * 1024;

pub fn full(state: &State) -> Vec<pb::Ingress> {
    let ids = state.routed_services().map(|service| service.id);
    difference(&State::default(), state, ids)
}

pub fn delta(old: &State, new: &State, changes: &Changes) -> Vec<pb::Ingress> {
    difference(old, new, changes.services.iter().copied())
}

/// Of services, only those with these ids are compared.
fn difference(old: &State, new: &State, ids: impl Iterator<Item = ServiceId>) -> Vec<pb::Ingress> {
    let mut parts = Parts::default();
    let mut hosts = Vec::new();
    for id in ids {
        let services = [old, new].into_iter().filter_map(|state| state.service(id));
        hosts.extend(services.flat_map(Service::routes).map(|route| route.host.as_str()));
        match (routed(old, id), routed(new, id)) {
            (Some(_), None) => parts.add(id.to_string(), |part| &mut part.services_gone),
            (before, Some(after)) if before.as_ref() != Some(&after) => {
                parts.add(after, |part| &mut part.services);
            }
            _ => {}
        }
    }
    // Mostly only tasks came and went, and no certificate needs a look.
    if parts.done.is_empty() && new.has_ingress_of(old) {
        return Vec::new();
    }
    let (before, after) = match new.certificates_changed_since(old) {
        Some(changed) => {
            hosts.extend(changed);
            (certificates_of(old, &hosts), certificates_of(new, &hosts))
        }
        None => (certificates(old), certificates(new)),
    };
    for host in before.keys().filter(|host| !after.contains_key(*host)) {
        parts.add((*host).to_owned(), |part| &mut part.certificates_gone);
    }
    for (host, certificate) in after {
        if before.get(host).is_none_or(|known| known.chain_pem != certificate.chain_pem) {
            let (chain, key) = (certificate.chain_pem.clone(), certificate.key_pem.expose().into());
            let certificate = pb::HostCertificate { host: host.to_owned(), chain, key };
            parts.add(certificate, |part| &mut part.certificates);
        }
    }
    let rules = rules(new);
    if rules != self::rules(old) {
        let part = parts.with_room(rules.encoded_len());
        part.rules = Some(rules);
    }
    parts.done
}

fn routed(state: &State, id: ServiceId) -> Option<pb::RoutedService> {
    let service: &Service = state.service(id).filter(|service| !service.removed)?;
    let routed = service.routed.as_ref()?;
    let encode = |route: &Route| {
        let tls = if route.is_https() { Tls::Auto } else { Tls::Off };
        route_to_pb(&Route { tls, ..route.clone() })
    };
    Some(pb::RoutedService {
        service_id: id.to_string(),
        service_name: service.spec.name.clone(),
        routes: service.routes().iter().map(encode).collect(),
        drain_timeout_ms: service.spec.task.drain_timeout_ms,
        hook_digest: routed.hook_digest.clone().unwrap_or_default(),
        reports_load: routed.routing.scaling.is_some(),
    })
}

/// Those that some route needs, by the host under which they are stored. No other key leaves the managers.
pub fn certificates(state: &State) -> BTreeMap<&str, &Certificate> {
    let https = state.routes().filter(|(route, _)| route.is_https());
    https.filter_map(|(route, _)| state.certificates().serving(&route.host)).collect()
}

/// The entries of [`certificates`] that would serve these hosts.
fn certificates_of<'a>(state: &'a State, hosts: &[&str]) -> BTreeMap<&'a str, &'a Certificate> {
    let serving = |host: &str| state.certificates().serving(host);
    let is_https = |host: &str| state.routes_of_host(host).any(|(route, _)| route.is_https());
    let (mut needed, mut wildcards) = (BTreeMap::new(), BTreeSet::new());
    for host in BTreeSet::from_iter(hosts) {
        match serving(host) {
            Some(entry) if is_https(host) => needed.extend([entry]),
            Some((name, _)) if name.starts_with("*.") => wildcards.extend([name]),
            _ => {}
        }
    }
    // Routes of other hosts may need the same wildcard.
    for wildcard in wildcards {
        let https = state.routes().filter(|(route, _)| route.is_https());
        let mut served = https.filter_map(|(route, _)| serving(&route.host));
        needed.extend(served.find(|(name, _)| *name == wildcard));
    }
    needed
}

fn rules(state: &State) -> pb::IngressRules {
    let settings = state.ingress_settings();
    let challenges = state.certificates().challenges();
    pb::IngressRules {
        challenges: challenges.map(|(token, answer)| (token.into(), answer.into())).collect(),
        paused: state.paused_hosts().clone().into_iter().collect(),
        trusted_proxies: settings.trusted_proxies.iter().map(ToString::to_string).collect(),
        proxy_protocol: settings.proxy_protocol,
    }
}

#[derive(Default)]
struct Parts {
    done: Vec<pb::Ingress>,
    /// Of the last one.
    bytes: usize,
}

impl Parts {
    fn add<T: Message>(&mut self, entry: T, list: fn(&mut pb::Ingress) -> &mut Vec<T>) {
        list(self.with_room(entry.encoded_len())).push(entry);
    }

    fn with_room(&mut self, bytes: usize) -> &mut pb::Ingress {
        if self.done.is_empty() || self.bytes + bytes > PART_BYTES {
            self.done.push(pb::Ingress::default());
            self.bytes = 0;
        }
        self.bytes += bytes;
        let last = self.done.len() - 1;
        &mut self.done[last]
    }
}

#[cfg(test)]
mod tests {
    use cluster_model::cluster::Secret;
    use cluster_model::command::ServiceChange;
    use cluster_model::command::ServiceWrite;
    use cluster_model::ingress::Routing;
    use cluster_model::ingress::certificates::{CertificateChange, Source};
    use cluster_model::{Command, apply, testing};

    use super::*;

    #[test]
    fn wildcard_certificate_is_sent_with_its_first_route_and_withdrawn_with_its_last() {
        let certificate = Some(Certificate {
            chain_pem: "chain".into(),
            key_pem: Secret::new("key".to_owned()),
            source: Source::Uploaded,
            issuer: "issuer".into(),
            not_before_ms: 1,
            not_after_ms: 2,
            ca_generation: 0,
        });
        let upload = CertificateChange::Upload { host: "*.shop.test".into(), certificate };
        let create = |id, name: &str| {
            Command::from(ServiceWrite {
                routing: Some(Routing {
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
            let sent = delta(&old, &state, &state.changes(&old)).pop().unwrap_or_default();
            assert_eq!(
                (sent.certificates.len(), sent.certificates_gone.len()),
                expected,
                "{index}"
            );
        }
    }
}
