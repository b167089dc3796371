//! A [`Config`] in the form that requests look things up in.
//!
//! A table never changes. The next one takes over what is the same, so a change of tasks costs one comparison a
//! service and certificate.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use http::{HeaderName, HeaderValue};
use ipnet::IpNet;

use crate::counters::StatusCounters;
use crate::request::path;
use crate::task::Balancer;
use crate::tls::Identity;
use crate::{Certificate, Config, Route, Service};

#[derive(Default)]
pub struct Table {
    services: HashMap<String, Served>,
    /// The longest path first.
    routes: Arc<ByHost<Vec<Arc<Entry>>>>,
    identities: Arc<ByHost<Arc<Identity>>>,
    /// For clients that name no host.
    address_identity: Option<Arc<Identity>>,
    pub config: Config,
}

#[derive(Clone)]
struct Served {
    balancer: Arc<Balancer>,
    entries: Arc<[Arc<Entry>]>,
}

/// A route, ready for use.
pub struct Entry {
    pub route: Route,
    pub service_name: String,
    pub balancer: Arc<Balancer>,
    pub requests: Arc<StatusCounters>,
    pub prefix: path::Prefix,
    pub request_headers: Vec<OwnHeader>,
    pub response_headers: Vec<OwnHeader>,
}

/// No value: the header is removed.
pub type OwnHeader = (HeaderName, Option<HeaderValue>);

struct ByHost<T> {
    /// `*` is here too.
    exact: HashMap<String, T>,
    /// By what follows `*.`.
    wildcards: HashMap<String, T>,
}

impl Table {
    /// Also tells the balancers of their new tasks.
    pub fn followed_by(&self, config: Config) -> Self {
        let mut has_same_routes = config.services.len() == self.services.len();
        let mut services = HashMap::with_capacity(config.services.len());
        for (id, service) in &config.services {
            let old = self.services.get(id).zip(self.config.services.get(id));
            let served = match old {
                Some((served, was)) if Arc::ptr_eq(was, service) => served.clone(),
                Some((served, was)) if was.routes == service.routes && was.name == service.name => {
                    served.balancer.follow(service);
                    served.clone()
                }
                _ => {
                    has_same_routes = false;
                    Served::new(id, service, old.map(|(served, _)| served))
                }
            };
            services.insert(id.clone(), served);
        }
        let routes =
            if has_same_routes { self.routes.clone() } else { index_routes(&config, &services) };
        let (identities, address_identity) = if config.certificates == self.config.certificates {
            (self.identities.clone(), self.address_identity.clone())
        } else {
            let identities = self.index_identities(&config.certificates);
            let address = config.certificates.keys().find(|host| host.parse::<IpAddr>().is_ok());
            let address_identity = address.and_then(|host| identities.find(host).cloned());
            (identities, address_identity)
        };
        Self { services, routes, identities, address_identity, config }
    }

    pub fn close_services_missing_in(&self, next: &Self) {
        for (id, served) in &self.services {
            if !next.services.contains_key(id) {
                served.balancer.close();
            }
        }
    }

    pub fn under_way(&self) -> BTreeMap<String, u32> {
        let counts = self.services.iter().map(|(id, served)| (id, served.balancer.under_way()));
        counts.filter(|(_, count)| *count > 0).map(|(id, count)| (id.clone(), count)).collect()
    }

    /// All routes, in the order of their services' ids.
    pub fn entries(&self) -> impl Iterator<Item = &Arc<Entry>> {
        let services = self.config.services.keys().filter_map(|id| self.services.get(id));
        services.flat_map(|served| served.entries.iter())
    }

    /// The routes of the best name for `host`, the longest path first. A worse name never fills their gaps.
    pub fn routes(&self, host: &str, is_plain: bool) -> &[Arc<Entry>] {
        let any = || self.routes.exact.get("*").filter(|_| is_plain);
        self.routes.find(host).or_else(any).map_or(&[], Vec::as_slice)
    }

    pub fn identity(&self, host: &str) -> Option<&Arc<Identity>> {
        self.identities.find(host)
    }

