//! The file's own Traefik: what its command line and environment say about all routers.

use std::collections::BTreeMap;

use cluster_model::spec::options::HOST_NETWORK;
use cluster_pb::types::v1 as pb;

use super::rule::arguments_of;
use super::unsupported;
use crate::stack::StackService;
use crate::stack::routes::is_web_port;

/// How the paths end of a file that replaces its command line, and of the folders where Traefik looks for one.
const STATIC_FILES: [&str; 6] =
    ["/etc/traefik", "/.config", "/.traefik", "/traefik.toml", "/traefik.yml", "/traefik.yaml"];

#[derive(Default)]
pub struct Proxy {
    /// Why it may do more than the labels say, such as asking for a password.
    pub beyond_labels: Option<&'static str>,
    /// Descriptions of the settings that routes do not take over.
    pub unsupported: Vec<String>,
    /// By name; empty where the command line has none.
    pub entry_points: BTreeMap<String, EntryPoint>,
    /// Why no route may stand in for any router, even where the file says `replace`.
    pub guard: Option<&'static str>,
    /// Whether it is Traefik 1, if its command line shows that. It ignores the labels of its successors, and they its.
    pub is_first: Option<bool>,
    needs_enabling: bool,
    /// It serves only services with this label.
    constraint: Option<(String, String)>,
}

#[derive(Clone, Default)]
pub struct EntryPoint {
    /// Visitors reach it at port 80 or 443.
    pub is_public: bool,
    pub has_tls: bool,
    /// It sends all visitors to another one.
    pub redirects: bool,
    /// If any is, routers that name none are only on these.
    pub is_default: bool,
    /// As [`Proxy::guard`], for its routers.
    pub guard: Option<&'static str>,
    /// They come before those of each of its routers.
    pub middlewares: Vec<String>,
}

pub fn is_traefik(spec: &pb::ServiceSpec) -> bool {
    let image = container(spec).map_or("", |container| &container.image);
    let last = image.split('@').next().and_then(|name| name.rsplit('/').next());
    last.and_then(|last| last.split(':').next()) == Some("traefik")
}

pub fn uses_host_network(spec: &pb::ServiceSpec) -> bool {
    let options = container(spec).and_then(|container| container.options.as_ref());
    options.is_some_and(|options| options.networks.iter().any(|it| it.network == HOST_NETWORK))
}

fn container(spec: &pb::ServiceSpec) -> Option<&pb::ContainerSpec> {
    spec.task.as_ref()?.container.as_ref()
}

impl Proxy {
    pub fn read(spec: &pb::ServiceSpec) -> Self {
        let mut proxy = Self::default();
        let Some(container) = container(spec) else { return proxy };
        let mut defaults = "http".to_owned();
        let settings = settings(container);
        proxy.unsupported = unsupported::describe(&settings, spec);
        for (key, value) in settings {
            let parts: Vec<&str> = key.split('.').collect();
            match parts[..] {
                ["providers", "docker" | "swarm", ref rest @ ..] | ["docker", ref rest @ ..] => {
                    proxy.is_first = Some(parts[0] == "docker");
                    proxy.set_provider(rest, &value);
                }
                ["entrypoints", name, ref rest @ ..] => proxy.set_entry(name, rest, &value, spec),
                ["entrypoints"] => proxy.set_first_entry(&value, spec),
                ["defaultentrypoints"] => defaults = value.to_ascii_lowercase(),
                ["constraints"] => proxy.set_provider(&parts, &value),
                ["providers", "providersthrottleduration"] => {}
                ["providers" | "file" | "configfile" | "c" | "consul" | "etcd", ..] => {
                    proxy.beyond_labels = Some("has settings outside the labels");
                }
                _ => {}
            }
        }
        for (name, entry) in &mut proxy.entry_points {
            let is_named = defaults.split([',', ';']).any(|it| it.trim() == name);
            entry.is_default |= proxy.is_first == Some(true) && is_named;
        }
        let guard = proxy.entry_points.values().find_map(|entry| entry.guard).or(proxy.guard);
        proxy.beyond_labels = proxy.beyond_labels.or(guard);
        let files = container.options.iter().flat_map(|options| &options.files);
        let mut targets =
            container.mounts.iter().map(|it| &it.target).chain(files.map(|it| &it.target));
        let is_static = |target: &String| {
            let path = format!("/{}", target.trim_matches('/'));
            STATIC_FILES.iter().any(|end| path.ends_with(end))
        };
        if targets.any(is_static) || proxy.is_first.is_none() {
            proxy.beyond_labels = Some("has settings outside the labels");
        } else if !spec.ports.iter().any(is_web_port) && !uses_host_network(spec) {
            proxy.beyond_labels = Some("is not open to all on port 80 or 443");
        }
        proxy
    }

