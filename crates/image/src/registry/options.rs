//! Connection settings and credentials for registries.

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use super::credential_helper::CredentialHelper;

/// Registry connection settings, shared by all pulls of a worker.
#[derive(Debug, Clone)]
pub struct RegistryOptions {
    /// Registries that may use an untrusted certificate or plain HTTP. Registries on loopback addresses always may.
    pub insecure_registries: Vec<InsecureRegistry>,
    /// Mirrors that are tried before Docker Hub, in this order.
    pub mirrors: Vec<RegistryMirror>,
    /// Directories with per-registry certificates, in the layout of Docker's `certs.d`. The first directory that has an
    /// entry for a registry is used.
    pub cert_dirs: Vec<PathBuf>,
    /// Helpers that provide short-lived credentials, which take precedence over the credentials passed with a pull.
    pub credential_helpers: Vec<CredentialHelper>,
    /// Timeout for name resolution, TCP connect and TLS handshake together.
    pub connect_timeout: Duration,
    /// Maximum idle time while reading a response.
    pub read_timeout: Duration,
    /// Maximum wait for a blob response to start. Some caches fetch the whole blob before they respond.
    pub blob_timeout: Duration,
    /// Maximum number of layers that one pull fetches concurrently.
    pub parallel_layers: usize,
}

impl Default for RegistryOptions {
    fn default() -> Self {
        Self {
            insecure_registries: Vec::new(),
            mirrors: Vec::new(),
            cert_dirs: vec!["/etc/cluster/certs.d".into(), "/etc/docker/certs.d".into()],
            credential_helpers: Vec::new(),
            // An unresponsive name server alone delays the lookup by 5 s, and each unreachable address adds to that.
            connect_timeout: Duration::from_secs(30),
            read_timeout: Duration::from_secs(30),
            blob_timeout: Duration::from_secs(600),
            parallel_layers: 3,
        }
    }
}

/// Selects registries that may be used without a trusted certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InsecureRegistry {
    /// A single registry, as `HOST[:PORT]` appears in image references.
    Host(String),
    /// All registries whose address is in a CIDR block such as `10.0.0.0/8`.
    Cidr { address: IpAddr, prefix: u8 },
}

impl InsecureRegistry {
    pub(super) fn matches_host(&self, registry: &str) -> bool {
        matches!(self, Self::Host(host) if host == registry)
    }

    pub(super) fn contains_ip(&self, ip: IpAddr) -> bool {
        let Self::Cidr { address, prefix } = self else { return false };
        let (network, candidate, address_bits) = match (address, ip.to_canonical()) {
            (IpAddr::V4(a), IpAddr::V4(b)) => {
                (u128::from(a.to_bits()), u128::from(b.to_bits()), 32)
            }
            (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits(), b.to_bits(), 128),
            _ => return false,
        };
        // For a /0 prefix the shift can overflow; every address matches then.
        (network ^ candidate).checked_shr(address_bits - u32::from(*prefix)).unwrap_or(0) == 0
    }
}

impl FromStr for InsecureRegistry {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.contains("://") {
            return Err("leave out the scheme: use HOST[:PORT], or a block such as 10.0.0.0/8");
        }
        let Some((address, prefix)) = text.split_once('/') else {
            return if text.is_empty() || text.contains(char::is_whitespace) {
                Err("use HOST[:PORT], or a block such as 10.0.0.0/8")
            } else {
                Ok(Self::Host(text.to_owned()))
            };
        };
        const USAGE: &str = "a block is an address and the number of its fixed bits, as 10.0.0.0/8";
        let address: IpAddr = address.parse().map_err(|_| USAGE)?;
        let prefix: u8 = prefix.parse().map_err(|_| USAGE)?;
        let max_prefix = if address.is_ipv4() { 32 } else { 128 };
        if prefix > max_prefix { Err(USAGE) } else { Ok(Self::Cidr { address, prefix }) }
    }
}

/// A mirror of Docker Hub, which is tried first: `https://HOST[:PORT][/PATH]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegistryMirror {
    pub(super) url: String,
}

