//! `network inspect NETWORK…`

use cluster_client::Error;

use super::{NetworkView, format_encryption};
use crate::invocation::{Invocation, for_each};
use crate::output::{OutputArgs, format_pairs};
use crate::text::format_rfc3339;

#[derive(Debug, clap::Args)]
pub struct NetworkInspectArgs {
    /// Names or ids
    #[arg(required = true, value_name = "NETWORK")]
    networks: Vec<String>,

    #[command(flatten)]
    output_args: OutputArgs,
}

pub async fn run(args: &NetworkInspectArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let networks = super::list_networks(invocation, args.output_args.stale).await?;
    for_each(invocation, &args.networks, async |invocation, name_or_id| {
        let found = networks
            .iter()
            .find(|network| network.name == *name_or_id || network.id == *name_or_id);
        let found = found.ok_or_else(|| {
            Error::refused(format!("this cluster has no network `{name_or_id}`"))
                .hint("`clusterctl network ls` lists them")
        })?;
        args.output_args.print_object(&mut invocation.printer, &found.id, found, describe)
    })
    .await
}

fn describe(network: &NetworkView) -> String {
    let labels: Vec<String> =
        network.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    format_pairs(&[
        ("id", network.id.clone()),
        ("name", network.name.clone()),
        ("created", format_rfc3339(network.created_at_ms)),
        ("subnets", network.subnets.join(" ")),
        ("way out", if network.internal { "none" } else { "through each node" }.to_owned()),
        ("encrypted", format_encryption(network.encrypted).to_owned()),
        ("ipv6", if network.ipv6 { "yes" } else { "no" }.to_owned()),
        ("services", network.services.join(", ")),
        ("tasks", network.tasks.to_string()),
        ("labels", labels.join(", ")),
    ])
}
