//! The flags of `cluster update` that apply to all routes.

use std::path::{Path, PathBuf};

use cluster_client::{Client, Error};
use cluster_pb::control::v1::dns_settings_change::Zones;
use cluster_pb::control::v1::update_ingress_settings_request::List;
use cluster_pb::control::v1::{AcmeBinding, DnsSettingsChange, UpdateIngressSettingsRequest};
use cluster_pb::types::v1::Route;
use cluster_values::constraint::constraint;
use cluster_values::route::{host, ip_range, route};
use cluster_wire::error::text_after_field;

use crate::flags::{bool_parser, read_pem, read_text_file};

/// The flag value that clears a list or resets a setting.
const NONE: &str = "none";

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Routes")]
pub struct IngressSettingsArgs {
    /// Keep the X-Forwarded headers of proxies in this address range; may be repeated, and replaces the list
    #[arg(long, value_name = "CIDR|none", value_parser = |text: &str| parse_or_none(text, ip_range))]
    trusted_proxy: Vec<String>,

    /// Whether connections from trusted proxies begin with a PROXY header
    #[arg(
        long,
        value_name = "on|off",
        value_parser = bool_parser(),
        ignore_case = true,
        hide_possible_values = true
    )]
    proxy_protocol: Option<bool>,

    /// Only workers that match serve routes and get their keys; may be repeated, and replaces the list
    #[arg(long, value_name = "CONSTRAINT|none", value_parser = |text: &str| parse_or_none(text, constraint))]
    ingress_nodes: Vec<String>,

    /// Serve the shared console under this host name; it takes the keys tls=, dns= and allow= of routes
    #[arg(long, value_name = "HOST|none", value_parser = |text: &str| if text == NONE { Ok(Route::default()) } else { route(text) })]
    console: Option<Route>,

    /// Let clients and CI jobs reach the managers through this host name on port 443; it takes the same keys as --console
    #[arg(long, value_name = "HOST|none", value_parser = |text: &str| if text == NONE { Ok(Route::default()) } else { route(text) })]
    api_host: Option<Route>,

    /// ACME server that issues certificates; staging and production (the default) are Let's Encrypt's servers
    #[arg(long, value_name = "URL|staging|production")]
    acme_directory: Option<String>,

    /// CA that signed the ACME server's own certificate, in PEM
    #[arg(long, value_name = "FILE|none")]
    acme_ca: Option<PathBuf>,

    /// External account binding: the key's id, and a file with the HMAC key
    #[arg(long, value_name = "KID:FILE|none", value_parser = parse_binding)]
    acme_eab: Option<(String, PathBuf)>,

    /// Contact address of the ACME account
    #[arg(long, value_name = "ADDRESS|none")]
    acme_email: Option<String>,

    /// Kind of certificate to ask the ACME server for, such as shortlived
    #[arg(long, value_name = "PROFILE|none")]
    acme_profile: Option<String>,

    /// DNS hook for wildcards and tls=dns: the leader posts TXT records to URL/present and URL/cleanup
    #[arg(long, value_name = "URL|none")]
    acme_dns_url: Option<String>,

    /// Secret with HTTP headers for the DNS hook, one `Name: value` on each line
    #[arg(long, value_name = "SECRET|none")]
    acme_dns_secret: Option<String>,

    /// Resolver through which the leader checks TXT records (default: its own)
    #[arg(long, value_name = "IP[:PORT]|none")]
    acme_dns_resolver: Option<String>,

    /// Keep the DNS records of routed hosts on the servers that work; hook: the leader posts them to URL/servers of
    /// --acme-dns-url
    #[arg(long, value_name = "PROVIDER", value_parser = ["cloudflare", "hook", "none"])]
    dns_provider: Option<String>,

    /// Secret with Cloudflare's API token
    #[arg(long, value_name = "SECRET|none")]
    dns_secret: Option<String>,

    /// Domain whose routed hosts get records; may be repeated, and replaces the list
    #[arg(long, value_name = "DOMAIN|none", value_delimiter = ',', value_parser = |text: &str| parse_or_none(text, host))]
    dns_zone: Vec<String>,

    /// Address of a mock of Cloudflare's API
    #[arg(long, value_name = "URL|none", hide = true)]
    dns_api_url: Option<String>,
}

