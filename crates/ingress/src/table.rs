//! The routing table: a [`ProxyConfig`] indexed for request lookups.
//!
//! A table is immutable. The table for the next configuration reuses the unchanged parts, so a change of tasks costs
//! only one comparison per service and certificate.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use http::{HeaderName, HeaderValue};
use ipnet::IpNet;

use crate::counters::StatusCounters;
use crate::request::path;
use crate::task::LoadBalancer;
use crate::tls::ServerIdentity;
use crate::{Certificate, ForwardAuth, ProxyConfig, ResponseFailures, Route, ServiceConfig};

#[derive(Default)]
pub struct RoutingTable {
    services: HashMap<String, ServiceEntry>,
    /// The routes of each host, longest path first.
    routes: Arc<HostMap<Vec<Arc<RouteEntry>>>>,
    /// The routes of each service, by the service's name.
    routes_by_service: Arc<HashMap<String, Arc<[Arc<RouteEntry>]>>>,
    identities: Arc<HostMap<Arc<ServerIdentity>>>,
    /// The fallback certificate for clients that send no server name (SNI): a certificate for an IP address.
    no_sni_identity: Option<Arc<ServerIdentity>>,
    pub config: ProxyConfig,
}

#[derive(Clone)]
struct ServiceEntry {
    balancer: Arc<LoadBalancer>,
    entries: Arc<[Arc<RouteEntry>]>,
}

/// A route with its parsed settings and runtime state.
pub struct RouteEntry {
    pub route: Route,
    pub service_name: String,
    pub balancer: Arc<LoadBalancer>,
    pub status_counters: Arc<StatusCounters>,
    pub prefix: path::PathPrefix,
    pub request_headers: Vec<HeaderRule>,
    pub response_headers: Vec<HeaderRule>,
    /// The headers that forward authentication sets on any route of the service.
    pub identity_headers: Arc<BTreeSet<String>>,
}

/// A header that a route sets. A value of `None` removes the header.
pub type HeaderRule = (HeaderName, Option<HeaderValue>);

struct HostMap<T> {
    /// Entries by exact name, including the catch-all `*`.
    exact: HashMap<String, T>,
    /// Wildcard entries, by the domain after `*.`.
    wildcards: HashMap<String, T>,
}

impl RoutingTable {
    /// Builds the table for a new configuration from this table, and updates the task lists of the load balancers.
    pub fn rebuild(&self, config: ProxyConfig) -> Self {
        let mut has_same_routes = config.services.len() == self.services.len();
        let mut services = HashMap::with_capacity(config.services.len());
        for (id, service) in &config.services {
            let old = self.services.get(id).zip(self.config.services.get(id));
            let service_entry = match old {
                Some((service_entry, old_service)) if Arc::ptr_eq(old_service, service) => {
                    service_entry.clone()
                }
                Some((service_entry, old_service))
                    if old_service.effective_routes().eq(service.effective_routes())
                        && old_service.name == service.name =>
                {
                    service_entry.balancer.update_tasks(service);
                    service_entry.clone()
                }
                _ => {
                    has_same_routes = false;
                    ServiceEntry::new(id, service, old.map(|(service_entry, _)| service_entry))
                }
            };
            services.insert(id.clone(), service_entry);
        }
        let (routes, routes_by_service) = if has_same_routes {
            (self.routes.clone(), self.routes_by_service.clone())
        } else {
            let by_name = config.services.iter().filter_map(|(id, service)| {
                Some((service.name.clone(), services.get(id)?.entries.clone()))
            });
            (index_routes(&config, &services), Arc::new(by_name.collect()))
        };
        let (identities, no_sni_identity) = if config.certificates == self.config.certificates {
            (self.identities.clone(), self.no_sni_identity.clone())
        } else {
            let identities = self.index_identities(&config.certificates);
            let ip_host = config.certificates.keys().find(|host| host.parse::<IpAddr>().is_ok());
            let no_sni_identity = ip_host.and_then(|host| identities.find(host).cloned());
            (identities, no_sni_identity)
        };
        Self { services, routes, routes_by_service, identities, no_sni_identity, config }
    }