    /// Whether it would read this service's labels.
    pub fn serves(&self, member: &StackService, is_enabled: Option<bool>) -> bool {
        let has_label = |(key, value): &(String, String)| {
            let own = container(&member.spec).and_then(|container| container.labels.get(key));
            [own, member.spec.labels.get(key)].contains(&Some(value))
        };
        is_enabled.unwrap_or(!self.needs_enabling) && self.constraint.iter().all(has_label)
    }

    /// Whether it is known to speak no TLS to routers that do not ask for it.
    pub fn is_plain(&self) -> bool {
        let is_plain = |entry: &EntryPoint| !entry.has_tls && !entry.redirects;
        self.beyond_labels.is_none() && self.entry_points.values().all(is_plain)
    }

    fn set_provider(&mut self, key: &[&str], value: &str) {
        match (key, arguments_of("Label", value).as_deref()) {
            (["exposedbydefault"], _) => self.needs_enabling = !value.eq_ignore_ascii_case("true"),
            (["constraints"], Some([key, value])) => {
                self.constraint = Some(((*key).to_owned(), (*value).to_owned()));
            }
            (["constraints"], _) => self.guard = Some("serves only some services"),
            (["defaultrule"], _) => self.beyond_labels = Some("makes rules of its own"),
            _ => {}
        }
    }

    fn set_entry(&mut self, name: &str, key: &[&str], value: &str, spec: &pb::ServiceSpec) {
        let entry = self.entry_points.entry(name.to_owned()).or_default();
        match key {
            ["address"] => entry.is_public = is_public(value, spec),
            ["http", "middlewares"] => {
                entry.middlewares.extend(value.split(',').map(|name| name.trim().to_owned()));
            }
            ["http", "redirections", ..] => entry.redirects = true,
            ["http", "tls", "options"] if value != "default" => {
                entry.guard = Some("has options for TLS");
            }
            ["http", "tls", ..] => entry.has_tls |= !value.eq_ignore_ascii_case("false"),
            ["asdefault"] if !value.eq_ignore_ascii_case("false") => {
                entry.is_default = true;
                // Routers without entry points of their own are then not public.
                if !["web", "websecure", "http", "https"].contains(&name) {
                    self.beyond_labels = Some("has a default entry point of its own");
                }
            }
            _ => {}
        }
    }

    /// Traefik 1: `Name:https Address::443 TLS`.
    fn set_first_entry(&mut self, text: &str, spec: &pb::ServiceSpec) {
        let (mut name, mut entry) = (String::new(), EntryPoint::default());
        for word in text.to_ascii_lowercase().split_whitespace() {
            match word.split_once(':').unwrap_or((word, "")) {
                ("name", value) => value.clone_into(&mut name),
                ("address", value) => entry.is_public = is_public(value, spec),
                ("tls", _) => entry.has_tls = true,
                ("redirect.entrypoint", _) => entry.redirects = true,
                ("compress" | "redirect.permanent", _) => {}
                _ => entry.guard = Some("has entry points that do more than listen"),
            }
        }
        self.entry_points.insert(name, entry);
    }
}

pub fn is_public(address: &str, spec: &pb::ServiceSpec) -> bool {
    let Some((host, port)) = address.trim_end_matches("/tcp").rsplit_once(':') else {
        return false;
    };
    let mut published = spec.ports.iter().filter(|it| it.target.to_string() == port).peekable();
    let is_at_web_port = match published.peek() {
        Some(_) if spec.ports.iter().any(is_web_port) => published.any(is_web_port),
        // Beside an entry point that is published, one that is not serves only the inside.
        None if spec.ports.iter().any(is_web_port) => false,
        _ => ["80", "443"].contains(&port),
    };
    ["", "0.0.0.0", "[::]"].contains(&host) && is_at_web_port
}

/// Keys in lower case, from `--a.b=c`, `--a.b c` or, as Traefik reads them only without flags, `TRAEFIK_A_B=c`.
fn settings(container: &pb::ContainerSpec) -> Vec<(String, String)> {
    let mut all = Vec::new();
    let mut words = container.entrypoint.iter().chain(&container.args).peekable();
    while let Some(word) = words.next() {
        let Some(flag) = word.strip_prefix('-') else { continue };
        let (key, value) = flag.split_once('=').unwrap_or_else(|| {
            (flag, words.next_if(|next| !next.starts_with('-')).map_or("true", String::as_str))
        });
        all.push((key.trim_start_matches('-').to_ascii_lowercase(), value.to_owned()));
    }
    if !all.is_empty() {
        return all;
    }
    for variable in &container.env {
        if let Some((key, value)) =
            variable.strip_prefix("TRAEFIK_").and_then(|it| it.split_once('='))
        {
            all.push((key.replace('_', ".").to_ascii_lowercase(), value.to_owned()));
        }
    }
    all
}
