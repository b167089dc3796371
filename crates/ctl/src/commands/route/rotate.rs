//! `route rotate-ca`, `route rotate-acme-key`

use std::time::Duration;

use cluster_client::{Client, Error};
use cluster_pb::control::v1::{AcmeKeyRotation, RotateAcmeKeysRequest, RotateRouteCaRequest};

use crate::invocation::Invocation;

/// Additional request timeout: the manager responds only after the ACME servers have responded or timed out.
const ACME_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, clap::Args)]
pub struct RouteRotateCaArgs {
    /// Switch to the new CA; clients that do not trust it yet will reject the routes
    #[arg(long)]
    finish: bool,
}

#[derive(Debug, clap::Args)]
pub struct RouteRotateAcmeKeyArgs {
    /// Deactivate and discard an account whose key cannot be replaced; the next order creates a new one
    #[arg(long)]
    force: bool,
}

pub async fn rotate_ca(args: &RouteRotateCaArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let request = RotateRouteCaRequest { finish: args.finish };
    let certificate = invocation.client()?.rotate_route_ca(request).await?.certificate;
    if certificate.is_empty() {
        invocation
            .printer
            .message("the cluster has no CA for routes, so there is nothing to rotate");
        return Ok(());
    }
    if args.finish {
        invocation.printer.message(
            "the new CA is replacing all certificates of the old one (see `clusterctl route ls`); \
             remove the old CA from your clients",
        );
        return Ok(());
    }
    invocation.printer.print_line(certificate.trim_end())?;
    invocation
        .printer
        .message("make your clients trust this CA, then run `clusterctl route rotate-ca --finish`");
    Ok(())
}

pub async fn rotate_acme_key(
    args: &RouteRotateAcmeKeyArgs,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    let timeout = invocation.global.timeout.saturating_add(ACME_TIMEOUT);
    let mut client = Client::open(&invocation.global.context_selection(), timeout)?;
    let request = RotateAcmeKeysRequest { force: args.force };
    let accounts = client.rotate_acme_keys(request).await?.accounts;
    if accounts.is_empty() {
        invocation
            .printer
            .message("the cluster has no ACME account, so there is nothing to rotate");
    }
    let mut failures = Vec::new();
    // `directory` is the ACME server's directory URL.
    for AcmeKeyRotation { directory, error, discarded } in accounts {
        if discarded {
            invocation.printer.message(&format!("discarded the account at {directory}: {error}"));
        } else if error.is_empty() {
            invocation.printer.message(&format!("the account at {directory} has a new key"));
        } else {
            failures.push(format!("{directory}: {error}"));
        }
    }
    if failures.is_empty() {
        return Ok(());
    }
    let error = Error::refused("cannot replace the key of an ACME account")
        .hint("try again; if the CA no longer accepts the key, --force discards the account");
    Err(failures.into_iter().fold(error, Error::cause))
}
