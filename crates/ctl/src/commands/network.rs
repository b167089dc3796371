//! `network create|ls|inspect|update|rm|check`: manages networks, in which services find each other by name.

mod check;
mod create;
mod inspect;
mod ls;

use std::collections::BTreeMap;

use clap::Subcommand;
use cluster_client::Error;
use cluster_pb::control::v1::{
    ListNetworksRequest, Network, RemoveNetworkRequest, UpdateNetworkRequest,
};
use serde::Serialize;

use crate::invocation::{Invocation, for_each};

#[derive(Debug, Subcommand)]
pub enum NetworkCommand {
    /// Create a network; `service create --network` puts services into it
    Create(create::NetworkCreateArgs),
    /// List networks
    Ls(ls::NetworkLsArgs),
    /// Show networks and the services in them
    Inspect(inspect::NetworkInspectArgs),
    /// Give a network more addresses
    Update(NetworkUpdateArgs),
    /// Remove networks that no service uses
    Rm(NetworkRmArgs),
    /// Test whether a task can reach a name, and report what prevents it
    Check(check::NetworkCheckArgs),
}

#[derive(Debug, clap::Args)]
pub struct NetworkUpdateArgs {
    /// Name or id
    #[arg(value_name = "NETWORK")]
    network: String,

    /// An additional address range, such as 10.201.0.0/24, for a network that was created with `--subnet`
    #[arg(long, required = true, value_name = "SUBNET")]
    subnet_add: Vec<String>,
}

#[derive(Debug, clap::Args)]
pub struct NetworkRmArgs {
    /// Names or ids
    #[arg(required = true, value_name = "NETWORK")]
    networks: Vec<String>,
}

pub async fn run(verb: &NetworkCommand, invocation: &mut Invocation) -> Result<(), Error> {
    match verb {
        NetworkCommand::Create(args) => create::run(args, invocation).await,
        NetworkCommand::Ls(args) => ls::run(args, invocation).await,
        NetworkCommand::Inspect(args) => inspect::run(args, invocation).await,
        NetworkCommand::Check(args) => check::run(args, invocation).await,
        NetworkCommand::Update(NetworkUpdateArgs { network, subnet_add }) => {
            let (network, add_subnets) = (network.clone(), subnet_add.clone());
            let request = UpdateNetworkRequest { network: network.clone(), add_subnets };
            invocation.client()?.update_network(request).await?;
            invocation.printer.print_line(&network)
        }
        NetworkCommand::Rm(args) => {
            let mut client = invocation.client()?;
            for_each(invocation, &args.networks, async |invocation, network| {
                let request = RemoveNetworkRequest { network: network.clone() };
                client.remove_network(request).await?;
                invocation.printer.print_line(network)
            })
            .await
        }
    }
}

/// A network as shown in tables and JSON output.
#[derive(Debug, Serialize)]
struct NetworkView {
    id: String,
    name: String,
    /// Whether the network has no route out of the cluster.
    internal: bool,
    /// Whether traffic between nodes is encrypted, or `None` if that will only be decided when the network gets its
    /// first task.
    encrypted: Option<bool>,
    /// Whether tasks also have IPv6 addresses.
    ipv6: bool,
    subnets: Vec<String>,
    services: Vec<String>,
    /// Number of tasks that have an address in the network.
    tasks: u32,
    labels: BTreeMap<String, String>,
    created_at_ms: u64,
}

impl From<Network> for NetworkView {
    fn from(network: Network) -> Self {
        Self {
            id: network.id,
            name: network.name,
            internal: network.internal,
            encrypted: network.encrypted,
            ipv6: network.ipv6,
            subnets: network.subnets,
            services: network.services,
            tasks: network.tasks,
            labels: network.labels,
            created_at_ms: network.created_at_ms,
        }
    }
}

/// Formats whether traffic between nodes is encrypted.
fn format_encryption(encrypted: Option<bool>) -> &'static str {
    match encrypted {
        Some(true) => "yes",
        Some(false) => "no",
        None => "decided with the first task",
    }
}

async fn list_networks(
    invocation: &mut Invocation,
    stale: bool,
) -> Result<Vec<NetworkView>, Error> {
    let request = ListNetworksRequest { stale };
    let networks = invocation.client()?.list_networks(request).await?.networks;
    Ok(networks.into_iter().map(NetworkView::from).collect())
}

#[cfg(test)]
mod tests;
