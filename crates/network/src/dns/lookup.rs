//! Resolves a name or an address for the task that sent the query. An *application* is a stack of services, and a
//! *slot* identifies one replica of a service: `1` in `web-1`.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::Ipv4Addr;

use super::directory::{
    DnsAttachment, DnsClient, DnsClientTask, DnsDirectory, DnsService, DnsTask, hostname_prefix,
    task_hostname,
};

/// Labels of the cluster's DNS domain. Names below this domain are never forwarded.
pub const CLUSTER_DOMAIN: [&str; 2] = ["cluster", "internal"];

/// A directory with hash indexes for lookups by name and by address.
#[derive(Debug, Default)]
pub struct NameIndex {
    pub directory: DnsDirectory,
    /// Positions in `directory.services` by lower-case name, both the full name and the short name within the
    /// application.
    by_name: HashMap<String, Vec<usize>>,
    by_alias: HashMap<String, Vec<usize>>,
    /// The keys of `by_name` that contain underscores, by their spelling with dashes.
    by_dashed_name: HashMap<String, BTreeSet<String>>,
    /// Service positions by the common prefix of their tasks' host names.
    by_hostname_prefix: HashMap<String, Vec<usize>>,
    /// IDs of the networks that an application's services are attached to, by lower-case application name.
    application_networks: HashMap<String, HashSet<String>>,
    /// Maps an address to the position of its service and, if it belongs to a task, of that task.
    by_address: HashMap<Ipv4Addr, (usize, Option<usize>)>,
}

/// The result of a forward or reverse lookup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LookupResult {
    /// The name exists and has these addresses. The list may currently be empty.
    Addresses(Vec<Ipv4Addr>),
    /// An SRV result: the port, and the fully qualified name and address of each task.
    Srv(u16, Vec<(String, Ipv4Addr)>),
    /// A PTR result: the fully qualified name of an address.
    Ptr(String),
    /// The name does not exist, and the query must not be forwarded.
    NxDomain,
    /// The name is outside the cluster.
    External,
}

impl NameIndex {
    pub fn new(directory: DnsDirectory) -> Self {
        let mut index = NameIndex::default();
        for (position, service) in directory.services.iter().enumerate() {
            for name in service.names() {
                index.by_name.entry(name.to_ascii_lowercase()).or_default().push(position);
            }
            index
                .by_hostname_prefix
                .entry(hostname_prefix(&service.name))
                .or_default()
                .push(position);
            if let Some(application) = &service.application {
                let networks = index.application_networks.entry(application.to_ascii_lowercase());
                let ids = service.networks.iter().map(|network| network.network.clone());
                networks.or_default().extend(ids);
            }
            for alias in service.networks.iter().flat_map(|network| &network.aliases) {
                let positions = index.by_alias.entry(alias.to_ascii_lowercase()).or_default();
                if positions.last() != Some(&position) {
                    positions.push(position);
                }
            }
            for address in service.networks.iter().filter_map(|network| network.address) {
                index.by_address.insert(address, (position, None));
            }
            for (task_position, entry) in service.tasks.iter().enumerate() {
                for address in entry.addresses.values() {
                    index.by_address.insert(*address, (position, Some(task_position)));
                }
            }
        }
        for name in index.by_name.keys().filter(|name| name.contains('_')) {
            index.by_dashed_name.entry(name.replace('_', "-")).or_default().insert(name.clone());
        }
        index.directory = directory;
        index
    }

    /// Resolves a name for `client`. `labels` must be in lower case and exclude the root label.
    pub fn resolve(&self, client: &DnsClient, labels: &[&str]) -> LookupResult {
        let stripped =
            client.search.iter().filter_map(|domain| strip_search_domain(labels, domain));
        let stripped: Vec<&[&str]> = stripped.collect();
        let mut names = std::iter::once(labels).chain(stripped.iter().copied());
        names.find_map(|name| self.resolve_internal(client, name)).unwrap_or_else(|| match labels {
            [_] => LookupResult::NxDomain,
            // A name in one of the client's search domains is forwarded even if an application is named like that
            // domain, because the user chose the domain.
            _ if stripped.is_empty() && self.is_application_name(client, labels) => {
                LookupResult::NxDomain
            }
            _ => LookupResult::External,
        })
    }