impl IngressSettingsArgs {
    /// Builds the update request, or returns `None` if no flag is set.
    pub fn to_request(&self) -> Result<Option<UpdateIngressSettingsRequest>, Error> {
        let empty_if = |text: &Option<String>, default: &str| {
            text.clone().map(|text| if text == default { String::new() } else { text })
        };
        let acme_ca = self.acme_ca.as_ref().map(|file| {
            if file == Path::new(NONE) {
                Ok(String::new())
            } else {
                read_pem("--acme-ca", file, "CERTIFICATE")
            }
        });
        let acme_eab = self.acme_eab.as_ref().map(|(key_id, file)| match key_id.as_str() {
            "" => Ok(AcmeBinding::default()),
            _ => read_text_file("--acme-eab", file)
                .map(|key| AcmeBinding { key_id: key_id.clone(), hmac_key: key.trim().into() }),
        });
        let dns = DnsSettingsChange {
            provider: self.dns_provider.clone(),
            secret: empty_if(&self.dns_secret, NONE),
            zones: to_list_update("--dns-zone", &self.dns_zone)?
                .map(|list| Zones { names: list.items }),
            api_url: empty_if(&self.dns_api_url, NONE),
        };
        let request = UpdateIngressSettingsRequest {
            dns: (dns != DnsSettingsChange::default()).then_some(dns),
            trusted_proxies: to_list_update("--trusted-proxy", &self.trusted_proxy)?,
            proxy_protocol: self.proxy_protocol,
            nodes: to_list_update("--ingress-nodes", &self.ingress_nodes)?,
            acme_directory: empty_if(&self.acme_directory, "production"),
            acme_email: empty_if(&self.acme_email, NONE),
            acme_profile: empty_if(&self.acme_profile, NONE),
            acme_dns_url: empty_if(&self.acme_dns_url, NONE),
            acme_dns_secret: empty_if(&self.acme_dns_secret, NONE),
            acme_dns_resolver: empty_if(&self.acme_dns_resolver, NONE),
            acme_ca: acme_ca.transpose()?,
            acme_eab: acme_eab.transpose()?,
            console: self.console.clone(),
            api: self.api_host.clone(),
        };
        Ok((request != UpdateIngressSettingsRequest::default()).then_some(request))
    }
}

/// Rewrites a manager's validation error to name the flag instead of the request field.
pub fn with_flag_name(client: &Client, error: Error) -> Error {
    let Some(field) = client.rejected_field() else { return error };
    let flag = match field.split(['.', '[']).next().unwrap_or_default() {
        "trusted_proxies" => "trusted-proxy".to_owned(),
        "header_secret" => "acme-dns-secret".to_owned(),
        "nodes" => "ingress-nodes".to_owned(),
        field => field.replace('_', "-"),
    };
    Error { message: format!("--{flag}{}", text_after_field(&error.message, field)), ..error }
}

fn parse_or_none(text: &str, parse: fn(&str) -> Result<String, String>) -> Result<String, String> {
    if text == NONE { Ok(NONE.to_owned()) } else { parse(text) }
}

/// Converts the values of a repeated flag. Returns `None` if the flag is absent, and an empty list for `none`.
fn to_list_update(flag: &str, values: &[String]) -> Result<Option<List>, Error> {
    match values {
        [] => Ok(None),
        [only] if only == NONE => Ok(Some(List::default())),
        _ if values.iter().any(|item| item == NONE) => {
            Err(Error::usage(format!("{flag}: `none` empties the list, so it stands alone")))
        }
        _ => Ok(Some(List { items: values.to_vec() })),
    }
}

/// Parses `KID:FILE` at the last colon, because the key id may be a URL. `none` yields an empty id, which removes the
/// binding.
fn parse_binding(text: &str) -> Result<(String, PathBuf), String> {
    match text.rsplit_once(':') {
        Some((id, file)) if !id.is_empty() && !file.is_empty() => Ok((id.into(), file.into())),
        None if text == NONE => Ok(Default::default()),
        _ => Err("write the key's id and a file with the key, such as kid-1:./hmac.txt".into()),
    }
}
