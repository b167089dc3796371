//! `node rm [--force] NODE…` and `node rm --ssh USER@HOST`

use std::collections::BTreeSet;

use cluster_client::{Client, Error};
use cluster_input::quote::one_line;
use cluster_pb::control::v1::{GetNodeRequest, ListImagesRequest, RemoveNodeRequest};
use cluster_pb::types::v1::Node;
use cluster_wire::states::{HasState, NodeRole, NodeState};

use super::retire::{RetireArgs, Retirement, finish_if_retired};
use crate::invocation::{Invocation, for_each};
use crate::maintenance::MaintenanceRun;

#[derive(Debug, clap::Args)]
pub struct NodeRmArgs {
    /// Names, ids or id prefixes; a machine's name selects both its worker and its manager
    #[arg(required_unless_present = "ssh", conflicts_with_all = ["ssh", "dry_run", "no_wait_dns"], value_name = "NODE")]
    nodes: Vec<String>,

    /// Also remove a ready worker or a reachable manager; a removed worker cannot use its old
    /// certificate again. With --ssh: go on although the server has the only copy of an image
    #[arg(long, short)]
    force: bool,

    /// Remove this running server: move its tasks and volumes to the others, wait for DNS, and stop its daemons
    #[arg(long, value_name = "USER@HOST", value_parser = cluster_client::ssh::parse_host)]
    ssh: Option<String>,

    #[command(flatten)]
    retire: RetireArgs,
}

pub async fn run(args: &NodeRmArgs, invocation: &mut Invocation) -> Result<(), Error> {
    if let Some(host) = &args.ssh {
        return remove_server(args, host, invocation).await;
    }
    let mut client = invocation.client()?;
    for_each(invocation, &args.nodes, async |invocation, name| {
        let request = GetNodeRequest { node: name.clone(), stale: false };
        let node = client.get_node(request).await?.node.unwrap_or_default();
        remove_node(&node, args.force, &mut client, invocation).await?;
        // A machine's name selects its worker. The manager is removed second, because the worker's removal is refused if
        // it has the only copy of a volume.
        if node.name == *name && node.is(NodeRole::Worker) {
            let nodes = client.all_nodes(false).await?.into_iter();
            for manager in nodes.filter(|other| other.name == *name && other.is(NodeRole::Manager))
            {
                remove_node(&manager, args.force, &mut client, invocation).await?;
            }
        }
        Ok(())
    })
    .await
}

async fn remove_server(
    args: &NodeRmArgs,
    host: &str,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    let mut run = MaintenanceRun::open(invocation, format!("node rm --ssh {host}")).await?;
    if finish_if_retired(&mut run, &args.retire).await? {
        return Ok(());
    }
    let servers = run.find_servers(&[], &[host.to_owned()]).await?.require_all()?;
    let retirement =
        Retirement { old: &servers[0], successor: None, force: args.force, args: &args.retire };
    let plan = retirement.plan(&mut run).await?;
    if run.confirm(args.retire.plan, plan)? {
        run.for_each_server(&[retirement.old], "removed", async |run, _| {
            retirement.execute(run).await
        })
        .await?;
        run.finish().await?;
    }
    Ok(())
}

pub(super) async fn remove_node(
    node: &Node,
    force: bool,
    client: &mut Client,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    let sole_images = images_only_on(node, client).await.unwrap_or_default();
    let removed = client.remove_node(RemoveNodeRequest { node: node.id.clone(), force }).await?;
    if !removed.certificates.is_empty() {
        invocation.printer.message(&format!(
                "notice: node {} had the private keys of {}; if others can read its disk, `clusterctl route retry \
                 --new-key HOST` replaces an issued one, and `route cert` an uploaded one",
                node.name,
                one_line(&removed.certificates.join(", "))
            ));
    }
    // Set-aside data is old volume data that was kept so that `volume restore` can bring it back.
    if !removed.set_aside.is_empty() {
        invocation.printer.message(&format!(
                "notice: node {} had the set-aside data {}, which `clusterctl volume restore` can no longer bring \
                 back; keep its data directory if you may need that",
                node.name,
                one_line(&removed.set_aside.join(", "))
            ));
    }
    if !sole_images.is_empty() {
        invocation.printer.message(&format!(
            "notice: no other worker has the images {}; load or deploy again those that no registry or backup has",
            one_line(&sole_images.join(", "))
        ));
    }
    invocation.printer.print_result(&removed.id, &format!("{} {} is removed", node.role, node.name))
}

/// Returns the names of the images that only this worker has. A worker that is down cannot tell.
pub(super) async fn images_only_on(node: &Node, client: &mut Client) -> Result<Vec<String>, Error> {
    if !node.is(NodeRole::Worker) || !node.is(NodeState::Ready) {
        return Ok(Vec::new());
    }
    let listed = client.list_images(ListImagesRequest::default()).await?;
    let (own, others): (Vec<_>, Vec<_>) =
        listed.nodes.into_iter().partition(|images| images.node_id == node.id);
    let elsewhere: BTreeSet<&String> =
        others.iter().flat_map(|other| &other.images).map(|image| &image.digest).collect();
    let sole =
        own.iter().flat_map(|own| &own.images).filter(|image| !elsewhere.contains(&image.digest));
    let names = sole.filter_map(|image| image.name.split('@').next().map(str::to_owned));
    Ok(names.collect::<BTreeSet<_>>().into_iter().collect())
}
