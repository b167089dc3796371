//! `context renew`

use cluster_client::{Error, contexts};

use crate::invocation::Invocation;
use crate::text::moment;

#[derive(Debug, clap::Args)]
pub struct Args {}

pub async fn run(_: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let not_after = renew(invocation).await?;
    let name = invocation.global.selection().load()?.name;
    invocation.printer.say(&format!("valid until {}", moment(not_after * 1000)));
    invocation.printer.data(&name)
}

/// Renews the context and keeps it where it was; until when it is good, unix seconds.
pub async fn renew(invocation: &Invocation) -> Result<u64, Error> {
    let path = invocation.global.selection().path()?;
    let context = contexts::load(&path)?;
    let fresh = invocation.client()?.renew(&context).await?;
    contexts::write(&path, &fresh)?;
    let identity = fresh.identity().map_err(|error| Error::caused(&error))?;
    identity.not_after().map_err(|error| Error::caused(&error))
}