    pub fn close_removed_services(&self, new_table: &Self) {
        for (id, service_entry) in &self.services {
            if !new_table.services.contains_key(id) {
                service_entry.balancer.close();
            }
        }
    }

    pub fn in_flight_requests(&self) -> BTreeMap<String, u32> {
        let counts = self
            .services
            .iter()
            .map(|(id, service_entry)| (id, service_entry.balancer.in_flight()));
        counts.filter(|(_, count)| *count > 0).map(|(id, count)| (id.clone(), count)).collect()
    }

    /// Returns the IDs of the services that can sleep and have been used since the last call.
    pub fn take_active_services(&self) -> BTreeSet<String> {
        let active = self
            .services
            .iter()
            .filter(|(_, service_entry)| service_entry.balancer.take_activity());
        active.map(|(id, _)| id.clone()).collect()
    }

    pub fn response_failures(&self) -> ResponseFailures {
        let mut failures = ResponseFailures::default();
        for service_entry in self.services.values() {
            service_entry.balancer.report_trials(&mut failures);
            failures.routes.extend(service_entry.entries.iter().filter_map(|entry| {
                let count = entry.status_counters.recent_failure()?;
                Some((format!("{}{}", entry.route.host, entry.route.path), count))
            }));
        }
        failures
    }

    /// Returns the route through which the authentication service is reached. An ambiguous port yields none, because a
    /// port that serves something else could respond with 200 to every request.
    pub fn auth_route(&self, auth: &ForwardAuth) -> Option<&Arc<RouteEntry>> {
        let entries = self.routes_by_service.get(&auth.service)?.iter();
        let mut candidates = entries.filter(|entry| {
            entry.route.redirect.is_none() && (auth.port == 0 || entry.route.port == auth.port)
        });
        let first = candidates.next()?;
        candidates.all(|other| other.route.port == first.route.port).then_some(first)
    }

    /// Returns all routes, ordered by service ID.
    pub fn entries(&self) -> impl Iterator<Item = &Arc<RouteEntry>> {
        let services = self.config.services.keys().filter_map(|id| self.services.get(id));
        services.flat_map(|service_entry| service_entry.entries.iter())
    }

    /// Returns the routes of the most specific name that matches `host`, longest path first. Unmatched paths never fall
    /// back to a less specific name.
    pub fn routes(&self, host: &str, is_plain_http: bool) -> &[Arc<RouteEntry>] {
        let catch_all = || self.routes.exact.get("*").filter(|_| is_plain_http);
        self.routes.find(host).or_else(catch_all).map_or(&[], Vec::as_slice)
    }

    pub fn tls_identity(&self, host: &str) -> Option<&Arc<ServerIdentity>> {
        self.identities.find(host)
    }

    /// Returns the certificate for a client without SNI, which connected to an IP address. Behind NAT that address
    /// differs from `local_ip`, so fall back to the certificate of another IP address.
    pub fn identity_without_sni(&self, local_ip: IpAddr) -> Option<&Arc<ServerIdentity>> {
        self.identities.exact.get(&local_ip.to_string()).or(self.no_sni_identity.as_ref())
    }

    pub fn is_trusted_proxy(&self, address: IpAddr) -> bool {
        networks_contain(&self.config.trusted_proxies, address)
    }

    fn index_identities(
        &self,
        certificates: &BTreeMap<String, Arc<Certificate>>,
    ) -> Arc<HostMap<Arc<ServerIdentity>>> {
        let mut identities = HostMap::default();
        for (host, certificate) in certificates {
            let old = self
                .identities
                .get_by_pattern(host)
                .filter(|old| old.certificate == *certificate)
                .cloned();
            let new = || Arc::new(ServerIdentity::new(host.clone(), certificate.clone()));
            identities.entry_by_pattern(host).or_insert(old.unwrap_or_else(new));
        }
        Arc::new(identities)
    }
}

