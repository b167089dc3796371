//! `image load|ls|rm|prune`: what the workers store.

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
pub enum Verb {
    /// Load images from an archive onto the workers: `docker save app:1 | clusterctl image load -`
    Load(load::Args),
    /// List the images on the workers
    Ls(ls::Args),
    /// Remove images from the workers
    Rm(rm::Args),
    /// Remove unused images that have no tag
    Prune(rm::PruneArgs),
}

pub async fn run(verb: &Verb, invocation: &mut Invocation) -> Result<(), Error> {
    match verb {
        Verb::Load(args) => load::run(args, invocation).await,
        Verb::Ls(args) => ls::run(args, invocation).await,
        Verb::Rm(args) => rm::run(args, invocation).await,
        Verb::Prune(args) => rm::prune(args, invocation).await,
    }
}

/// Of nodes that are away.
const NAMED: usize = 5;

/// Says which workers were not asked. Managers ask those that are ready, unless one is named: `only`.
async fn tell_left_out(invocation: &mut Invocation, only: Option<&str>) {
    if only.is_some() {
        return;
    }
    // What was asked for is done; this only explains it.
    let Ok(mut client) = invocation.client() else { return };
    let Ok(nodes) = client.all_nodes(false).await else { return };
    let is_away = |node: &&Node| node.is(NodeRole::Worker) && !node.is(NodeState::Ready);
    let away: Vec<&str> = nodes.iter().filter(is_away).map(|node| node.name.as_str()).collect();
    let (named, more) = away.split_at(away.len().min(NAMED));
    let more = if more.is_empty() { String::new() } else { format!(" and {} more", more.len()) };
    if !named.is_empty() {
        let named = named.join(", ");
        invocation.printer.say(&format!("{named}{more}: left out, as not ready"));
    }
}

/// An error if a node did not do it, which names each and says why. `doing` is the rest of a sentence.
fn refuse_failures<'a>(
    doing: &str,
    nodes: impl IntoIterator<Item = &'a NodeImages>,
) -> Result<(), Error> {
    let failed: Vec<&NodeImages> =
        nodes.into_iter().filter(|node| !node.error.is_empty()).collect();
    let who = match failed.as_slice() {
        [] => return Ok(()),
        [one] => one.node_name.clone(),
        several => format!("{} nodes", several.len()),
    };
    let error = Error::refused(format!("{who} did not {doing}"));
    let why = failed.iter().map(|node| format!("{}: {}", node.node_name, node.error));
    Err(why.fold(error, Error::cause))
}

#[cfg(test)]
mod tests;
