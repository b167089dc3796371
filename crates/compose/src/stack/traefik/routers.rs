//! Each router by itself: the hosts and paths that it claims, and the route that each would be.

use cluster_input::quote::shown;
use cluster_pb::types::v1 as pb;
use cluster_values::{digits, route};

use super::labels::{Label, Labelled, local_name, pairs};
use super::middlewares::Effect;
use super::proxy::{EntryPoint, Proxy, is_traefik};
use super::rule::{self, Alternative};
use crate::stack::Notice;
use crate::stack::routes::{self, ROUTES};

/// What people call the entry points at ports 80 and 443. One with another name may be a private port.
const PLAIN_NAMES: [&str; 5] = ["web", "http", "insecure", "web-insecure", "webinsecure"];
const SECURE_NAMES: [&str; 6] = ["websecure", "https", "web-secure", "web_secure", "secure", "ssl"];
/// Of a file; `overlap` compares each with each.
const CLAIMS_MAX: usize = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme {
    Plain,
    Secure,
    /// Settings of Traefik decide that the file does not have.
    Either,
}

#[derive(Clone)]
pub struct Claim {
    pub on: Alternative,
    pub rule: Label,
    pub priority: i64,
    pub scheme: Scheme,
    pub redirects_to_https: bool,
    /// The place of the service that it leads to.
    pub target: Option<usize>,
    /// The names of its middlewares and options of TLS.
    pub guards: Vec<String>,
    /// Or why there is none.
    pub route: Result<pb::Route, Notice>,
}

pub fn claims(
    all: &[Labelled<'_>],
    proxy: Option<&Proxy>,
    notices: &mut Vec<Notice>,
) -> Vec<Claim> {
    let mut claims = Vec::new();
    for (place, service) in all.iter().enumerate() {
        if !counts(service, proxy) {
            continue;
        }
        if let Some(label) = &service.stream {
            notices
                .push(label.notice("no route: only HTTP has routes; publish the port in `ports`"));
        }
        for (name, labels) in &service.routers {
            match (Router { name, labels, place, all, proxy }).claims() {
                Ok(more) => claims.extend(more),
                Err(notice) => notices.push(super::overlap::no_route("", notice)),
            }
            if claims.len() > CLAIMS_MAX {
                let why = format!("Traefik's labels make no routes: more than {CLAIMS_MAX}");
                notices.push(service.part.notice(why));
                return Vec::new();
            }
        }
    }
    claims
}

/// Whether Traefik would read the service's labels, and nothing replaces them.
fn counts(service: &Labelled<'_>, proxy: Option<&Proxy>) -> bool {
    let is_served = proxy.is_none_or(|it| it.serves(service.member, service.is_enabled));
    is_served && service.is_enabled != Some(false) && service.part.get(ROUTES).is_none()
}

/// How visitors reach a router.
struct Entry {
    scheme: Scheme,
    /// Those of its entry points.
    middlewares: Vec<String>,
    /// Its entry points send all visitors elsewhere.
    redirects: bool,
    /// What else the file's own Traefik puts before it.
    guard: Option<&'static str>,
}

struct Router<'a> {
    name: &'a str,
    labels: &'a [Label],
    /// Of the service that has these labels.
    place: usize,
    all: &'a [Labelled<'a>],
    proxy: Option<&'a Proxy>,
}

