//! `context renew`

use cluster_client::{Error, contexts};

use crate::invocation::Invocation;
use crate::text::format_rfc3339;

#[derive(Debug, clap::Args)]
pub struct ContextRenewArgs {}

pub async fn run(_: &ContextRenewArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let not_after = renew(invocation).await?;
    let name = invocation.global.context_selection().load()?.name;
    invocation.printer.message(&format!("valid until {}", format_rfc3339(not_after * 1000)));
    invocation.printer.print_line(&name)
}

/// Renews the selected context's certificate and rewrites its file. Returns the new expiry time in Unix seconds.
pub async fn renew(invocation: &Invocation) -> Result<u64, Error> {
    let path = invocation.global.context_selection().path()?;
    let context = contexts::load(&path)?;
    let renewed = invocation.client()?.renew(&context).await?;
    contexts::write(&path, &renewed)?;
    let identity = renewed.identity().map_err(|error| Error::caused(&error))?;
    identity.not_after().map_err(|error| Error::caused(&error))
}
