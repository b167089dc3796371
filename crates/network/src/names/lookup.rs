//! From a name and who asks to what it means.

use std::collections::{HashMap, HashSet};
use std::net::Ipv4Addr;

use super::directory::{
    Asker, Directory, Itself, Membership, Service, Task, hostname, hostname_start,
};

/// Ours in any case.
pub const SUFFIX: [&str; 2] = ["cluster", "internal"];

/// A directory in which names and addresses are found at once.
#[derive(Debug, Default)]
pub struct Index {
    pub directory: Directory,
    /// Services by their names and by those within their applications, in lower case.
    names: HashMap<String, Vec<usize>>,
    aliases: HashMap<String, Vec<usize>>,
    /// Services by what their tasks' host names begin with.
    hostnames: HashMap<String, Vec<usize>>,
    /// The networks that services of an application are in, by its name in lower case.
    applications: HashMap<String, HashSet<String>>,
    /// Services and their tasks.
    addresses: HashMap<Ipv4Addr, (usize, Option<usize>)>,
}

/// What a name means.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Meaning {
    /// These addresses; perhaps none just now.
    Addresses(Vec<Ipv4Addr>),
    /// A port on these tasks, by their full names.
    Ports(u16, Vec<(String, Ipv4Addr)>),
    /// The full name of an address.
    Name(String),
    /// Nobody has this name, and nobody else is to be asked.
    Unknown,
    /// A name of the outside.
    Outside,
}

impl Index {
    pub fn new(directory: Directory) -> Self {
        let mut index = Index::default();
        for (number, service) in directory.services.iter().enumerate() {
            for name in service.names() {
                index.names.entry(name.to_ascii_lowercase()).or_default().push(number);
            }
            index.hostnames.entry(hostname_start(&service.name)).or_default().push(number);
            if let Some(application) = &service.application {
                let networks = index.applications.entry(application.to_ascii_lowercase());
                let ids = service.networks.iter().map(|network| network.network.clone());
                networks.or_default().extend(ids);
            }
            for alias in service.networks.iter().flat_map(|network| &network.aliases) {
                let known = index.aliases.entry(alias.to_ascii_lowercase()).or_default();
                if known.last() != Some(&number) {
                    known.push(number);
                }
            }
            for address in service.networks.iter().filter_map(|network| network.address) {
                index.addresses.insert(address, (number, None));
            }
            for (task, known) in service.tasks.iter().enumerate() {
                for address in known.addresses.values() {
                    index.addresses.insert(*address, (number, Some(task)));
                }
            }
        }
        index.directory = directory;
        index
    }

    /// `labels` are in lower case and without the root.
    pub fn meaning(&self, asker: &Asker, labels: &[&str]) -> Meaning {
        let searched = asker.search.iter().filter_map(|domain| searched(labels, domain));
        let searched: Vec<&[&str]> = searched.collect();
        let mut names = std::iter::once(labels).chain(searched.iter().copied());
        names.find_map(|name| self.find(asker, name)).unwrap_or_else(|| match labels {
            [_] => Meaning::Unknown,
            // The user knows the domains that are searched, also one that is called as an application.
            _ if searched.is_empty() && self.is_of_application(asker, labels) => Meaning::Unknown,
            _ => Meaning::Outside,
        })
    }

    /// What a name means here, if it may have a meaning nowhere else or has one.
    fn find(&self, asker: &Asker, labels: &[&str]) -> Option<Meaning> {
        let (labels, is_ours) = match labels {
            [first @ .., a, b] if [*a, *b] == SUFFIX => (first, true),
            _ => (labels, false),
        };
        let found = match labels {
            [port, "_tcp" | "_udp", service @ ..] if port.starts_with('_') => {
                self.port(asker, &port[1..], service)
            }
            ["tasks", service @ ..] if !service.is_empty() => {
                let tasks = |found: Found<'_>| found.tasks(asker, |_| true);
                self.services(asker, service).map(|found| addresses(found, tasks))
            }
            _ => self
                .services(asker, labels)
                .map(|found| addresses(found, |found| found.addresses(asker)))
                .or_else(|| self.task(asker, labels)),
        };
        found.or(is_ours.then_some(Meaning::Unknown))
    }

