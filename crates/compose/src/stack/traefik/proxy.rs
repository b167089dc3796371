//! Parses the settings that affect all routers from the command line and environment of the file's Traefik service.

use std::collections::{BTreeMap, BTreeSet};

use cluster_model::spec::options::HOST_NETWORK;
use cluster_pb::types::v1 as pb;

use super::rule::call_arguments;
use super::unsupported;
use crate::stack::StackService;
use crate::stack::routes::is_web_port;

/// Path suffixes of Traefik's static configuration file, which overrides its command line, and of the directories in
/// which Traefik searches for that file.
const STATIC_CONFIG_PATHS: [&str; 6] =
    ["/etc/traefik", "/.config", "/.traefik", "/traefik.toml", "/traefik.yml", "/traefik.yaml"];

#[derive(Default)]
pub struct TraefikConfig {
    /// The reason, if any, why this Traefik is kept instead of being replaced by routes. Such a Traefik may do more
    /// than the labels specify, such as requiring a password.
    pub keep_reason: Option<&'static str>,
    /// Descriptions of the settings that routes do not support.
    pub unsupported_settings: Vec<String>,
    /// The entry points by name. Empty if the command line defines none.
    pub entry_points: BTreeMap<String, EntryPoint>,
    /// An access restriction that routes cannot reproduce. No router becomes a route then, even if the file sets
    /// `x-own-traefik: replace`.
    pub restriction: Option<&'static str>,
    /// Whether this is Traefik 1, if the command line reveals the version. Traefik 1 and later versions ignore each
    /// other's labels.
    pub is_v1: Option<bool>,
    /// The certificate resolvers whose DNS challenge the cluster's DNS hook replaces.
    dns_resolvers: BTreeSet<String>,
    /// The certificate resolver of an entry point, for routers that name none.
    default_resolver: String,
    requires_enable_label: bool,
    /// If set, Traefik serves only the services with this label.
    constraint: Option<(String, String)>,
}

#[derive(Clone, Default)]
pub struct EntryPoint {
    /// Whether clients reach the entry point on port 80 or 443.
    pub is_public: bool,
    pub has_tls: bool,
    /// Whether the entry point redirects all clients to another entry point.
    pub redirects: bool,
    /// Whether this is a default entry point. If defaults exist, a router that names no entry point uses only these.
    pub is_default: bool,
    /// Like [`TraefikConfig::restriction`], but only for the routers on this entry point.
    pub restriction: Option<&'static str>,
    /// Middlewares that run before the middlewares of each router on this entry point.
    pub middlewares: Vec<String>,
}

pub fn is_traefik(spec: &pb::ServiceSpec) -> bool {
    let image = container(spec).map_or("", |container| &container.image);
    let last = image.split('@').next().and_then(|name| name.rsplit('/').next());
    last.and_then(|last| last.split(':').next()) == Some("traefik")
}

pub fn uses_host_network(spec: &pb::ServiceSpec) -> bool {
    let options = container(spec).and_then(|container| container.options.as_ref());
    options.is_some_and(|options| options.networks.iter().any(|net| net.network == HOST_NETWORK))
}

fn container(spec: &pb::ServiceSpec) -> Option<&pb::ContainerSpec> {
    spec.task.as_ref()?.container.as_ref()
}

