//! `node update --availability … --label-add … NODE`

use clap::ValueEnum;
use cluster_client::Error;
use cluster_pb::control::v1::UpdateNodeRequest;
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
        ..Default::default()
    };
    send_update(&mut client, &node, request).await?;
    invocation.printer.print_result(&node.id, &format!("node {} is updated", node.name))
}
