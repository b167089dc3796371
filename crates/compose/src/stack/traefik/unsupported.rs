//! Finds the settings of the file's Traefik service that would be lost if routes replaced it.
//!
//! A setting counts as unsupported unless it is known to be harmless, so that flags of future Traefik releases are not
//! dropped silently.

use cluster_model::ingress::AcmeSettings;
use cluster_pb::types::v1 as pb;

use super::proxy::{is_public, uses_host_network};
use crate::stack::routes::is_web_port;

/// Describes each unsupported setting, with its replacement if there is one. Values are omitted, because they may be
/// secret.
pub fn describe_settings(settings: &[(String, String)], spec: &pb::ServiceSpec) -> Vec<String> {
    let mut descriptions = Vec::new();
    for (key, value) in settings {
        let parts: Vec<&str> = key.split('.').collect();
        if !is_harmless(&parts, value, spec) {
            let hint =
                replacement_hint(&parts).map(|text| format!(" ({text})")).unwrap_or_default();
            descriptions.push(format!("`--{key}`{hint}"));
        }
    }
    let publishes_port = |number| {
        if uses_host_network(spec) {
            settings.iter().filter_map(|(key, value)| entry_address(key, value)).any(|address| {
                is_public(address, spec)
                    && address.trim_end_matches("/tcp").ends_with(&format!(":{number}"))
            })
        } else {
            spec.ports.iter().any(|port| is_web_port(port) && port.published == number)
        }
    };
    if publishes_port(443) && !publishes_port(80) {
        descriptions
            .push("port 443 without port 80 (routes need port 80 for certificates)".to_owned());
    }
    descriptions
}

/// Returns the entry point address that a setting defines, if any.
fn entry_address<'a>(key: &str, value: &'a str) -> Option<&'a str> {
    match key.split('.').collect::<Vec<_>>()[..] {
        ["entrypoints", _, "address"] => Some(value),
        // The Traefik 1 syntax is `Name:https Address::443 TLS`.
        ["entrypoints"] => {
            let mut words = value.split_whitespace().filter_map(|word| word.split_once(':'));
            words.find(|(name, _)| name.eq_ignore_ascii_case("address")).map(|(_, address)| address)
        }
        _ => None,
    }
}

fn is_harmless(key: &[&str], value: &str, spec: &pb::ServiceSpec) -> bool {
    let is_off = value.eq_ignore_ascii_case("false");
    match key {
        // Observability settings do not affect clients.
        ["accesslog" | "api" | "global" | "log" | "metrics" | "ping" | "pilot" | "tracing", ..]
        | ["entrypoints", _, "observability", ..]
        | ["experimental", "otlplogs"]
        // These settings only declare a name.
        | ["entrypoints" | "certificatesresolvers", _]
        // These are the Traefik 1 names of the observability settings.
        | ["checknewversion" | "debug" | "loglevel" | "sendanonymoususage" | "traefiklog" | "web", ..]
        // `TraefikConfig::read` evaluates these settings.
        | ["providers" | "docker" | "constraints" | "defaultentrypoints", ..]
        | ["entrypoints", _, "asdefault"]
        | ["entrypoints", _, "http", "middlewares" | "redirections" | "tls", ..]
        // HTTP/3 and retries need no equivalent: clients fall back to HTTP/2, and routes retry automatically.
        | ["entrypoints", _, "http3", ..]
        | ["experimental", "http3"]
        | ["retry", ..] => true,
        // `TraefikConfig::read` evaluates the other options of Traefik 1 entry points.
        ["entrypoints"] | ["entrypoints", _, "address"] => {
            !entry_address(&key.join("."), value).is_some_and(|address| is_published_at_other_port(address, spec))
        }
        ["entrypoints", _, "forwardedheaders" | "proxyprotocol", "insecure"]
        | ["serverstransport", "insecureskipverify"] => is_off,
        ["certificatesresolvers", _, "acme", rest @ ..] | ["acme", rest @ ..] => match rest {
            []
            | ["email" | "storage" | "httpchallenge" | "tlschallenge", ..]
            | ["acmelogging" | "entrypoint" | "onhostrule"] => true,
            ["caserver"] => value == AcmeSettings::default().directory_url(),
            ["dnschallenge"] => is_off,
            _ => false,
        },
        _ => false,
    }
}

fn is_published_at_other_port(address: &str, spec: &pb::ServiceSpec) -> bool {
    let port = address.split('/').next().and_then(|address| address.rsplit(':').next());
    let port = port.and_then(|port| port.parse().ok());
    if uses_host_network(spec) {
        return !matches!(port, Some(80 | 443));
    }
    let host_ports = spec.task.iter().flat_map(|task| &task.host_ports);
    let mut published = spec.ports.iter().chain(host_ports);
    published.any(|mapping| Some(mapping.target) == port && ![80, 443].contains(&mapping.published))
}

fn replacement_hint(key: &[&str]) -> Option<&'static str> {
    Some(match key {
        ["entrypoints"] | ["entrypoints", _, "address"] => "routes serve only ports 80 and 443",
        ["entrypoints", _, "proxyprotocol", ..] => {
            "for routes, use `cluster update --proxy-protocol on`"
        }
        ["entrypoints", _, "forwardedheaders", ..] => {
            "for routes, use `cluster update --trusted-proxy`"
        }
        ["certificatesresolvers", _, "acme", name, ..] | ["acme", name, ..] => match *name {
            "caserver" => "for routes, use `cluster update --acme-directory`",
            "cacertificates" => "for routes, use `cluster update --acme-ca`",
            "eab" => "for routes, use `cluster update --acme-eab`",
            "profile" => "for routes, use `cluster update --acme-profile`",
            "dnschallenge" => "for routes, use `cluster update --acme-dns-url`",
            _ => return None,
        },
        _ => return None,
    })
}