    /// Clients send no name when they call an address. Behind NAT that is not the one they arrive at.
    pub fn identity_without_name(&self, local: IpAddr) -> Option<&Arc<Identity>> {
        self.identities.exact.get(&local.to_string()).or(self.address_identity.as_ref())
    }

    pub fn trusts(&self, address: IpAddr) -> bool {
        contains(&self.config.trusted_proxies, address)
    }

    fn index_identities(
        &self,
        certificates: &BTreeMap<String, Arc<Certificate>>,
    ) -> Arc<ByHost<Arc<Identity>>> {
        let mut identities = ByHost::default();
        for (host, source) in certificates {
            let old = self.identities.named(host).filter(|old| old.source == *source).cloned();
            let new = || Arc::new(Identity::new(host.clone(), source.clone()));
            identities.slot(host).or_insert(old.unwrap_or_else(new));
        }
        Arc::new(identities)
    }
}

pub fn contains(networks: &[IpNet], address: IpAddr) -> bool {
    networks.iter().any(|network| network.contains(&address))
}

fn index_routes(
    config: &Config,
    services: &HashMap<String, Served>,
) -> Arc<ByHost<Vec<Arc<Entry>>>> {
    let mut routes = ByHost::<Vec<Arc<Entry>>>::default();
    // In the order of ids, so that all nodes agree even if two services claim one route.
    for served in config.services.keys().filter_map(|id| services.get(id)) {
        for entry in served.entries.iter() {
            let list = routes.slot(&entry.route.host).or_insert_with(|| Vec::with_capacity(1));
            let at = list.partition_point(|other| other.prefix.segments >= entry.prefix.segments);
            list.insert(at, entry.clone());
        }
    }
    Arc::new(routes)
}

impl Served {
    fn new(id: &str, service: &Service, old: Option<&Self>) -> Self {
        let balancer = old.map_or_else(|| Balancer::new(id), |old| old.balancer.clone());
        let old_entries = old.iter().flat_map(|old| old.entries.iter());
        let counters: HashMap<_, _> =
            old_entries.map(|it| ((&it.route.host, &it.route.path), it.requests.clone())).collect();
        balancer.follow(service);
        let entry = |route: &Route| {
            Arc::new(Entry {
                route: route.clone(),
                service_name: service.name.clone(),
                balancer: balancer.clone(),
                requests: counters.get(&(&route.host, &route.path)).cloned().unwrap_or_default(),
                prefix: path::Prefix::new(&route.path),
                request_headers: own_headers(route, &route.request_headers),
                response_headers: own_headers(route, &route.response_headers),
            })
        };
        let entries = service.routes.iter().map(entry).collect();
        Self { balancer, entries }
    }
}

fn own_headers(route: &Route, headers: &BTreeMap<String, String>) -> Vec<OwnHeader> {
    let parse = |(name, value): (&String, &String)| {
        // HTTP/2 allows no space around a value.
        let value = value.trim_ascii();
        let header = HeaderName::try_from(name).ok().zip(HeaderValue::try_from(value).ok());
        let header = header.filter(|(name, _)| !crate::request::framing::is_framing(name));
        if header.is_none() {
            tracing::warn!(host = route.host, header = name, "a route cannot set this header");
        }
        header.map(|(name, value)| (name, Some(value).filter(|value| !value.is_empty())))
    };
    headers.iter().filter_map(parse).collect()
}

impl<T> Default for ByHost<T> {
    fn default() -> Self {
        Self { exact: HashMap::new(), wildcards: HashMap::new() }
    }
}

impl<T> ByHost<T> {
    fn find(&self, host: &str) -> Option<&T> {
        self.exact.get(host).or_else(|| self.wildcards.get(host.split_once('.')?.1))
    }

    fn named(&self, name: &str) -> Option<&T> {
        name.strip_prefix("*.")
            .map_or_else(|| self.exact.get(name), |rest| self.wildcards.get(rest))
    }

    fn slot(&mut self, name: &str) -> std::collections::hash_map::Entry<'_, String, T> {
        match name.strip_prefix("*.") {
            Some(rest) => self.wildcards.entry(rest.to_owned()),
            None => self.exact.entry(name.to_owned()),
        }
    }
}