impl FromStr for RegistryMirror {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const USAGE: &str = "use https://HOST[:PORT][/PATH], or http:// for a mirror without TLS";
        let url = text.trim_end_matches('/');
        let rest = url.strip_prefix("https://").or(url.strip_prefix("http://")).ok_or(USAGE)?;
        if rest.is_empty() || rest.starts_with('/') || rest.contains(['?', '#', '@', ' ']) {
            Err(USAGE)
        } else {
            Ok(Self { url: url.to_owned() })
        }
    }
}

impl RegistryMirror {
    /// Returns the mirror's `HOST[:PORT]`.
    pub(super) fn host(&self) -> &str {
        let rest = self.url.split_once("://").map_or("", |(_, rest)| rest);
        rest.split('/').next().unwrap_or_default()
    }
}

/// Splits the registry part of an image reference into host and port.
pub(super) fn split_host(registry: &str) -> (&str, Option<u16>) {
    if let Some(v6) = registry.strip_prefix('[') {
        let (host, rest) = v6.split_once(']').unwrap_or((v6, ""));
        return (host, rest.strip_prefix(':').and_then(|p| p.parse().ok()));
    }
    match registry.split_once(':') {
        Some((host, port)) => (host, port.parse().ok()),
        None => (registry, None),
    }
}

pub(super) fn is_loopback(registry: &str) -> bool {
    let (host, _) = split_host(registry);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// Credentials for one registry. The `Debug` output redacts them.
#[derive(Clone, PartialEq, Eq, Hash)]
pub enum RegistryCredentials {
    Basic {
        username: String,
        password: String,
    },
    /// A refresh token that each pull exchanges for a short-lived access token. `docker login` stores it for registries
    /// that issue one.
    IdentityToken(String),
    /// A bearer token that is sent to the registry unchanged.
    RegistryToken(String),
}

impl fmt::Debug for RegistryCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Basic { .. } => "Auth::Basic(redacted)",
            Self::IdentityToken(_) => "Auth::IdentityToken(redacted)",
            Self::RegistryToken(_) => "Auth::RegistryToken(redacted)",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn insecure_registry_matches_hosts_and_cidrs() {
        let insecure = |text: &str| text.parse::<InsecureRegistry>().unwrap();
        assert!(insecure("r.example:5000").matches_host("r.example:5000"));
        assert!(!insecure("r.example").matches_host("r.example:5000"));
        for (block, inside, outside) in [
            ("10.0.0.0/8", "10.255.0.1", "11.0.0.1"),
            ("192.168.7.1/32", "192.168.7.1", "192.168.7.2"),
            ("fd00::/8", "fd12::1", "fe80::1"),
        ] {
            assert!(insecure(block).contains_ip(inside.parse().unwrap()), "{block}");
            assert!(!insecure(block).contains_ip(outside.parse().unwrap()), "{block}");
        }
        assert!(insecure("0.0.0.0/0").contains_ip("8.8.8.8".parse().unwrap()));
        for bad in ["", "http://r.example", "10.0.0.0/33", "x/8", "a b"] {
            assert!(bad.parse::<InsecureRegistry>().is_err(), "{bad}");
        }
    }

    #[test]
    fn mirror_accepts_docker_style_urls() {
        for (url, host) in [
            ("https://m.example:5000", "m.example:5000"),
            ("https://m.example/artifactory/api/docker/hub", "m.example"),
        ] {
            let mirror: RegistryMirror = format!("{url}/").parse().unwrap();
            assert_eq!((mirror.url.as_str(), mirror.host()), (url, host));
        }
        for bad in [
            "m.example",
            "https://",
            "https:///x",
            "https://u@m.example",
            "https://m.example/?ns=x",
            "ftp://m.example",
        ] {
            assert!(bad.parse::<RegistryMirror>().is_err(), "{bad}");
        }
    }

    #[test]
    fn debug_output_redacts_credentials() {
        let auth = RegistryCredentials::Basic { username: "u".into(), password: "secret".into() };
        assert!(!format!("{auth:?}").contains("secret"));
    }
}
