//! `route rotate-ca`

use cluster_client::Error;
use cluster_pb::control::v1::RotateRouteCaRequest;

use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
pub struct CaArgs {
    /// Switch to the new CA; clients that do not trust it yet will reject the routes
    #[arg(long)]
    finish: bool,
}

pub async fn ca(args: &CaArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let request = RotateRouteCaRequest { finish: args.finish };
    let certificate = invocation.client()?.rotate_route_ca(request).await?.certificate;
    if certificate.is_empty() {
        invocation.printer.say("the cluster has no CA for routes, so there is nothing to rotate");
        return Ok(());
    }
    if args.finish {
        invocation.printer.say(
            "the new CA is replacing all certificates of the old one (see `clusterctl route ls`); \
             remove the old CA from your clients",
        );
        return Ok(());
    }
    invocation.printer.data(certificate.trim_end())?;
    invocation
        .printer
        .say("make your clients trust this CA, then run `clusterctl route rotate-ca --finish`");
    Ok(())
}
