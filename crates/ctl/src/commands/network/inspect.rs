//! `network inspect NETWORK…`

use cluster_client::Error;

use super::{NetworkView, encryption};
use crate::invocation::{Invocation, for_each};
use crate::output::{Show, pairs};
use crate::text::moment;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Names or ids
    #[arg(required = true, value_name = "NETWORK")]
    networks: Vec<String>,

    #[command(flatten)]
    show: Show,
}

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let known = super::all(invocation, args.show.stale).await?;
    for_each(invocation, &args.networks, async |invocation, wanted| {
        let found = known.iter().find(|network| network.name == *wanted || network.id == *wanted);
        let found = found.ok_or_else(|| {
            Error::refused(format!("this cluster has no network `{wanted}`"))
                .hint("`clusterctl network ls` lists them")
        })?;
        args.show.one(&mut invocation.printer, &found.id, found, describe)
    })
    .await
}

fn describe(network: &NetworkView) -> String {
    let labels: Vec<String> =
        network.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    pairs(&[
        ("id", network.id.clone()),
        ("name", network.name.clone()),
        ("created", moment(network.created_at_ms)),
        ("subnets", network.subnets.join(" ")),
        ("way out", if network.internal { "none" } else { "through each node" }.to_owned()),
        ("encrypted", encryption(network.encrypted).to_owned()),
        ("ipv6", if network.ipv6 { "yes" } else { "no" }.to_owned()),
        ("services", network.services.join(", ")),
        ("tasks", network.tasks.to_string()),
        ("labels", labels.join(", ")),
    ])
}
