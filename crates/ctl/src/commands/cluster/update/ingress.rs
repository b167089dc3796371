//! The flags of `cluster update` that hold for all routes.

use std::path::{Path, PathBuf};

use cluster_client::Error;
use cluster_pb::control::v1::update_ingress_settings_request::List;
use cluster_pb::control::v1::{AcmeBinding, UpdateIngressSettingsRequest};
use cluster_values::constraint::constraint;
use cluster_values::route::range;
use cluster_wire::error::split_field;

use crate::flags::{pem, switch, text_file};

/// Empties a list, or resets a setting.
const NONE: &str = "none";

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Routes")]
pub struct Ingress {
    /// Keep the X-Forwarded headers of proxies in this address range; may be repeated, and replaces the list
    #[arg(long, value_name = "CIDR|none", value_parser = |text: &str| or_none(text, range))]
    trusted_proxy: Vec<String>,

    /// Whether connections from trusted proxies begin with a PROXY header
    #[arg(
        long,
        value_name = "on|off",
        value_parser = switch(),
        ignore_case = true,
        hide_possible_values = true
    )]
    proxy_protocol: Option<bool>,

    /// Only workers that match serve routes and get their keys; may be repeated, and replaces the list
    #[arg(long, value_name = "CONSTRAINT|none", value_parser = |text: &str| or_none(text, constraint))]
    ingress_nodes: Vec<String>,

    /// ACME server that issues certificates; staging and production (the default) are those of Let's Encrypt
    #[arg(long, value_name = "URL|staging|production")]
    acme_directory: Option<String>,

    /// CA that signed the ACME server's own certificate, in PEM
    #[arg(long, value_name = "FILE|none")]
    acme_ca: Option<PathBuf>,

    /// External account binding: the key's id, and a file with the HMAC key
    #[arg(long, value_name = "KID:FILE|none", value_parser = binding)]
    acme_eab: Option<(String, PathBuf)>,

    /// Contact address of the ACME account
    #[arg(long, value_name = "ADDRESS|none")]
    acme_email: Option<String>,

    /// Kind of certificate to ask the ACME server for, such as shortlived
    #[arg(long, value_name = "PROFILE|none")]
    acme_profile: Option<String>,
}

impl Ingress {
    /// None: no flag is given.
    pub fn request(&self) -> Result<Option<UpdateIngressSettingsRequest>, Error> {
        let unless = |text: &Option<String>, default: &str| {
            text.clone().map(|text| if text == default { String::new() } else { text })
        };
        let acme_ca = self.acme_ca.as_ref().map(|file| match file == Path::new(NONE) {
            true => Ok(String::new()),
            false => pem("--acme-ca", file, "CERTIFICATE"),
        });
        let acme_eab = self.acme_eab.as_ref().map(|(key_id, file)| match key_id.as_str() {
            "" => Ok(AcmeBinding::default()),
            _ => text_file("--acme-eab", file)
                .map(|key| AcmeBinding { key_id: key_id.clone(), hmac_key: key.trim().into() }),
        });
        let request = UpdateIngressSettingsRequest {
            trusted_proxies: list("--trusted-proxy", &self.trusted_proxy)?,
            proxy_protocol: self.proxy_protocol,
            nodes: list("--ingress-nodes", &self.ingress_nodes)?,
            acme_directory: unless(&self.acme_directory, "production"),
            acme_email: unless(&self.acme_email, NONE),
            acme_profile: unless(&self.acme_profile, NONE),
            acme_ca: acme_ca.transpose()?,
            acme_eab: acme_eab.transpose()?,
        };
        Ok((request != UpdateIngressSettingsRequest::default()).then_some(request))
    }
}

/// Replaces the field in a manager's error by the flag that set it.
pub fn explain(error: Error) -> Error {
    let Some((field, problem)) = split_field(&error.message) else { return error };
    let flag = match field.split(['.', '[']).next().unwrap_or_default() {
        "trusted_proxies" => "trusted-proxy".to_owned(),
        "nodes" => "ingress-nodes".to_owned(),
        field => field.replace('_', "-"),
    };
    Error { message: format!("--{flag}: {problem}"), ..error }
}

fn or_none(text: &str, parse: fn(&str) -> Result<String, String>) -> Result<String, String> {
    if text == NONE { Ok(NONE.to_owned()) } else { parse(text) }
}

fn list(flag: &str, given: &[String]) -> Result<Option<List>, Error> {
    match given {
        [] => Ok(None),
        [only] if only == NONE => Ok(Some(List::default())),
        _ if given.iter().any(|item| item == NONE) => {
            Err(Error::usage(format!("{flag}: `none` empties the list, so it stands alone")))
        }
        _ => Ok(Some(List { items: given.to_vec() })),
    }
}

/// The id may be a URL, so the last colon counts. An empty one removes the binding.
fn binding(text: &str) -> Result<(String, PathBuf), String> {
    match text.rsplit_once(':') {
        Some((id, file)) if !id.is_empty() && !file.is_empty() => Ok((id.into(), file.into())),
        None if text == NONE => Ok(Default::default()),
        _ => Err("write the key's id and a file with the key, such as kid-1:./hmac.txt".into()),
    }
}
