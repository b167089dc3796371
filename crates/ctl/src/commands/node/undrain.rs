//! `node undrain NODE…`: makes drained and paused nodes active again.

use cluster_client::Error;
use cluster_pb::control::v1::{GetNodeRequest, UpdateNodeRequest};
use cluster_wire::states::{NodeAvailability, StateName};

use super::require_worker;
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
        let request = GetNodeRequest { node: name.clone(), stale: false };
        let node = client.get_node(request).await?.node.unwrap_or_default();
        require_worker(&node, "drained")?;
        let request = UpdateNodeRequest {
            id: node.id.clone(),
            version: node.version,
            availability: NodeAvailability::Active.name().to_owned(),
            labels: node.labels,
            ..Default::default()
        };
        client.update_node(request).await?;
        invocation.printer.print_result(&node.id, &format!("node {} accepts tasks", node.name))
    })
    .await
}