    /// Whether this would be a service of the asker's application or of one near it, or a task of such a service. Many
    /// applications are called as a domain of the outside is, and whoever has `db.shop` there shall not be told a
    /// password. Who has nothing to do with the application `ai` means a site.
    fn is_of_application(&self, asker: &Asker, labels: &[&str]) -> bool {
        let service = match labels {
            [port, "_tcp" | "_udp", service @ ..] if port.starts_with('_') => service,
            ["tasks", service @ ..] => service,
            [task, service @ ..] if is_task_of(task, service) => service,
            _ => labels,
        };
        let [name, application] = service else { return false };
        let is_own = asker.application.as_deref();
        is_own.is_some_and(|own| own.eq_ignore_ascii_case(application))
            || self
                .applications
                .get(*application)
                .is_some_and(|near| asker.networks.iter().any(|network| near.contains(network)))
            || self.was_removed(asker, name, application)
    }

    /// Whether a removed service, or one of its tasks, had this name in one of the asker's networks. Other names are
    /// forwarded again, so that removing an application `dev` makes `go.dev` reachable.
    fn was_removed(&self, asker: &Asker, name: &str, application: &str) -> bool {
        let near = self.directory.removed.iter().filter(|removed| {
            removed.application.eq_ignore_ascii_case(application)
                && asker.networks.contains(&removed.network)
        });
        near.flat_map(|removed| &removed.names).any(|removed| {
            let removed = removed.to_ascii_lowercase();
            name == removed || is_task_of(name, &[removed.as_str()])
        })
    }

    /// Whose address this is, as far as the asker can reach it.
    pub fn name(&self, asker: &Asker, address: Ipv4Addr) -> Meaning {
        if let Some((service, task)) = self.addresses.get(&address) {
            let service = &self.directory.services[*service];
            let is_near = shared(asker, service).any(|(network, _)| match task {
                Some(task) => service.tasks[*task].addresses.get(network) == Some(&address),
                None => service.networks.iter().any(|known| known.address == Some(address)),
            });
            if is_near {
                let task = task.map(|task| &service.tasks[task]);
                return Meaning::Name(full_name(service, task));
            }
        }
        let is_inside = self.directory.inside.iter().any(|subnet| subnet.contains(address));
        if is_inside || address.is_link_local() { Meaning::Unknown } else { Meaning::Outside }
    }