impl TraefikConfig {
    pub fn read(spec: &pb::ServiceSpec, has_dns_hook: bool) -> Self {
        let mut config = Self::default();
        let Some(container) = container(spec) else { return config };
        let mut default_entry_points = "http".to_owned();
        let mut settings = parse_settings(container);
        if has_dns_hook {
            settings.retain(|(key, value)| match key.split('.').collect::<Vec<_>>()[..] {
                ["certificatesresolvers", name, "acme", "dnschallenge", ..]
                    if !value.eq_ignore_ascii_case("false") =>
                {
                    config.dns_resolvers.insert(name.to_owned());
                    false
                }
                _ => true,
            });
        }
        config.unsupported_settings = unsupported::describe_settings(&settings, spec);
        for (key, value) in settings {
            let parts: Vec<&str> = key.split('.').collect();
            match parts[..] {
                ["providers", "docker" | "swarm", ref rest @ ..] | ["docker", ref rest @ ..] => {
                    config.is_v1 = Some(parts[0] == "docker");
                    config.set_provider(rest, &value);
                }
                ["entrypoints", name, ref rest @ ..] => {
                    config.set_entry_point(name, rest, &value, spec)
                }
                ["entrypoints"] => config.set_v1_entry_point(&value, spec),
                ["defaultentrypoints"] => default_entry_points = value.to_ascii_lowercase(),
                ["constraints"] => config.set_provider(&parts, &value),
                ["providers", "providersthrottleduration"] => {}
                ["providers" | "file" | "configfile" | "c" | "consul" | "etcd", ..] => {
                    config.keep_reason = Some("has settings outside the labels");
                }
                _ => {}
            }
        }
        for (name, entry) in &mut config.entry_points {
            let is_named = default_entry_points.split([',', ';']).any(|item| item.trim() == name);
            entry.is_default |= config.is_v1 == Some(true) && is_named;
        }
        let restriction =
            config.entry_points.values().find_map(|entry| entry.restriction).or(config.restriction);
        config.keep_reason = config.keep_reason.or(restriction);
        let files = container.options.iter().flat_map(|options| &options.files);
        let mut mount_targets =
            container.mounts.iter().map(|item| &item.target).chain(files.map(|item| &item.target));
        let is_static_config = |target: &String| {
            let path = format!("/{}", target.trim_matches('/'));
            STATIC_CONFIG_PATHS.iter().any(|suffix| path.ends_with(suffix))
        };
        if mount_targets.any(is_static_config) || config.is_v1.is_none() {
            config.keep_reason = Some("has settings outside the labels");
        } else if !spec.ports.iter().any(is_web_port) && !uses_host_network(spec) {
            config.keep_reason = Some("is not open to all on port 80 or 443");
        }
        config
    }

    /// Returns whether this Traefik would read the service's labels.
    pub fn reads_labels_of(&self, member: &StackService, is_enabled: Option<bool>) -> bool {
        let has_label = |(key, value): &(String, String)| {
            let on_container =
                container(&member.spec).and_then(|container| container.labels.get(key));
            [on_container, member.spec.labels.get(key)].contains(&Some(value))
        };
        is_enabled.unwrap_or(!self.requires_enable_label) && self.constraint.iter().all(has_label)
    }

    /// Returns whether a router with this certificate resolver gets its certificate through a DNS challenge.
    pub fn uses_dns_challenge(&self, resolver: Option<&str>) -> bool {
        self.dns_resolvers
            .contains(&resolver.unwrap_or(&self.default_resolver).to_ascii_lowercase())
    }

    /// Returns whether this Traefik is known to use plain HTTP for routers that do not request TLS.
    pub fn defaults_to_plain_http(&self) -> bool {
        let is_plain = |entry: &EntryPoint| !entry.has_tls && !entry.redirects;
        self.keep_reason.is_none() && self.entry_points.values().all(is_plain)
    }

    fn set_provider(&mut self, key: &[&str], value: &str) {
        match (key, call_arguments("Label", value).as_deref()) {
            (["exposedbydefault"], _) => {
                self.requires_enable_label = !value.eq_ignore_ascii_case("true")
            }
            (["constraints"], Some([key, value])) => {
                self.constraint = Some(((*key).to_owned(), (*value).to_owned()));
            }
            (["constraints"], _) => self.restriction = Some("serves only some services"),
            (["defaultrule"], _) => self.keep_reason = Some("makes rules of its own"),
            _ => {}
        }
    }