pub fn networks_contain(networks: &[IpNet], address: IpAddr) -> bool {
    networks.iter().any(|network| network.contains(&address))
}

fn index_routes(
    config: &ProxyConfig,
    services: &HashMap<String, ServiceEntry>,
) -> Arc<HostMap<Vec<Arc<RouteEntry>>>> {
    let mut routes = HostMap::<Vec<Arc<RouteEntry>>>::default();
    // Iterate in ID order, so that all nodes agree even if two services claim the same route.
    for service_entry in config.services.keys().filter_map(|id| services.get(id)) {
        for entry in service_entry.entries.iter() {
            let list =
                routes.entry_by_pattern(&entry.route.host).or_insert_with(|| Vec::with_capacity(1));
            let index = list
                .partition_point(|other| other.prefix.segment_count >= entry.prefix.segment_count);
            list.insert(index, entry.clone());
        }
    }
    Arc::new(routes)
}

impl ServiceEntry {
    fn new(id: &str, service: &ServiceConfig, old: Option<&Self>) -> Self {
        let balancer = old.map_or_else(|| LoadBalancer::new(id), |old| old.balancer.clone());
        let old_entries = old.iter().flat_map(|old| old.entries.iter());
        let counters: HashMap<_, _> = old_entries
            .map(|old| ((&old.route.host, &old.route.path), old.status_counters.clone()))
            .collect();
        balancer.update_tasks(service);
        let auths = service.effective_routes().filter_map(|route| route.forward_auth.as_ref());
        let identity_headers: Arc<BTreeSet<_>> =
            Arc::new(auths.flat_map(|auth| auth.headers.clone()).collect());
        let entry = |route: &Route| {
            Arc::new(RouteEntry {
                route: route.clone(),
                service_name: service.name.clone(),
                balancer: balancer.clone(),
                status_counters: counters
                    .get(&(&route.host, &route.path))
                    .cloned()
                    .unwrap_or_default(),
                prefix: path::PathPrefix::new(&route.path),
                request_headers: parse_header_rules(route, &route.request_headers),
                response_headers: parse_header_rules(route, &route.response_headers),
                identity_headers: identity_headers.clone(),
            })
        };
        let entries = service.effective_routes().map(entry).collect();
        Self { balancer, entries }
    }
}

fn parse_header_rules(route: &Route, headers: &BTreeMap<String, String>) -> Vec<HeaderRule> {
    let parse = |(name, value): (&String, &String)| {
        // HTTP/2 forbids whitespace around a header value.
        let value = value.trim_ascii();
        let header =
            HeaderName::try_from(name).ok().zip(HeaderValue::from_bytes(value.as_bytes()).ok());
        let header = header.filter(|(name, _)| !crate::request::framing::is_framing(name));
        if header.is_none() {
            tracing::warn!(
                host = route.host,
                header = name,
                "ignoring a header that routes cannot set"
            );
        }
        header.map(|(name, value)| (name, Some(value).filter(|value| !value.is_empty())))
    };
    headers.iter().filter_map(parse).collect()
}

impl<T> Default for HostMap<T> {
    fn default() -> Self {
        Self { exact: HashMap::new(), wildcards: HashMap::new() }
    }
}

impl<T> HostMap<T> {
    fn find(&self, host: &str) -> Option<&T> {
        self.exact.get(host).or_else(|| self.wildcards.get(host.split_once('.')?.1))
    }

    fn get_by_pattern(&self, name: &str) -> Option<&T> {
        name.strip_prefix("*.")
            .map_or_else(|| self.exact.get(name), |rest| self.wildcards.get(rest))
    }

    fn entry_by_pattern(&mut self, name: &str) -> std::collections::hash_map::Entry<'_, String, T> {
        match name.strip_prefix("*.") {
            Some(rest) => self.wildcards.entry(rest.to_owned()),
            None => self.exact.entry(name.to_owned()),
        }
    }
}
