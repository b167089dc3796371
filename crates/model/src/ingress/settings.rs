//! The ingress settings, which apply to all routes of a cluster.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::Route;
use super::dns::{DnsSettings, DnsSettingsChange};
use crate::cluster::Secret;
use crate::constraint::Constraint;
use crate::format::since;
use crate::is_default;

const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";
pub(super) const LETS_ENCRYPT_STAGING: &str =
    "https://acme-staging-v02.api.letsencrypt.org/directory";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct IngressSettings {
    /// Address ranges of proxies whose `X-Forwarded-*` headers are kept.
    pub trusted_proxies: Vec<IpNet>,
    /// Connections from trusted proxies begin with a PROXY header.
    pub proxy_protocol: bool,
    /// Constraints that select the workers that serve routes and receive their private keys.
    pub nodes: Vec<Constraint>,
    pub acme: AcmeSettings,
    /// The route of the shared console, which is off without one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub console: Option<Route>,
    #[serde(default, skip_serializing_if = "crate::is_default", with = "since::v0_5")]
    pub dns: DnsSettings,
    /// The route through which clients reach the managers on port 443, which is off without one.
    #[serde(default, skip_serializing_if = "crate::is_default", with = "since::v0_5")]
    pub api: Option<Route>,
}

/// Settings of the ACME client. An empty field means its default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AcmeSettings {
    /// The URL of the ACME directory, or `staging`.
    pub directory: String,
    pub email: String,
    /// The name of the certificate profile that orders request from the CA.
    pub profile: String,
    /// The CA that signed the TLS certificate of the ACME server itself.
    pub ca_pem: String,
    pub binding: Option<AcmeBinding>,
    #[serde(skip_serializing_if = "is_default")]
    pub dns: AcmeDnsSettings,
}

/// Settings of DNS challenges. An empty field is not set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AcmeDnsSettings {
    /// The base URL of the *DNS hook*, the user's HTTP service that creates and removes TXT records.
    pub hook_url: String,
    /// The name of the secret with the hook's HTTP headers.
    pub header_secret: String,
    /// The recursive resolver that replaces the leader's own, as `IP` or `IP:PORT`.
    pub resolver: String,
}

impl AcmeDnsSettings {
    pub fn has_hook(&self) -> bool {
        !self.hook_url.is_empty()
    }

    pub fn resolver_address(&self) -> Option<SocketAddr> {
        let without_port = || self.resolver.parse().ok().map(|ip: IpAddr| (ip, 53).into());
        self.resolver.parse().ok().or_else(without_port)
    }
}

impl AcmeSettings {
    pub fn directory_url(&self) -> &str {
        match self.directory.as_str() {
            "" => LETS_ENCRYPT,
            "staging" => LETS_ENCRYPT_STAGING,
            url => url,
        }
    }
}

/// External account binding, RFC 8555 section 7.3.4.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeBinding {
    pub key_id: String,
    /// The MAC key in base64url, as CAs provide it.
    pub hmac_key: Secret,
}

/// A partial update. Fields that are `None` keep their value, so two users who change different settings do not
/// overwrite each other's changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct IngressSettingsChange {
    pub trusted_proxies: Option<Vec<IpNet>>,
    pub proxy_protocol: Option<bool>,
    pub nodes: Option<Vec<Constraint>>,
    pub acme_directory: Option<String>,
    pub acme_email: Option<String>,
    pub acme_profile: Option<String>,
    pub acme_ca_pem: Option<String>,
    /// A binding with an empty key id removes the current binding.
    pub acme_binding: Option<AcmeBinding>,
    /// A route with an empty host turns the shared console off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub console: Option<Route>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub acme_dns_url: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub acme_dns_secret: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub acme_dns_resolver: Option<String>,
    #[serde(default, skip_serializing_if = "crate::is_default", with = "since::v0_5")]
    pub dns: DnsSettingsChange,
    /// A route with an empty host turns the API host off.
    #[serde(default, skip_serializing_if = "crate::is_default", with = "since::v0_5")]
    pub api: Option<Route>,
}

impl IngressSettings {
    /// Returns the routes that lead to the managers: those of the shared console and of the API host.
    pub fn manager_routes(&self) -> impl Iterator<Item = &Route> {
        self.console.iter().chain(&self.api)
    }

    /// Whether the cluster can create the TXT record of a DNS-01 challenge for this host.
    pub fn can_write_challenge(&self, host: &str) -> bool {
        self.acme.dns.has_hook() || self.dns.cloudflare_zone_of(host).is_some()
    }

    pub fn with_change(&self, change: &IngressSettingsChange) -> Self {
        let (old, new) = (self.clone(), change.clone());
        Self {
            trusted_proxies: new.trusted_proxies.unwrap_or(old.trusted_proxies),
            proxy_protocol: new.proxy_protocol.unwrap_or(old.proxy_protocol),
            nodes: new.nodes.unwrap_or(old.nodes),
            console: new.console.or(old.console).filter(|route| !route.host.is_empty()),
            api: new.api.or(old.api).filter(|route| !route.host.is_empty()),
            dns: old.dns.with_change(new.dns),
            acme: AcmeSettings {
                directory: new.acme_directory.unwrap_or(old.acme.directory),
                email: new.acme_email.unwrap_or(old.acme.email),
                profile: new.acme_profile.unwrap_or(old.acme.profile),
                ca_pem: new.acme_ca_pem.unwrap_or(old.acme.ca_pem),
                binding: new
                    .acme_binding
                    .or(old.acme.binding)
                    .filter(|binding| !binding.key_id.is_empty()),
                dns: AcmeDnsSettings {
                    hook_url: new.acme_dns_url.unwrap_or(old.acme.dns.hook_url),
                    header_secret: new.acme_dns_secret.unwrap_or(old.acme.dns.header_secret),
                    resolver: new.acme_dns_resolver.unwrap_or(old.acme.dns.resolver),
                },
            },
        }
    }
}