impl Router<'_> {
    fn get(&self, key: &str) -> Option<&Label> {
        self.labels.iter().find(|label| label.key == key)
    }

    /// An error is about a router that takes no request away from others.
    fn claims(&self) -> Result<Vec<Claim>, Notice> {
        // Traefik's own pages go with it.
        if self.get("service").is_some_and(|it| it.value.ends_with("@internal"))
            && self.get("service").is_some_and(|it| it.value != "noop@internal")
        {
            return Ok(Vec::new());
        }
        let Some(rule) = self.get("rule") else {
            let first = self.labels.first();
            return first.map_or(Ok(Vec::new()), |it| Err(it.notice("the router has no rule")));
        };
        let Entry { scheme, middlewares: mut guards, redirects, guard } = self.entry(rule)?;
        let by = self.get("middlewares").unwrap_or(rule);
        guards.extend(self.get("middlewares").into_iter().flat_map(Label::list).map(str::to_owned));
        let mut effect = Effect::default();
        let added = guards.iter().try_for_each(|name| effect.add(name, by, self.all));
        let guard = guard.map(|why| rule.notice(format!("the file's own Traefik {why}")));
        let unknown = self.unknown(rule).or(guard);
        guards.extend(unknown.iter().map(|notice| notice.at.clone()));
        let target = self.target(rule, &mut effect.route);
        let (alternatives, read) = match rule::parse(&rule.value) {
            Ok(alternatives) => (alternatives, Ok(())),
            Err(why) => {
                (vec![Alternative::everything()], Err(rule.notice(format!("the rule {why}"))))
            }
        };
        let usable = read.and(added).and(unknown.map_or(Ok(()), Err)).and(target.clone());
        let priority = self.get("priority").and_then(|label| label.value.parse().ok());
        let length = i64::try_from(rule.value.len()).unwrap_or(i64::MAX);
        let claim = |on: Alternative| Claim {
            route: usable.clone().and_then(|target| self.route(&on, &effect, rule, target)),
            on,
            rule: rule.clone(),
            priority: priority.filter(|priority| *priority != 0).unwrap_or(length),
            scheme,
            redirects_to_https: redirects || effect.redirects_to_https,
            target: target.clone().ok(),
            guards: guards.iter().map(|name| local_name(name)).collect(),
        };
        Ok(alternatives.into_iter().map(claim).collect())
    }

    fn entry(&self, rule: &Label) -> Result<Entry, Notice> {
        let asks_for_tls =
            |it: &Label| it.key.starts_with("tls.") || it.key == "tls" && it.enables_section();
        let has_tls = self.labels.iter().any(asks_for_tls);
        let known = self.proxy.map(|proxy| &proxy.entry_points).filter(|known| !known.is_empty());
        let named = self.get("entrypoints").filter(|label| label.list().next().is_some());
        let entry = |name: &str| {
            let name = name.to_ascii_lowercase();
            let is_secure = SECURE_NAMES.contains(&name.as_str());
            let is_public = is_secure || PLAIN_NAMES.contains(&name.as_str());
            let own = match known {
                Some(known) => known.get(&name)?.clone(),
                None => EntryPoint { is_public, ..EntryPoint::default() },
            };
            Some(EntryPoint { has_tls: own.has_tls || is_secure, ..own })
        };
        let mut entries: Vec<EntryPoint> = match named {
            Some(label) => label.list().filter_map(entry).collect(),
            None => known.into_iter().flat_map(|known| known.values().cloned()).collect(),
        };
        let has_defaults = entries.iter().any(|entry| entry.is_default);
        let is_open = |entry: &EntryPoint| entry.is_public && (entry.is_default || !has_defaults);
        if named.is_none() && known.is_some() && !entries.iter().any(is_open) {
            return Err(rule.notice("the default entry points may be private ports"));
        }
        entries.retain(|entry| entry.is_public);
        let redirects = !entries.is_empty() && entries.iter().all(|entry| entry.redirects);
        let guard = entries.iter().find_map(|entry| entry.guard).or_else(|| self.proxy?.guard);
        let scheme = match named {
            Some(label) if entries.is_empty() => {
                let name = shown(&label.value);
                return Err(label.notice(format!("entry point `{name}` may be a private port")));
            }
            _ if has_tls || entries.iter().any(|entry| entry.has_tls) => Scheme::Secure,
            None if !redirects && !self.proxy.is_some_and(Proxy::is_plain) => Scheme::Either,
            _ => Scheme::Plain,
        };
        let mut middlewares: Vec<String> = Vec::new();
        for name in entries.into_iter().flat_map(|entry| entry.middlewares) {
            if !middlewares.contains(&name) {
                middlewares.push(name);
            }
        }
        Ok(Entry { scheme, middlewares, redirects, guard })
    }

    /// A label of the router, or a mistake in those beside it, that routes cannot follow.
    fn unknown(&self, rule: &Label) -> Option<Notice> {
        let service = self.all.get(self.place)?;
        if let Some(label) = &service.mistake {
            return Some(label.notice("this label is unknown, or is there twice with two values"));
        }
        if self.proxy.is_some_and(|proxy| proxy.is_first == Some(!service.is_first)) {
            return Some(rule.notice("the file's own Traefik reads the labels of another release"));
        }
        // Traefik drops them all, and the other one may have the guard.
        let differs = |other: &&Labelled<'_>| {
            let labels = other.routers.get(self.name).filter(|_| counts(other, self.proxy));
            labels.is_some_and(|labels| pairs(labels) != pairs(self.labels))
        };
        if let Some(other) = self.all.iter().find(differs) {
            return Some(
                rule.notice(format!("`{}` has another router of this name", other.member.key)),
            );
        }
        let is_known = |label: &&Label| match label.key.as_str() {
            "rule" | "rulesyntax" | "entrypoints" | "middlewares" | "service" | "priority" => true,
            "tls" | "tls.certresolver" => true,
            // Others may ask for the client's certificate.
            "tls.options" => label.value == "default",
            key => key.starts_with("tls.domains") || key.starts_with("observability."),
        };
        let label = self.labels.iter().find(|label| !is_known(label))?;
        Some(label.notice(format!("routes have no `{}`", shown(&label.key))))
    }

    /// The place of the service that gets the requests. Writes how into the route.
    fn target(&self, rule: &Label, route: &mut pb::Route) -> Result<usize, Notice> {
        let own = self.all.get(self.place).map(|service| &service.services);
        let (place, labels): (usize, &[Label]) = match self.get("service") {
            Some(label) => {
                let name = local_name(&label.value);
                let all = self.all.iter().enumerate();
                let found: Vec<_> =
                    all.filter_map(|(place, it)| Some((place, it.services.get(&name)?))).collect();
                let [(place, labels)] = found[..] else {
                    let name = shown(&label.value);
                    return Err(label.notice(format!("`{name}` is not one service of this file")));
                };
                (place, labels)
            }
            None if own.is_some_and(|own| own.len() > 1) => {
                return Err(rule.notice("the router does not say which of the services it means"));
            }
            None => (self.place, own.and_then(|own| own.values().next()).map_or(&[], |it| it)),
        };
        let Some(service) = self.all.get(place).filter(|it| !is_traefik(&it.member.spec)) else {
            return Err(rule.notice("the router leads to Traefik itself"));
        };
        if !counts(service, self.proxy) {
            return Err(rule.notice(format!("the labels of `{}` do not count", service.member.key)));
        }
        route.port = lowest_port(service).unwrap_or(0);
        labels
            .iter()
            .try_for_each(|label| balance(label, route).map_err(|why| label.notice(why)))?;
        Ok(place)
    }

    fn route(
        &self,
        on: &Alternative,
        effect: &Effect,
        rule: &Label,
        target: usize,
    ) -> Result<pb::Route, Notice> {
        if let Some(matcher) = &on.beyond {
            return Err(rule.notice(format!("routes match hosts and prefixes, not `{matcher}`")));
        }
        let path = on.prefix.strip_suffix('/').filter(|it| !it.is_empty()).unwrap_or(&on.prefix);
        let mut route =
            pb::Route { host: on.host.clone(), path: path.to_owned(), ..effect.route.clone() };
        if let Some(label) = &effect.strips {
            // The first one that fits is removed.
            let fits = |it: &&str| it.starts_with(&on.prefix) || on.prefix.starts_with(it);
            match label.list().find(fits).map(|prefix| prefix.trim_end_matches('/')) {
                None | Some("") => {}
                Some(prefix) if prefix == path => route.strip = true,
                Some(_) => return Err(label.notice("a route strips its whole path or nothing")),
            }
        }
        route::check(&route).map_err(|why| rule.notice(why))?;
        let routing = pb::Routing { routes: vec![route.clone()], scaling: None };
        match self.all.get(target).and_then(|it| routes::problem(&it.member.spec, &routing)) {
            Some((field, problem)) => Err(rule.notice(format!("{field}: {problem}"))),
            None => Ok(route),
        }
    }
}