    /// Resolves a name within the cluster. Returns `None` if it has no match and is not in the cluster's domain.
    fn resolve_internal(&self, client: &DnsClient, labels: &[&str]) -> Option<LookupResult> {
        let (labels, is_cluster_name) = match labels {
            [first @ .., a, b] if [*a, *b] == CLUSTER_DOMAIN => (first, true),
            _ => (labels, false),
        };
        let found = match labels {
            [port, "_tcp" | "_udp", service @ ..] if port.starts_with('_') => {
                self.resolve_srv(client, &port[1..], service)
            }
            ["tasks", service @ ..] if !service.is_empty() => {
                let tasks = |found: ServiceMatch<'_>| found.task_addresses(client, |_| true);
                self.find_services(client, service).map(|found| collect_addresses(found, tasks))
            }
            _ => self
                .find_services(client, labels)
                .map(|found| collect_addresses(found, |found| found.addresses(client)))
                .or_else(|| self.resolve_task(client, labels))
                .or_else(|| self.resolve_dashed_name(client, labels)),
        };
        found.or(is_cluster_name.then_some(LookupResult::NxDomain))
    }

    /// Returns whether the name has the form of a service or task name of the client's application, or of an
    /// application that shares a network with the client.
    ///
    /// Such names are not forwarded, because many applications are named like a top-level domain. If `db.shop` resolved
    /// to a public host, the client would send its database password there. A client that is unrelated to the
    /// application `ai` still resolves public `.ai` names.
    fn is_application_name(&self, client: &DnsClient, labels: &[&str]) -> bool {
        let service = match labels {
            [port, "_tcp" | "_udp", service @ ..] if port.starts_with('_') => service,
            ["tasks", service @ ..] => service,
            [task, service @ ..] if is_task_of(task, service) => service,
            _ => labels,
        };
        let [name, application] = service else { return false };
        let client_application = client.application.as_deref();
        client_application.is_some_and(|own_name| own_name.eq_ignore_ascii_case(application))
            || self.application_networks.get(*application).is_some_and(|networks| {
                client.networks.iter().any(|network| networks.contains(network))
            })
            || self.was_removed(client, name, application)
    }

    /// Returns whether a removed service, or one of its tasks, had this name in one of the client's networks. Other
    /// names under a removed application are forwarded again, so that removing an application `dev` makes `go.dev`
    /// reachable.
    fn was_removed(&self, client: &DnsClient, name: &str, application: &str) -> bool {
        let visible = self.directory.removed.iter().filter(|removed| {
            removed.application.eq_ignore_ascii_case(application)
                && client.networks.contains(&removed.network)
        });
        visible.flat_map(|removed| &removed.names).any(|removed| {
            let removed = removed.to_ascii_lowercase();
            name == removed || is_task_of(name, &[removed.as_str()])
        })
    }

    /// Returns the name of an address, provided that its owner shares a network with the client.
    pub fn reverse_lookup(&self, client: &DnsClient, address: Ipv4Addr) -> LookupResult {
        if let Some((service, task)) = self.by_address.get(&address) {
            let service = &self.directory.services[*service];
            let is_visible = shared_networks(client, service).any(|(network, _)| match task {
                Some(task) => service.tasks[*task].addresses.get(network) == Some(&address),
                None => {
                    service.networks.iter().any(|attachment| attachment.address == Some(address))
                }
            });
            if is_visible {
                let task = task.map(|task| &service.tasks[task]);
                return LookupResult::Ptr(fqdn(service, task));
            }
        }
        let is_internal =
            self.directory.cluster_subnets.iter().any(|subnet| subnet.contains(address));
        if is_internal || address.is_link_local() {
            LookupResult::NxDomain
        } else {
            LookupResult::External
        }
    }

