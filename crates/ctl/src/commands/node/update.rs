//! `node update --availability … --label-add … NODE`

use clap::ValueEnum;
use cluster_client::Error;
use cluster_pb::control::v1::UpdateNodeRequest;
use cluster_pb::control::v1::update_ingress_settings_request::List;
use cluster_values::label::{Label, label};

use super::{get_node, require_worker, send_update};
use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
pub struct NodeUpdateArgs {
    /// Name, id, or at least its first six characters
    node: String,

    /// active: accepts tasks; pause: keeps its tasks and gets no new ones; drain: its tasks move to
    /// other nodes
    #[arg(long, group = "change")]
    availability: Option<AvailabilityArg>,

    /// Add a label, or replace its value
    #[arg(long, group = "change", value_name = "KEY=VALUE", value_parser = label)]
    label_add: Vec<Label>,

    /// Remove a label
    #[arg(long, group = "change", value_name = "KEY")]
    label_rm: Vec<String>,

    /// Address at which visitors reach the server, as behind NAT; may be given once for each family. auto: the worker
    /// detects them
    #[arg(long, group = "change", value_name = "IP|auto", value_delimiter = ',', value_parser = parse_public_address)]
    public_address: Vec<String>,
}

fn parse_public_address(text: &str) -> Result<String, String> {
    let is_valid = text == "auto" || text.parse::<std::net::IpAddr>().is_ok();
    is_valid
        .then(|| text.to_owned())
        .ok_or_else(|| "expected an IP address, such as 203.0.113.2, or auto".to_owned())
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum AvailabilityArg {
    Active,
    Pause,
    Drain,
}

pub async fn run(args: &NodeUpdateArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let mut client = invocation.client()?;
    let node = get_node(&mut client, &args.node).await?;
    require_worker(&node, "updated")?;
    let mut labels = node.labels.clone();
    for key in &args.label_rm {
        if labels.remove(key).is_none() {
            return Err(Error::refused(format!("{} has no label `{key}`", node.name)));
        }
    }
    labels.extend(args.label_add.iter().cloned());
    let availability = match args.availability {
        Some(AvailabilityArg::Active) => "active".to_owned(),
        Some(AvailabilityArg::Pause) => "pause".to_owned(),
        Some(AvailabilityArg::Drain) => "drain".to_owned(),
        None => node.availability.clone(),
    };
    let request = UpdateNodeRequest {
        id: node.id.clone(),
        version: node.version,
        availability,
        labels,
        public_addresses: match args.public_address.as_slice() {
            [] => None,
            [only] if only == "auto" => Some(List::default()),
            items => Some(List { items: items.to_vec() }),
        },
        ..Default::default()
    };
    send_update(&mut client, &node, request).await?;
    invocation.printer.print_result(&node.id, &format!("node {} is updated", node.name))
}