/// One label of a service's load balancer.
fn balance(label: &Label, route: &mut pb::Route) -> Result<(), String> {
    let key = label.key.strip_prefix("loadbalancer.").unwrap_or(&label.key);
    match (key, label.value.as_str()) {
        ("server.port", port) => {
            let port = digits::<u16>(port).filter(|port| *port > 0);
            route.port = port.ok_or("this is no port")?.into();
        }
        ("server.scheme", "h2c") => route.set_protocol(pb::route::Protocol::H2c),
        ("server.scheme", "http") | ("loadbalancer" | "strategy" | "server.weight", _) => {}
        ("server.scheme", _) => return Err("routes speak HTTP to tasks, without TLS".to_owned()),
        ("passhostheader", _) if label.is_on() => {}
        ("sticky" | "sticky.cookie", _) => route.sticky |= label.enables_section(),
        _ if key.starts_with("sticky.cookie.") => route.sticky = true,
        _ if key.starts_with("healthcheck.") || key.starts_with("responseforwarding.") => {}
        _ => return Err(format!("routes have no `{}`", shown(key))),
    }
    Ok(())
}

/// Without a label for it, Traefik takes the lowest port that the container is known to have.
fn lowest_port(service: &Labelled<'_>) -> Option<u32> {
    let exposed = service.part.get("expose").and_then(|part| part.texts().ok()).unwrap_or_default();
    let exposed = exposed.iter().filter_map(|port| digits::<u16>(port.trim_end_matches("/tcp")));
    let published = service.member.spec.ports.iter();
    let published = published.filter(|port| port.protocol() != pb::port_spec::Protocol::Udp);
    published.map(|port| port.target).chain(exposed.map(u32::from)).min()
}