    /// `web`, or `web` and its application. A name may have dots of its own, such as that of a site.
    fn services<'a>(&'a self, asker: &Asker, labels: &[&str]) -> Option<Vec<Found<'a>>> {
        match labels {
            [name] => self.named(asker, name, None),
            [name, application] => self
                .named(asker, &labels.join("."), None)
                .or_else(|| self.named(asker, name, Some(application))),
            _ => self.named(asker, &labels.join("."), None),
        }
    }

    fn named<'a>(
        &'a self,
        asker: &Asker,
        name: &str,
        application: Option<&str>,
    ) -> Option<Vec<Found<'a>>> {
        let named = |numbers: &'a HashMap<String, Vec<usize>>| {
            let services = numbers.get(name).into_iter().flatten();
            services.map(|number| &self.directory.services[*number])
        };
        let within = |application: &str| {
            let by_name = named(&self.names).filter(|service| is_of(service, application));
            let by_alias = named(&self.aliases).filter(|service| is_of(service, application));
            let by_name = oldest(asker, by_name, None).map(|found| vec![found]);
            by_name.or_else(|| sharing(asker, by_alias, name))
        };
        if let Some(application) = application {
            return within(application);
        }
        let exact = named(&self.names).filter(|service| service.name.eq_ignore_ascii_case(name));
        asker
            .application
            .as_deref()
            .and_then(within)
            .or_else(|| oldest(asker, exact, None).map(|found| vec![found]))
            .or_else(|| sharing(asker, named(&self.aliases), name))
    }

    /// `web-1`, or `web-1.web`, the name that addresses have.
    fn task(&self, asker: &Asker, labels: &[&str]) -> Option<Meaning> {
        let (first, rest) = labels.split_first()?;
        let of = |service: &str, slot: &str, rest: &[&str]| {
            let found = self.services(asker, &[&[service], rest].concat())?;
            found.iter().find_map(|found| found.slot(asker, slot))
        };
        let exact = || {
            let (service, rest) = rest.split_first()?;
            of(service, first.strip_prefix(service)?.strip_prefix('-')?, rest)
        };
        // Names and slots may both have dashes.
        let mut cuts = first.match_indices('-').map(|(at, _)| (&first[..at], &first[at + 1..]));
        exact()
            .or_else(|| cuts.find_map(|(service, slot)| of(service, slot, rest)))
            .or_else(|| self.hostname(asker, first).filter(|_| rest.is_empty()))
    }

    /// `shop-web-1`, as the task of slot 1 of `shop_web` calls itself.
    fn hostname(&self, asker: &Asker, name: &str) -> Option<Meaning> {
        let (service, slot) = name.rsplit_once('-')?;
        // One that is called so has the name, also while it has no such task.
        if self.services(asker, &[service]).is_some() {
            return None;
        }
        let numbers = self.hostnames.get(&hostname_start(service)).into_iter().flatten();
        let services = numbers.map(|number| &self.directory.services[*number]);
        let called =
            services.filter(|known| hostname(&known.name, slot).eq_ignore_ascii_case(name));
        oldest(asker, called, None)?.slot(asker, slot)
    }

    fn port(&self, asker: &Asker, port: &str, service: &[&str]) -> Option<Meaning> {
        let port = port.parse().ok()?;
        let found = self.services(asker, service)?;
        let named = found.iter().flat_map(|found| {
            let ready = found.service.tasks.iter().filter(|task| task.is_ready);
            ready.filter_map(|task| {
                Some((full_name(found.service, Some(task)), found.address_of(asker, task)?))
            })
        });
        Some(Meaning::Ports(port, named.collect()))
    }
}

/// A service, as somebody sees it who asked for this alias, or for its name.
struct Found<'a> {
    service: &'a Service,
    alias: Option<String>,
}

impl Found<'_> {
    /// Where both are and the service has the name that was asked for, the asker's first network first.
    fn networks(&self, asker: &Asker) -> impl Iterator<Item = (&str, &Membership)> {
        shared(asker, self.service).filter(|(_, network)| has(network, self.alias.as_deref()))
    }

    /// The asker, if it is a task of this service.
    fn itself<'a>(&self, asker: &'a Asker) -> Option<&'a Itself> {
        asker.itself.as_ref().filter(|own| own.service == self.service.name)
    }

    fn own_address(&self, asker: &Asker, own: &Itself) -> Option<Ipv4Addr> {
        self.networks(asker).find_map(|(network, _)| own.addresses.get(network).copied())
    }

    fn addresses(&self, asker: &Asker) -> Vec<Ipv4Addr> {
        // The service's address leads to ready tasks only, and nobody can listen there.
        let is_alone = |own: &&Itself| self.service.tasks.iter().all(|task| task.slot == own.slot);
        if let Some(own) = self.itself(asker).filter(is_alone)
            && let Some(address) = self.own_address(asker, own)
        {
            return vec![address];
        }
        match self.networks(asker).next().and_then(|(_, network)| network.address) {
            Some(address) => vec![address],
            None => self.tasks(asker, |task| task.is_ready),
        }
    }

    fn tasks(&self, asker: &Asker, which: impl Fn(&Task) -> bool) -> Vec<Ipv4Addr> {
        let tasks = self.service.tasks.iter().filter(|task| which(task));
        tasks.filter_map(|task| self.address_of(asker, task)).collect()
    }

    fn slot(&self, asker: &Asker, slot: &str) -> Option<Meaning> {
        let own = self.itself(asker).filter(|own| own.slot.eq_ignore_ascii_case(slot));
        if let Some(address) = own.and_then(|own| self.own_address(asker, own)) {
            return Some(Meaning::Addresses(vec![address]));
        }
        let tasks = self.service.tasks.iter().filter(|task| task.slot.eq_ignore_ascii_case(slot));
        // During an update two tasks may fill a slot.
        let task = tasks.max_by_key(|task| (task.is_ready, task.created))?;
        Some(Meaning::Addresses(self.address_of(asker, task).into_iter().collect()))
    }

    fn address_of(&self, asker: &Asker, task: &Task) -> Option<Ipv4Addr> {
        if task.is_hidden && self.itself(asker).is_none() {
            return None;
        }
        self.networks(asker).find_map(|(network, _)| task.addresses.get(network).copied())
    }
}