    fn set_entry_point(&mut self, name: &str, key: &[&str], value: &str, spec: &pb::ServiceSpec) {
        if key == ["http", "tls", "certresolver"] {
            value.clone_into(&mut self.default_resolver);
        }
        let entry = self.entry_points.entry(name.to_owned()).or_default();
        match key {
            ["address"] => entry.is_public = is_public(value, spec),
            ["http", "middlewares"] => {
                entry.middlewares.extend(value.split(',').map(|name| name.trim().to_owned()));
            }
            ["http", "redirections", ..] => entry.redirects = true,
            ["http", "tls", "options"] if value != "default" => {
                entry.restriction = Some("has options for TLS");
            }
            ["http", "tls", ..] => entry.has_tls |= !value.eq_ignore_ascii_case("false"),
            ["asdefault"] if !value.eq_ignore_ascii_case("false") => {
                entry.is_default = true;
                // A default entry point with an unconventional name may be private. All routers that name no entry
                // point would then be private too.
                if !["web", "websecure", "http", "https"].contains(&name) {
                    self.keep_reason = Some("has a default entry point of its own");
                }
            }
            _ => {}
        }
    }

    /// Parses a Traefik 1 entry point, such as `Name:https Address::443 TLS`.
    fn set_v1_entry_point(&mut self, text: &str, spec: &pb::ServiceSpec) {
        let (mut name, mut entry) = (String::new(), EntryPoint::default());
        for word in text.to_ascii_lowercase().split_whitespace() {
            match word.split_once(':').unwrap_or((word, "")) {
                ("name", value) => value.clone_into(&mut name),
                ("address", value) => entry.is_public = is_public(value, spec),
                ("tls", _) => entry.has_tls = true,
                ("redirect.entrypoint", _) => entry.redirects = true,
                ("compress" | "redirect.permanent", _) => {}
                _ => entry.restriction = Some("has entry points that do more than listen"),
            }
        }
        self.entry_points.insert(name, entry);
    }
}

/// Returns whether external clients reach an entry point with this listen address on port 80 or 443.
pub fn is_public(address: &str, spec: &pb::ServiceSpec) -> bool {
    let Some((host, port)) = address.trim_end_matches("/tcp").rsplit_once(':') else {
        return false;
    };
    let mut published =
        spec.ports.iter().filter(|port_spec| port_spec.target.to_string() == port).peekable();
    let is_at_web_port = match published.peek() {
        Some(_) if spec.ports.iter().any(is_web_port) => published.any(is_web_port),
        // If the service publishes port 80 or 443, an entry point on an unpublished port serves only internal clients.
        None if spec.ports.iter().any(is_web_port) => false,
        _ => ["80", "443"].contains(&port),
    };
    ["", "0.0.0.0", "[::]"].contains(&host) && is_at_web_port
}

/// Returns the settings, with lower-case keys, from `--a.b=c` and `--a.b c`. Like Traefik, reads `TRAEFIK_A_B=c` only
/// if there are no flags.
fn parse_settings(container: &pb::ContainerSpec) -> Vec<(String, String)> {
    let mut pairs = Vec::new();
    let mut words = container.entrypoint.iter().chain(&container.args).peekable();
    while let Some(word) = words.next() {
        let Some(flag) = word.strip_prefix('-') else { continue };
        let (key, value) = flag.split_once('=').unwrap_or_else(|| {
            (flag, words.next_if(|next| !next.starts_with('-')).map_or("true", String::as_str))
        });
        pairs.push((key.trim_start_matches('-').to_ascii_lowercase(), value.to_owned()));
    }
    if !pairs.is_empty() {
        return pairs;
    }
    for variable in &container.env {
        if let Some((key, value)) =
            variable.strip_prefix("TRAEFIK_").and_then(|rest| rest.split_once('='))
        {
            pairs.push((key.replace('_', ".").to_ascii_lowercase(), value.to_owned()));
        }
    }
    pairs
}