    /// Finds the services for `web` or `web.APPLICATION`. A name may itself contain dots, as a domain name does.
    fn find_services<'a>(
        &'a self,
        client: &DnsClient,
        labels: &[&str],
    ) -> Option<Vec<ServiceMatch<'a>>> {
        match labels {
            [name] => self.services_by_name(client, name, None),
            [name, application] => self
                .services_by_name(client, &labels.join("."), None)
                .or_else(|| self.services_by_name(client, name, Some(application))),
            _ => self.services_by_name(client, &labels.join("."), None),
        }
    }

    fn services_by_name<'a>(
        &'a self,
        client: &DnsClient,
        name: &str,
        application: Option<&str>,
    ) -> Option<Vec<ServiceMatch<'a>>> {
        let candidates = |positions: &'a HashMap<String, Vec<usize>>| {
            let services = positions.get(name).into_iter().flatten();
            services.map(|position| &self.directory.services[*position])
        };
        let in_application = |application: &str| {
            let by_name =
                candidates(&self.by_name).filter(|service| is_in_application(service, application));
            let by_alias = candidates(&self.by_alias)
                .filter(|service| is_in_application(service, application));
            let by_name = oldest_visible(client, by_name, None).map(|found| vec![found]);
            by_name.or_else(|| alias_owners(client, by_alias, name))
        };
        if let Some(application) = application {
            return in_application(application);
        }
        let exact =
            candidates(&self.by_name).filter(|service| service.name.eq_ignore_ascii_case(name));
        client
            .application
            .as_deref()
            .and_then(in_application)
            .or_else(|| oldest_visible(client, exact, None).map(|found| vec![found]))
            .or_else(|| alias_owners(client, candidates(&self.by_alias), name))
    }

    /// Resolves `web-app` to the service `web_app`. Some servers, such as Django and Tomcat, reject a `Host` header with
    /// an underscore.
    fn resolve_dashed_name(&self, client: &DnsClient, labels: &[&str]) -> Option<LookupResult> {
        let (dashed, rest) = labels.split_first()?;
        let find = |name: &str| self.find_services(client, &[&[name], rest].concat());
        let found = self.by_dashed_name.get(*dashed)?.iter().find_map(|name| find(name))?;
        // `web-1` belongs to the service `web` even while that has no task in slot 1.
        let (service, slot) = dashed.rsplit_once('-')?;
        let is_task_name = slot.parse::<u32>().is_ok() && find(service).is_some();
        (!is_task_name).then(|| collect_addresses(found, |found| found.addresses(client)))
    }

    /// Resolves a task name: `web-1`, or `web-1.web` as reverse lookups return it.
    fn resolve_task(&self, client: &DnsClient, labels: &[&str]) -> Option<LookupResult> {
        let (first, rest) = labels.split_first()?;
        let resolve_slot = |service: &str, slot: &str, rest: &[&str]| {
            let found = self.find_services(client, &[&[service], rest].concat())?;
            found.iter().find_map(|found| found.resolve_slot(client, slot))
        };
        let resolve_qualified = || {
            let (service, rest) = rest.split_first()?;
            resolve_slot(service, first.strip_prefix(service)?.strip_prefix('-')?, rest)
        };
        // Both service names and slots may contain dashes, so every split is tried.
        let mut splits = first.match_indices('-').map(|(at, _)| (&first[..at], &first[at + 1..]));
        resolve_qualified()
            .or_else(|| splits.find_map(|(service, slot)| resolve_slot(service, slot, rest)))
            .or_else(|| self.resolve_hostname(client, first).filter(|_| rest.is_empty()))
    }

    /// Resolves a task's host name, such as `shop-web-1` for slot 1 of `shop_web`.
    fn resolve_hostname(&self, client: &DnsClient, name: &str) -> Option<LookupResult> {
        let (service, slot) = name.rsplit_once('-')?;
        // A service with exactly this name takes precedence, even while it has no task in that slot.
        if self.find_services(client, &[service]).is_some() {
            return None;
        }
        let positions =
            self.by_hostname_prefix.get(&hostname_prefix(service)).into_iter().flatten();
        let services = positions.map(|position| &self.directory.services[*position]);
        let matching = services
            .filter(|candidate| task_hostname(&candidate.name, slot).eq_ignore_ascii_case(name));
        oldest_visible(client, matching, None)?.resolve_slot(client, slot)
    }

    /// Resolves an SRV query to the given port on every ready task of the service.
    fn resolve_srv(
        &self,
        client: &DnsClient,
        port: &str,
        service: &[&str],
    ) -> Option<LookupResult> {
        let port = port.parse().ok()?;
        let found = self.find_services(client, service)?;
        let targets = found.iter().flat_map(|found| {
            let ready = found.service.tasks.iter().filter(|task| task.is_ready);
            ready.filter_map(|task| {
                Some((fqdn(found.service, Some(task)), found.address_of(client, task)?))
            })
        });
        Some(LookupResult::Srv(port, targets.collect()))
    }
}

