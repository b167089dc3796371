//! `node undrain NODE…`: makes drained and paused nodes active again.

use cluster_client::Error;
use cluster_pb::control::v1::UpdateNodeRequest;
use cluster_wire::states::{NodeAvailability, StateName};

use super::{get_node, require_worker, send_update};
use crate::invocation::{Invocation, for_each};

#[derive(Debug, clap::Args)]
pub struct NodeUndrainArgs {
    /// Names, ids or id prefixes
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
}

pub async fn run(args: &NodeUndrainArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let mut client = invocation.client()?;
    for_each(invocation, &args.nodes, async |invocation, name| {
        let node = get_node(&mut client, name).await?;
        require_worker(&node, "drained")?;
        let request = UpdateNodeRequest {
            id: node.id.clone(),
            version: node.version,
            availability: NodeAvailability::Active.name().to_owned(),
            labels: node.labels.clone(),
            ..Default::default()
        };
        send_update(&mut client, &node, request).await?;
        invocation.printer.print_result(&node.id, &format!("node {} accepts tasks", node.name))
    })
    .await
}
