//! `network create NETWORK`

use cluster_client::Error;
use cluster_pb::control::v1::CreateNetworkRequest;
use cluster_values::label::{Label, label};

use crate::commands::service::warnings::print_warnings;
use crate::flags::bool_parser;
use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
pub struct NetworkCreateArgs {
    /// Name of the network
    #[arg(value_name = "NETWORK")]
    name: String,

    /// Let tasks reach only each other
    #[arg(long)]
    internal: bool,

    /// Range of its addresses, such as 10.200.0.0/24; if repeated, the next is used when the first is full (default:
    /// chosen by the cluster)
    #[arg(long, value_name = "SUBNET")]
    subnet: Vec<String>,
    /// Encrypt packets between nodes; by default, only if the kernels of all nodes support it
    #[arg(
        long,
        value_name = "BOOL",
        value_parser = bool_parser(),
        ignore_case = true,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    encrypted: Option<bool>,

    /// Give tasks and services IPv6 addresses too
    #[arg(long)]
    ipv6: bool,

    /// Label of the network
    #[arg(long, value_name = "KEY=VALUE", value_parser = label)]
    label: Vec<Label>,

    // These flags exist for Docker compatibility: every network is an attachable overlay network.
    #[arg(long, short, hide = true, value_parser = ["overlay"])]
    driver: Option<String>,
    #[arg(long, hide = true)]
    attachable: bool,
    #[arg(long, short, hide = true, value_parser = ["encrypted"])]
    opt: Option<String>,
}

pub async fn run(args: &NetworkCreateArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let request = CreateNetworkRequest {
        name: args.name.clone(),
        labels: args.label.iter().cloned().collect(),
        internal: args.internal,
        subnets: args.subnet.clone(),
        encrypted: args.encrypted.or(args.opt.as_ref().map(|_| true)),
        ipv6: args.ipv6,
    };
    let created = invocation.client()?.create_network(request).await?;
    invocation.printer.message(match created.encrypted {
        Some(true) => "its packets are encrypted between nodes",
        Some(false) => "its packets are not encrypted between nodes",
        None => "whether its packets are encrypted between nodes is decided with the first task",
    });
    print_warnings(invocation, &created.warnings);
    invocation.printer.print_line(&created.id)
}
