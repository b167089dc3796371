//! Log targets: the external destinations to which workers forward the logs of selected services.

mod address;

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::cluster::Secret;
use crate::service::Service;
use crate::spec::{PortSpec, TransportProtocol};
use crate::state::State;
use crate::validate::{self, ValidationError};
pub use address::{LogTargetAddress, LogTargetFormat};

/// Maximum number of log targets. Every worker reads all logs once for each target.
pub const TARGETS_MAX: usize = 8;
pub const CA_BYTES_MAX: usize = 64 << 10;
const HEADER_BYTES_MAX: usize = 16 << 10;
const PATTERNS_MAX: usize = 100;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogTarget {
    /// The log index at which the target was created.
    pub id: u64,
    pub created_at_ms: u64,
    /// Whether the URL's host was the name of a service when the target was created. The value is never recomputed: if
    /// it were, the name of a removed service would be resolved through DNS, and the logs could go to another host.
    pub is_service: bool,
    pub spec: LogTargetSpec,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogTargetSpec {
    pub url: Secret,
    pub filter: LogTargetFilter,
    /// The name of a secret that contains HTTP headers; see [`parse_headers`].
    pub header_secret: Option<String>,
    /// CA certificates in PEM, which are trusted instead of the host's CAs.
    pub ca: Option<String>,
}

/// Selects the services whose logs are forwarded. Each entry is a name, or a prefix followed by `*`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LogTargetFilter {
    pub services: Vec<String>,
    pub stacks: Vec<String>,
    pub excluded: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LogTargetChange {
    Create { name: String, spec: Box<LogTargetSpec> },
    Remove { name: String },
}

impl LogTargetSpec {
    /// Runs all checks that do not need the cluster state, and returns the parsed URL.
    pub fn check(&self) -> Result<LogTargetAddress, ValidationError> {
        let address = LogTargetAddress::parse(self.url.expose())
            .map_err(|problem| invalid("url", problem))?;
        self.filter.check()?;
        if self.header_secret.is_some() && address.format == LogTargetFormat::Syslog {
            return Err(invalid("header_secret", "syslog has no headers; leave it out"));
        }
        match &self.ca {
            Some(_) if !address.is_tls => {
                Err(invalid("ca", "plain http has no certificates; use https, or leave it out"))
            }
            Some(ca) if ca.len() > CA_BYTES_MAX => {
                Err(invalid("ca", format!("is longer than {} KiB", CA_BYTES_MAX >> 10)))
            }
            _ => Ok(address),
        }
    }
}

impl LogTarget {
    pub fn address(&self) -> Option<LogTargetAddress> {
        LogTargetAddress::parse(self.spec.url.expose()).ok()
    }

    /// Returns the names of the services that receive this target's log lines. A receiver may log the lines that it
    /// receives, so forwarding a receiver's own logs could cause an endless loop.
    pub fn receiver_services(&self, state: &State) -> Vec<String> {
        let Some(LogTargetAddress { host, port, .. }) = self.address() else { return Vec::new() };
        if self.is_service {
            return vec![host];
        }
        let host_is_node = host == "localhost"
            || host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
            || state.nodes().any(|node| node.description.address == host || node.name == host);
        let is_receiver = |service: &&Service| {
            let is_routed = service.routes().iter().any(|route| route.host == host);
            let mut ports = tcp_ports(service);
            is_routed && matches!(port, 80 | 443)
                || host_is_node && ports.any(|port_spec| port_spec.published == port)
        };
        state.services().filter(is_receiver).map(|service| service.spec.name.clone()).collect()
    }
}

/// Treats `address.host` as the name of a service, and returns the published TCP port that maps to its container port
/// `address.port`.
pub fn published_port(state: &State, address: &LogTargetAddress) -> Option<u16> {
    let service = state.service(state.service_named(&address.host)?)?;
    let mut ports = service.ports.iter().filter(|port| port.protocol == TransportProtocol::Tcp);
    ports.find(|port| port.target == address.port).map(|port| port.published)
}

fn tcp_ports(service: &Service) -> impl Iterator<Item = &PortSpec> {
    let ports = service.ports.iter().chain(&service.spec.task.host_ports);
    ports.filter(|port| port.protocol == TransportProtocol::Tcp)
}

impl LogTargetFilter {
    /// Whether the filter selects a service. `stack` is empty if the service belongs to no stack.
    pub fn selects(&self, service: &str, stack: &str) -> bool {
        let matches_any = |patterns: &[String], name: &str| {
            patterns.iter().any(|pattern| match pattern.strip_suffix('*') {
                Some(prefix) => !name.is_empty() && name.starts_with(prefix),
                None => name == pattern,
            })
        };
        let selects_all = self.services.is_empty() && self.stacks.is_empty();
        (selects_all || matches_any(&self.services, service) || matches_any(&self.stacks, stack))
            && !matches_any(&self.excluded, service)
    }

    fn check(&self) -> Result<(), ValidationError> {
        let Self { services, stacks, excluded } = self;
        for (field, patterns) in [("service", services), ("stack", stacks), ("exclude", excluded)] {
            if patterns.len() > PATTERNS_MAX {
                return Err(invalid(field, format!("give at most {PATTERNS_MAX} names")));
            }
            for pattern in patterns {
                let sample_name = pattern.strip_suffix('*').map(|prefix| format!("{prefix}x"));
                if validate::name(field, sample_name.as_ref().unwrap_or(pattern)).is_err() {
                    return Err(invalid(field, "use a name, or the start of one and `*`"));
                }
            }
        }
        Ok(())
    }
}

/// Parses the names and values of the HTTP headers in a secret. Errors never quote the secret's content.
pub fn parse_headers(secret: &[u8]) -> Result<Vec<(&str, &str)>, String> {
    if secret.len() > HEADER_BYTES_MAX {
        return Err(format!("is longer than {} KiB", HEADER_BYTES_MAX >> 10));
    }
    let text = std::str::from_utf8(secret).map_err(|_| "is no text")?;
    let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    let is_value_byte = |byte: u8| byte == b' ' || byte.is_ascii_graphic();
    let mut headers = Vec::new();
    for (line, line_number) in text.lines().zip(1..).filter(|(line, _)| !line.trim().is_empty()) {
        let (name, value) = line.split_once(':').unwrap_or_default();
        let value = value.trim();
        if name.is_empty() || !name.bytes().all(is_name_byte) || !value.bytes().all(is_value_byte) {
            return Err(format!(
                "has no header in line {line_number}; write `Name: value`, such as `Authorization: Bearer TOKEN`"
            ));
        }
        headers.push((name, value));
    }
    Ok(headers)
}

pub(crate) fn invalid(field: &str, problem: impl Into<String>) -> ValidationError {
    ValidationError { field: field.to_owned(), problem: problem.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_selects_by_service_or_stack() {
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        assert!(LogTargetFilter::default().selects("web", ""));
        let filter = LogTargetFilter {
            services: names(&["web", "backup-*"]),
            stacks: names(&["shop"]),
            excluded: names(&["shop_db*"]),
        };
        assert_eq!(filter.check(), Ok(()));
        for (service, stack) in [("web", ""), ("backup-17", ""), ("shop_api", "shop")] {
            assert!(filter.selects(service, stack), "{service}");
        }
        for (service, stack) in [("web2", ""), ("shop_db", "shop"), ("api", "shop2")] {
            assert!(!filter.selects(service, stack), "{service}");
        }
        assert!(
            !LogTargetFilter { stacks: names(&["*"]), ..LogTargetFilter::default() }
                .selects("web", "")
        );
        for bad in ["", "*web", "a,b", "stack=shop"] {
            assert!(
                LogTargetFilter { services: names(&[bad]), ..LogTargetFilter::default() }
                    .check()
                    .is_err()
            );
        }
    }

    #[test]
    fn headers_are_parsed_and_errors_hide_content() {
        let parsed = parse_headers(b"Authorization: Basic YTpi\r\n\nX-Scope-OrgID:a:b\n");
        assert_eq!(parsed.unwrap(), [("Authorization", "Basic YTpi"), ("X-Scope-OrgID", "a:b")]);
        for bad in ["s3cret", "Bearer s3cret: x", "A: s3cret\u{7}", ": s3cret"] {
            let error = parse_headers(bad.as_bytes()).unwrap_err();
            assert!(error.contains("line 1") && !error.contains("s3cret"), "{error}");
        }
    }
}