/// A service that matched a query, with the alias that matched, or `None` for a match by name.
struct ServiceMatch<'a> {
    service: &'a DnsService,
    alias: Option<String>,
}

impl ServiceMatch<'_> {
    /// Returns the networks shared with the client in which the service has the queried name, in the client's order.
    fn networks(&self, client: &DnsClient) -> impl Iterator<Item = (&str, &DnsAttachment)> {
        shared_networks(client, self.service)
            .filter(|(_, network)| has_alias(network, self.alias.as_deref()))
    }

    /// Returns the client's own task, if the client belongs to this service.
    fn client_task<'a>(&self, client: &'a DnsClient) -> Option<&'a DnsClientTask> {
        client.task.as_ref().filter(|own_task| own_task.service == self.service.name)
    }

    fn own_address(&self, client: &DnsClient, own_task: &DnsClientTask) -> Option<Ipv4Addr> {
        self.networks(client).find_map(|(network, _)| own_task.addresses.get(network).copied())
    }

    fn addresses(&self, client: &DnsClient) -> Vec<Ipv4Addr> {
        // The only task of a service gets its own address, because the virtual IP leads only to ready tasks, and a
        // program cannot bind to it.
        let is_only_slot = |own_task: &&DnsClientTask| {
            self.service.tasks.iter().all(|task| task.slot == own_task.slot)
        };
        if let Some(own_task) = self.client_task(client).filter(is_only_slot)
            && let Some(address) = self.own_address(client, own_task)
        {
            return vec![address];
        }
        match self.networks(client).next().and_then(|(_, network)| network.address) {
            Some(address) => vec![address],
            None => self.task_addresses(client, |task| task.is_ready),
        }
    }

    fn task_addresses(
        &self,
        client: &DnsClient,
        predicate: impl Fn(&DnsTask) -> bool,
    ) -> Vec<Ipv4Addr> {
        let tasks = self.service.tasks.iter().filter(|task| predicate(task));
        tasks.filter_map(|task| self.address_of(client, task)).collect()
    }

    /// Resolves a slot to the address of its task, preferring a ready task and then the newest.
    fn resolve_slot(&self, client: &DnsClient, slot: &str) -> Option<LookupResult> {
        let own_task =
            self.client_task(client).filter(|own_task| own_task.slot.eq_ignore_ascii_case(slot));
        if let Some(address) = own_task.and_then(|own_task| self.own_address(client, own_task)) {
            return Some(LookupResult::Addresses(vec![address]));
        }
        let tasks = self.service.tasks.iter().filter(|task| task.slot.eq_ignore_ascii_case(slot));
        // During an update two tasks may fill a slot.
        let task = tasks.max_by_key(|task| (task.is_ready, task.created))?;
        Some(LookupResult::Addresses(self.address_of(client, task).into_iter().collect()))
    }

    fn address_of(&self, client: &DnsClient, task: &DnsTask) -> Option<Ipv4Addr> {
        if task.is_hidden && self.client_task(client).is_none() {
            return None;
        }
        self.networks(client).find_map(|(network, _)| task.addresses.get(network).copied())
    }
}

