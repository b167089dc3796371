//! The flags of `user create` for a user as whom CI jobs log in.

use std::path::PathBuf;

use cluster_client::{Client, Error};
use cluster_identity::CaDigest;
use cluster_model::token_trust::{GITHUB_ISSUER, REF_CLAIM, REPOSITORY_CLAIM};
use cluster_pb::control::v1::token_trust::Github;
use cluster_pb::control::v1::{GetIngressSettingsRequest, TokenTrust};

use crate::output::Printer;

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "CI jobs without a stored key")]
#[command(group = clap::ArgGroup::new("trust").multiple(true).conflicts_with_all(["file", "cert_validity", "force"]))]
#[command(group = clap::ArgGroup::new("events").requires("trust_github"))]
pub struct TrustArgs {
    /// Write no key, and let jobs of this GitHub repository log in; needs --trust-ref or --trust-pull-requests
    #[arg(long, value_name = "OWNER/REPO", group = "trust", requires = "events")]
    trust_github: Option<String>,

    /// Trust the jobs for this ref, such as refs/heads/main
    #[arg(long, value_name = "REF", group = "events")]
    trust_ref: Option<String>,

    /// Trust the jobs for pull requests from the repository's own branches; the user may have only --branches-of
    #[arg(long, group = "events")]
    trust_pull_requests: bool,

    /// Write no key, and let jobs with a token of this OpenID Connect issuer log in, such as https://gitlab.com; with
    /// --trust-github, the issuer of a GitHub Enterprise Server
    #[arg(long, value_name = "URL", group = "trust")]
    trust_issuer: Option<String>,

    /// A claim that the token must have, such as project_id=42; may be repeated. --trust-issuer needs at least one
    #[arg(long, value_name = "KEY=VALUE", requires = "trust", value_parser = parse_claim)]
    trust_claim: Vec<(String, String)>,

    /// The certificate of the private CA that has signed the issuer's TLS certificate
    #[arg(long, value_name = "FILE", requires = "trust_issuer")]
    trust_ca: Option<PathBuf>,
}

fn parse_claim(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("write KEY=VALUE, such as project_id=42")?;
    Ok((name.to_owned(), value.to_owned()))
}

impl TrustArgs {
    /// Returns `None` for a user with a key.
    pub fn to_trust(&self) -> Result<Option<TokenTrust>, Error> {
        let default_issuer = self.trust_github.as_ref().map(|_| GITHUB_ISSUER.to_owned());
        let Some(issuer) = self.trust_issuer.clone().or(default_issuer) else { return Ok(None) };
        let mut trust = TokenTrust { issuer, ..Default::default() };
        let named = [(REPOSITORY_CLAIM, &self.trust_github), (REF_CLAIM, &self.trust_ref)];
        let named =
            named.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value.clone()?)));
        for (name, value) in named.chain(self.trust_claim.iter().cloned()) {
            if trust.claims.insert(name.clone(), value).is_some() {
                return Err(Error::usage(format!("--trust-claim: `{name}` is given twice"))
                    .hint("create a user for each value"));
            }
        }
        if self.trust_github.is_some() {
            trust.set_github(if self.trust_pull_requests {
                Github::PullRequests
            } else {
                Github::OfRef
            });
        }
        if let Some(path) = &self.trust_ca {
            let text = std::fs::read_to_string(path);
            trust.issuer_ca = text
                .map_err(|error| Error::usage(format!("--trust-ca {}: {error}", path.display())))?;
        }
        Ok(Some(trust))
    }

    /// Prints the command with which a job logs in.
    pub async fn print_login(
        &self,
        user: &str,
        ca_pem: &str,
        client: &mut Client,
        printer: &mut Printer,
    ) -> Result<(), Error> {
        let settings = client.get_ingress_settings(GetIngressSettingsRequest::default()).await?;
        if settings.api.is_none() {
            printer.message("warning: jobs need an API host; `clusterctl cluster update --api-host HOST` turns it on");
        }
        let host = settings.api.map_or_else(|| "HOST".to_owned(), |route| route.host);
        let digest = CaDigest::from_pem(ca_pem).map_err(|error| Error::caused(&error))?;
        let login = format!("clusterctl context login {host} --user {user} --ca-digest {digest}");
        if self.trust_github.is_some() {
            printer.message("a job with `permissions: {id-token: write}` logs in with this step, which contains no secret:");
            return printer.print_line(&login);
        }
        let audience = &client.context().cluster_id;
        printer.message(&format!(
            "a job needs a token with the audience {audience}, and logs in with this step:"
        ));
        printer.print_line(&format!("{login} --token-file FILE"))
    }
}
