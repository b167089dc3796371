//! `route ls|logs|pause|resume|retry|cert|ca|rotate-…`: hosts and paths that lead to services. Services own their
//! routes, so `service create` and `service update` add and remove them.

pub mod announce;
mod cert;
mod ls;
mod rotate;

use clap::Subcommand;
use cluster_client::Error;
use cluster_pb::control::v1::{GetRouteCaRequest, PauseHostRequest, RetryRouteCertificateRequest};
use cluster_values::route::host;

use super::service::logs;
use crate::invocation::Invocation;

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// List routes, with their certificates and problems
    Ls(ls::Args),
    /// Print the access log of a host, one JSON object for each request
    Logs(LogsArgs),
    /// Answer all requests for a host with 503, as during maintenance
    Pause(PauseArgs),
    /// Let requests for a paused host reach its services again
    Resume(Host),
    /// Order a host's certificate now, whatever DNS says and whatever failed before
    Retry(RetryArgs),
    /// Upload a certificate that was issued elsewhere, or remove it
    Cert(cert::Args),
    /// Print the CA that signs for private names such as app.internal, for clients to trust
    Ca,
    /// Replace the CA for private names, in two steps
    ///
    /// Without --finish, it creates a new CA and prints its certificate. Routes keep their certificates, and `route ca`
    /// prints both CAs. Make your clients trust the new one, run this command with --finish, and then remove the old CA
    /// from the clients.
    ///
    /// Every run without --finish creates another CA, which replaces that of an unfinished rotation.
    RotateCa(rotate::CaArgs),
    /// Replace the key of the account with Let's Encrypt or another ACME server
    RotateAcmeKey(rotate::AcmeKeyArgs),
}

#[derive(Debug, clap::Args)]
pub struct Host {
    /// As routes name it, such as app.example.com or '*.example.com'
    #[arg(value_name = "HOST", value_parser = host)]
    host: String,
}

#[derive(Debug, clap::Args)]
pub struct LogsArgs {
    #[command(flatten)]
    of: Host,

    #[command(flatten)]
    lines: logs::RouteLines,
}

#[derive(Debug, clap::Args)]
pub struct PauseArgs {
    #[command(flatten)]
    of: Host,

    /// Text for visitors
    #[arg(long, value_name = "TEXT")]
    message: Option<String>,
}

#[derive(Debug, clap::Args)]
pub struct RetryArgs {
    #[command(flatten)]
    of: Host,

    /// The key is compromised: replace the certificate now, and revoke it at its ACME CA
    #[arg(long)]
    new_key: bool,
}

pub async fn run(verb: &Verb, invocation: &mut Invocation) -> Result<(), Error> {
    match verb {
        Verb::Ls(args) => ls::run(args, invocation).await,
        Verb::RotateCa(args) => rotate::ca(args, invocation).await,
        Verb::RotateAcmeKey(args) => rotate::acme_key(args, invocation).await,
        Verb::Cert(args) => cert::run(args, invocation).await,
        Verb::Logs(LogsArgs { of, lines }) => logs::of_route(&of.host, lines, invocation).await,
        Verb::Pause(PauseArgs { of: Host { host }, message }) => {
            let message = message.clone().unwrap_or_default();
            let request = PauseHostRequest { host: host.clone(), paused: true, message };
            invocation.client()?.pause_host(request).await?;
            invocation.printer.data(host)
        }
        Verb::Resume(Host { host }) => {
            let request = PauseHostRequest { host: host.clone(), ..Default::default() };
            invocation.client()?.pause_host(request).await?;
            invocation.printer.data(host)
        }
        Verb::Retry(RetryArgs { of: Host { host }, new_key }) => {
            let request = RetryRouteCertificateRequest { host: host.clone(), new_key: *new_key };
            invocation.client()?.retry_route_certificate(request).await?;
            invocation.printer.say(match new_key {
                true => "the certificate is being ordered; see `clusterctl route ls`",
                false => {
                    "the certificate is ordered now if it is missing or due (--new-key replaces \
                     a good one); see `clusterctl route ls`"
                }
            });
            invocation.printer.data(host)
        }
        Verb::Ca => {
            let ca = invocation.client()?.get_route_ca(GetRouteCaRequest {}).await?;
            invocation.printer.data(ca.certificate.trim_end())
        }
    }
}

#[cfg(test)]
mod tests;