fn collect_addresses<'a>(
    found: Vec<ServiceMatch<'a>>,
    addresses_of: impl Fn(ServiceMatch<'a>) -> Vec<Ipv4Addr>,
) -> LookupResult {
    LookupResult::Addresses(found.into_iter().flat_map(addresses_of).collect())
}

/// Strips a search domain: `web.lan` becomes `web`. With the search domain `lan`, libc queries `web.lan` first.
fn strip_search_domain<'a>(labels: &'a [&'a str], domain: &str) -> Option<&'a [&'a str]> {
    let domain: Vec<&str> = domain.trim_matches('.').split('.').collect();
    let (name, suffix) = labels.split_at_checked(labels.len().checked_sub(domain.len())?)?;
    let has_suffix =
        suffix.iter().zip(domain).all(|(label, expected)| label.eq_ignore_ascii_case(expected));
    (has_suffix && !name.is_empty()).then_some(name)
}

/// Returns whether `task` has the form of a task name of the service, such as `web-1` for `web`.
fn is_task_of(task: &str, service: &[&str]) -> bool {
    let slot = service.first().and_then(|service| task.strip_prefix(service));
    slot.is_some_and(|slot| slot.starts_with('-'))
}

fn is_in_application(service: &DnsService, application: &str) -> bool {
    service.application.as_deref().is_some_and(|name| name.eq_ignore_ascii_case(application))
}

fn shared_networks<'a>(
    client: &DnsClient,
    service: &'a DnsService,
) -> impl Iterator<Item = (&'a str, &'a DnsAttachment)> {
    client.networks.iter().filter_map(|id| {
        let network = service.networks.iter().find(|network| network.network == *id)?;
        Some((network.network.as_str(), network))
    })
}

fn has_alias(network: &DnsAttachment, alias: Option<&str>) -> bool {
    alias.is_none_or(|alias| network.aliases.iter().any(|name| name.eq_ignore_ascii_case(alias)))
}

/// Returns whether client and service share a network. With `alias`, the service must have that alias in the network.
fn is_visible(client: &DnsClient, service: &DnsService, alias: Option<&str>) -> bool {
    shared_networks(client, service).any(|(_, network)| has_alias(network, alias))
}

/// Returns the oldest service visible to the client, so that a new service never takes a name from an older one.
fn oldest_visible<'a>(
    client: &DnsClient,
    services: impl Iterator<Item = &'a DnsService>,
    alias: Option<&str>,
) -> Option<ServiceMatch<'a>> {
    let visible = services.filter(|service| is_visible(client, service, alias));
    let service = visible.min_by_key(|service| service.created)?;
    Some(ServiceMatch { service, alias: alias.map(str::to_owned) })
}

/// Returns the owners of an alias: the oldest visible service that has it, and any others in the same application.
fn alias_owners<'a>(
    client: &DnsClient,
    services: impl Iterator<Item = &'a DnsService> + Clone,
    alias: &str,
) -> Option<Vec<ServiceMatch<'a>>> {
    let oldest = oldest_visible(client, services.clone(), Some(alias))?;
    let Some(application) = &oldest.service.application else { return Some(vec![oldest]) };
    let siblings = services.filter(|service| is_in_application(service, application));
    let mut visible: Vec<&DnsService> =
        siblings.filter(|sibling| is_visible(client, sibling, Some(alias))).collect();
    visible.sort_by_key(|service| service.created);
    let found = |service| ServiceMatch { service, alias: Some(alias.to_owned()) };
    Some(visible.into_iter().map(found).collect())
}

fn fqdn(service: &DnsService, task: Option<&DnsTask>) -> String {
    let (name, suffix) = (&service.name, CLUSTER_DOMAIN.join("."));
    match task {
        Some(task) => format!("{name}-{}.{name}.{suffix}.", task.slot),
        None => format!("{name}.{suffix}."),
    }
}
