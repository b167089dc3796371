//! `network ls`

use cluster_client::Error;

use super::format_encryption;
use crate::invocation::Invocation;
use crate::output::{OutputArgs, OutputFormat, Table};

#[derive(Debug, clap::Args)]
pub struct NetworkLsArgs {
    #[command(flatten)]
    output_args: OutputArgs,
}

pub async fn run(args: &NetworkLsArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let networks = super::list_networks(invocation, args.output_args.stale).await?;
    let printer = &mut invocation.printer;
    if args.output_args.quiet {
        return networks.iter().try_for_each(|network| printer.print_line(&network.id));
    }
    if args.output_args.output == OutputFormat::Json {
        return printer.json(&networks);
    }
    let mut table = Table::new(["ID", "NAME", "ENCRYPTED", "SERVICES", "TASKS", "SUBNETS"]);
    for network in networks {
        let (services, tasks) = (network.services.len().to_string(), network.tasks.to_string());
        let encrypted =
            network.encrypted.map_or("-", |_| format_encryption(network.encrypted)).to_owned();
        let subnets = network.subnets.join(" ");
        table.row([network.id, network.name, encrypted, services, tasks, subnets]);
    }
    printer.table(&table)
}
