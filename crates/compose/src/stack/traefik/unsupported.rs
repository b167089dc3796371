//! Settings of the file's own Traefik that would be lost if routes replaced it.
//!
//! Every setting counts unless it is known to be harmless, so that the flags of future releases are not dropped silently.

use cluster_model::ingress::AcmeSettings;
use cluster_pb::types::v1 as pb;

use super::proxy::{is_public, uses_host_network};
use crate::stack::routes::is_web_port;

/// Describes each such setting, with its replacement if there is one. Values are omitted, because they may be secret.
pub fn describe(settings: &[(String, String)], spec: &pb::ServiceSpec) -> Vec<String> {
    let mut found = Vec::new();
    for (key, value) in settings {
        let parts: Vec<&str> = key.split('.').collect();
        if !is_harmless(&parts, value, spec) {
            let advice = advice(&parts).map(|text| format!(" ({text})")).unwrap_or_default();
            found.push(format!("`--{key}`{advice}"));
        }
    }
    let publishes = |number| match uses_host_network(spec) {
        true => {
            settings.iter().filter_map(|(key, value)| entry_address(key, value)).any(|address| {
                is_public(address, spec)
                    && address.trim_end_matches("/tcp").ends_with(&format!(":{number}"))
            })
        }
        false => spec.ports.iter().any(|it| is_web_port(it) && it.published == number),
    };
    if publishes(443) && !publishes(80) {
        found.push("port 443 without port 80 (routes need port 80 for certificates)".to_owned());
    }
    found
}

/// Returns the address that a setting gives to an entry point.
fn entry_address<'a>(key: &str, value: &'a str) -> Option<&'a str> {
    match key.split('.').collect::<Vec<_>>()[..] {
        ["entrypoints", _, "address"] => Some(value),
        // Traefik 1 writes `Name:https Address::443 TLS`.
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
        // Visitors do not notice how Traefik is observed.
        ["accesslog" | "api" | "global" | "log" | "metrics" | "ping" | "pilot" | "tracing", ..]
        | ["entrypoints", _, "observability", ..]
        | ["experimental", "otlplogs"]
        // These only declare a name.
        | ["entrypoints" | "certificatesresolvers", _]
        // Traefik 1 has these names for the same purposes.
        | ["checknewversion" | "debug" | "loglevel" | "sendanonymoususage" | "traefiklog" | "web", ..]
        // `Proxy::read` evaluates these.
        | ["providers" | "docker" | "constraints" | "defaultentrypoints", ..]
        | ["entrypoints", _, "asdefault"]
        | ["entrypoints", _, "http", "middlewares" | "redirections" | "tls", ..]
        // Clients fall back to HTTP/2, and routes retry by themselves.
        | ["entrypoints", _, "http3", ..]
        | ["experimental", "http3"]
        | ["retry", ..] => true,
        // `Proxy::read` evaluates the other words of Traefik 1's entry points.
        ["entrypoints"] | ["entrypoints", _, "address"] => {
            !entry_address(&key.join("."), value).is_some_and(|it| is_published_at_other_port(it, spec))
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
    published.any(|it| Some(it.target) == port && ![80, 443].contains(&it.published))
}

fn advice(key: &[&str]) -> Option<&'static str> {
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
            "dnschallenge" => "routes need a public port 80, or `route cert`",
            _ => return None,
        },
        _ => return None,
    })
}