fn addresses<'a>(found: Vec<Found<'a>>, of: impl Fn(Found<'a>) -> Vec<Ipv4Addr>) -> Meaning {
    Meaning::Addresses(found.into_iter().flat_map(of).collect())
}

/// `web` of `web.lan`, for which the C library asks first where it searches in `lan`.
fn searched<'a>(labels: &'a [&'a str], domain: &str) -> Option<&'a [&'a str]> {
    let domain: Vec<&str> = domain.trim_matches('.').split('.').collect();
    let (name, end) = labels.split_at_checked(labels.len().checked_sub(domain.len())?)?;
    let is_end = end.iter().zip(domain).all(|(label, own)| label.eq_ignore_ascii_case(own));
    (is_end && !name.is_empty()).then_some(name)
}

/// `web-1` of `web`.
fn is_task_of(task: &str, service: &[&str]) -> bool {
    let slot = service.first().and_then(|service| task.strip_prefix(service));
    slot.is_some_and(|slot| slot.starts_with('-'))
}

fn is_of(service: &Service, application: &str) -> bool {
    service.application.as_deref().is_some_and(|own| own.eq_ignore_ascii_case(application))
}

fn shared<'a>(
    asker: &Asker,
    service: &'a Service,
) -> impl Iterator<Item = (&'a str, &'a Membership)> {
    asker.networks.iter().filter_map(|id| {
        let network = service.networks.iter().find(|network| network.network == *id)?;
        Some((network.network.as_str(), network))
    })
}

fn has(network: &Membership, alias: Option<&str>) -> bool {
    alias.is_none_or(|alias| network.aliases.iter().any(|own| own.eq_ignore_ascii_case(alias)))
}

/// Whether both are in a network where the service has this alias, or in any.
fn is_near(asker: &Asker, service: &Service, alias: Option<&str>) -> bool {
    shared(asker, service).any(|(_, network)| has(network, alias))
}

/// A new service never takes a name away from an older one.
fn oldest<'a>(
    asker: &Asker,
    services: impl Iterator<Item = &'a Service>,
    alias: Option<&str>,
) -> Option<Found<'a>> {
    let near = services.filter(|service| is_near(asker, service, alias));
    let service = near.min_by_key(|service| service.created)?;
    Some(Found { service, alias: alias.map(str::to_owned) })
}

/// Whoever has an alias. Services of one application share it; otherwise it is the oldest one's.
fn sharing<'a>(
    asker: &Asker,
    services: impl Iterator<Item = &'a Service> + Clone,
    alias: &str,
) -> Option<Vec<Found<'a>>> {
    let first = oldest(asker, services.clone(), Some(alias))?;
    let Some(application) = &first.service.application else { return Some(vec![first]) };
    let kin = services.filter(|service| is_of(service, application));
    let mut near: Vec<&Service> = kin.filter(|kin| is_near(asker, kin, Some(alias))).collect();
    near.sort_by_key(|service| service.created);
    let found = |service| Found { service, alias: Some(alias.to_owned()) };
    Some(near.into_iter().map(found).collect())
}

fn full_name(service: &Service, task: Option<&Task>) -> String {
    let (name, suffix) = (&service.name, SUFFIX.join("."));
    match task {
        Some(task) => format!("{name}-{}.{name}.{suffix}.", task.slot),
        None => format!("{name}.{suffix}."),
    }
}
