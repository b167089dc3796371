//! `image load|ls|rm|prune`: manages the images that the workers store.

pub mod load;
mod ls;
pub mod rm;
pub mod source;

use clap::Subcommand;
use cluster_client::Error;
use cluster_pb::control::v1::NodeImages;
use cluster_pb::types::v1::Node;
use cluster_wire::states::{HasState, NodeRole, NodeState};

use crate::invocation::Invocation;

#[derive(Debug, Subcommand)]
pub enum ImageCommand {
    /// Load images from an archive onto the workers: `docker save app:1 | clusterctl image load -`
    Load(load::ImageLoadArgs),
    /// List the images on the workers
    Ls(ls::ImageLsArgs),
    /// Remove images from the workers
    Rm(rm::ImageRmArgs),
    /// Remove unused images that have no tag
    Prune(rm::ImagePruneArgs),
}

pub async fn run(verb: &ImageCommand, invocation: &mut Invocation) -> Result<(), Error> {
    match verb {
        ImageCommand::Load(args) => load::run(args, invocation).await,
        ImageCommand::Ls(args) => ls::run(args, invocation).await,
        ImageCommand::Rm(args) => rm::run(args, invocation).await,
        ImageCommand::Prune(args) => rm::prune(args, invocation).await,
    }
}

/// Maximum number of skipped workers that are listed by name.
const MAX_LISTED_NODES: usize = 5;

/// Reports the workers that were skipped because they are not ready. Nothing is reported if `node_filter` selects a
/// single node.
async fn report_skipped_workers(invocation: &mut Invocation, node_filter: Option<&str>) {
    if node_filter.is_some() {
        return;
    }
    // The command's work is already done and this notice is only informational, so errors are ignored.
    let Ok(mut client) = invocation.client() else { return };
    let Ok(nodes) = client.all_nodes(false).await else { return };
    let is_skipped = |node: &&Node| node.is(NodeRole::Worker) && !node.is(NodeState::Ready);
    let skipped: Vec<&str> =
        nodes.iter().filter(is_skipped).map(|node| node.name.as_str()).collect();
    let (listed, more) = skipped.split_at(skipped.len().min(MAX_LISTED_NODES));
    let more = if more.is_empty() { String::new() } else { format!(" and {} more", more.len()) };
    if !listed.is_empty() {
        let listed = listed.join(", ");
        invocation.printer.message(&format!("{listed}{more}: left out, as not ready"));
    }
}

/// Returns an error that lists each failed node with its reason, if any node failed. `action` completes the message
/// "NODE did not …".
fn check_node_errors<'a>(
    action: &str,
    nodes: impl IntoIterator<Item = &'a NodeImages>,
) -> Result<(), Error> {
    let failed: Vec<&NodeImages> =
        nodes.into_iter().filter(|node| !node.error.is_empty()).collect();
    let subject = match failed.as_slice() {
        [] => return Ok(()),
        [one] => one.node_name.clone(),
        several => format!("{} nodes", several.len()),
    };
    let error = Error::refused(format!("{subject} did not {action}"));
    let causes = failed.iter().map(|node| format!("{}: {}", node.node_name, node.error));
    Err(causes.fold(error, Error::cause))
}

#[cfg(test)]
mod tests;
