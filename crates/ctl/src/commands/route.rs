//! `route ls|logs|pause|resume|retry|claim|cert|ca|rotate-…`: a route maps an HTTP host and path to a service. Services own
//! their routes, so `service create` and `service update` add and remove them.

pub mod announce;
mod cert;
pub mod dns;
mod ls;
mod rotate;

use clap::Subcommand;
use cluster_client::Error;
use cluster_pb::control::v1::{GetRouteCaRequest, PauseHostRequest, RetryRouteCertificateRequest};
use cluster_values::route::host;

use super::service::logs;
use crate::invocation::Invocation;

#[derive(Debug, Subcommand)]
pub enum RouteCommand {
    /// List routes, with their certificates and problems
    Ls(ls::RouteLsArgs),
    /// Print the access log of a host, one JSON object for each request
    Logs(RouteLogsArgs),
    /// Respond to all requests for a host with 503, for example during maintenance
    Pause(RoutePauseArgs),
    /// Let requests for a paused host reach its services again
    Resume(RouteHostArgs),
    /// Order a host's certificate now, regardless of DNS checks and earlier failures
    Retry(RouteRetryArgs),
    /// Replace DNS records of a host that lead elsewhere with those of the cluster
    Claim(dns::RouteClaimArgs),
    /// Upload a certificate that was issued elsewhere, or remove it
    Cert(cert::RouteCertArgs),
    /// Print the CA that signs for private names such as app.internal, for clients to trust
    Ca,
    /// Replace the CA for private names, in two steps
    ///
    /// Without --finish, it creates a new CA and prints its certificate. Routes keep their certificates, and `route ca`
    /// prints both CAs. Make your clients trust the new one, run this command with --finish, and then remove the old CA
    /// from the clients.
    ///
    /// Every run without --finish creates another CA, which replaces that of an unfinished rotation.
    RotateCa(rotate::RouteRotateCaArgs),
    /// Replace the key of the account with Let's Encrypt or another ACME server
    RotateAcmeKey(rotate::RouteRotateAcmeKeyArgs),
}

#[derive(Debug, clap::Args)]
pub struct RouteHostArgs {
    /// Host name of a route, such as app.example.com or '*.example.com'
    #[arg(value_name = "HOST", value_parser = host)]
    host: String,
}

#[derive(Debug, clap::Args)]
pub struct RouteLogsArgs {
    #[command(flatten)]
    route: RouteHostArgs,

    #[command(flatten)]
    log_args: logs::AccessLogArgs,
}

#[derive(Debug, clap::Args)]
pub struct RoutePauseArgs {
    #[command(flatten)]
    route: RouteHostArgs,

    /// Message that clients see
    #[arg(long, value_name = "TEXT")]
    message: Option<String>,
}

#[derive(Debug, clap::Args)]
pub struct RouteRetryArgs {
    #[command(flatten)]
    route: RouteHostArgs,

    /// The key is compromised: replace the certificate now, and revoke it at its ACME CA
    #[arg(long)]
    new_key: bool,
}

pub async fn run(command: &RouteCommand, invocation: &mut Invocation) -> Result<(), Error> {
    match command {
        RouteCommand::Ls(args) => ls::run(args, invocation).await,
        RouteCommand::RotateCa(args) => rotate::rotate_ca(args, invocation).await,
        RouteCommand::RotateAcmeKey(args) => rotate::rotate_acme_key(args, invocation).await,
        RouteCommand::Claim(args) => dns::claim(args, invocation).await,
        RouteCommand::Cert(args) => cert::run(args, invocation).await,
        RouteCommand::Logs(RouteLogsArgs { route, log_args: lines }) => {
            logs::print_route_logs(&route.host, lines, invocation).await
        }
        RouteCommand::Pause(RoutePauseArgs { route: RouteHostArgs { host }, message }) => {
            let message = message.clone().unwrap_or_default();
            let request = PauseHostRequest { host: host.clone(), paused: true, message };
            invocation.client()?.pause_host(request).await?;
            invocation.printer.print_line(host)
        }
        RouteCommand::Resume(RouteHostArgs { host }) => {
            let request = PauseHostRequest { host: host.clone(), ..Default::default() };
            invocation.client()?.pause_host(request).await?;
            invocation.printer.print_line(host)
        }
        RouteCommand::Retry(RouteRetryArgs { route: RouteHostArgs { host }, new_key }) => {
            let request = RetryRouteCertificateRequest { host: host.clone(), new_key: *new_key };
            invocation.client()?.retry_route_certificate(request).await?;
            invocation.printer.message(if *new_key {
                "the certificate is being ordered; see `clusterctl route ls`"
            } else {
                "the certificate is ordered now if it is missing or due (--new-key replaces \
                     a good one); see `clusterctl route ls`"
            });
            invocation.printer.print_line(host)
        }
        RouteCommand::Ca => {
            let ca = invocation.client()?.get_route_ca(GetRouteCaRequest {}).await?;
            invocation.printer.print_line(ca.certificate.trim_end())
        }
    }
}

#[cfg(test)]
mod tests;

/// Returns the JSON fields of a route that the released `RouteView` cannot gain.
pub fn newer_route_fields(
    route: &cluster_pb::types::v1::Route,
) -> serde_json::Map<String, serde_json::Value> {
    let auth = route.forward_auth.as_ref().map(|auth| {
        let port = (auth.port != 0).then_some(auth.port);
        serde_json::json!({"service": auth.service, "port": port, "path": auth.path, "headers": auth.headers, "cookies": auth.cookies})
    });
    [
        ("forward_auth".to_owned(), auth.into()),
        ("dns_challenge".to_owned(), route.dns_challenge.into()),
        (
            "dns".to_owned(),
            route.dns().as_str_name().trim_start_matches("DNS_").to_lowercase().into(),
        ),
    ]
    .into_iter()
    .collect()
}
