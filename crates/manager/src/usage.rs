//! What the whole cluster uses: the last numbers of each worker, from whichever manager has its session.
//!
//! *Guarantees*: a worker counts once, with its newest numbers, also while two managers believe that they hold its
//! session. What was not measured lately is absent, never 0. Numbers count only for tasks that run on that worker by the
//! state.
//! *On failure*: a manager that does not answer is waited for only while workers are missing, and then not long.

pub mod failures;
pub mod sums;

use std::collections::BTreeMap;
use std::time::Duration;

use cluster_model::ClusterVersion;
use cluster_model::{Node, NodeId, NodeState, State};
use cluster_pb::dispatcher::v1::Usage;
use cluster_pb::peer::v1::{CollectUsageRequest, CollectUsageResponse};
use cluster_wire::Code;
use cluster_wire::error::code_of;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};

use crate::context::Context;
use crate::dispatch::usage::FIRST_NUMBERS;

/// How long another manager may take, beside waiting for its workers.
const PATIENCE: Duration = Duration::from_secs(1);
/// Nodes that a notice names.
const NAMED_MAX: usize = 3;

#[derive(Default)]
pub struct Measured {
    by_node: BTreeMap<NodeId, Usage>,
    /// Why workers may be missing, for people.
    unanswered: Vec<String>,
}

/// Whether numbers can be expected of this worker.
pub fn reports(node: &Node) -> bool {
    node.state == NodeState::Ready && !is_older(node)
}

fn is_older(node: &Node) -> bool {
    !node.supports(ClusterVersion::V0_3)
}

/// Asks all managers at once, this one too.
pub async fn gather(context: &Context, state: &State, request: &CollectUsageRequest) -> Measured {
    let others = context.peers.others(state).map(|manager| {
        let asking = async move {
            let answer = ask(context, &manager.address, request).await;
            answer.map_err(|why| format!("manager {} {why}", manager.name))
        };
        asking.boxed()
    });
    let mut answers: FuturesUnordered<_> = others.collect();
    answers.push(context.dispatch.usage.collect(request).map(Ok).boxed());
    let mut measured = Measured::default();
    while measured.by_node.len() < request.node_ids.len() {
        match answers.next().await {
            Some(Ok(answer)) => measured.take(answer),
            Some(Err(why)) => measured.unanswered.push(why),
            None => break,
        }
    }
    measured
}

async fn ask(
    context: &Context,
    address: &str,
    request: &CollectUsageRequest,
) -> Result<CollectUsageResponse, &'static str> {
    const SILENT: &str = "does not answer";
    let patience = if request.watch { PATIENCE + FIRST_NUMBERS } else { PATIENCE };
    let mut peer = context.peers.shared(address).map_err(|_| SILENT)?;
    match tokio::time::timeout(patience, peer.collect_usage(request.clone())).await {
        Ok(Ok(answer)) => Ok(answer.into_inner()),
        Ok(Err(status)) if code_of(&status) == Some(Code::OlderManager) => {
            Err("runs an older release")
        }
        _ => Err(SILENT),
    }
}

impl Measured {
    fn take(&mut self, answer: CollectUsageResponse) {
        for (node, usage) in answer.nodes {
            if self.of(NodeId(node)).is_none_or(|known| usage.age_ms < known.age_ms) {
                self.by_node.insert(NodeId(node), usage);
            }
        }
    }

    pub fn of(&self, node: NodeId) -> Option<&Usage> {
        self.by_node.get(&node)
    }

    /// Which of these workers have no numbers, and why.
    pub fn notices(&self, nodes: &[&Node]) -> Vec<String> {
        let missing = nodes.iter().copied().filter(|node| self.of(node.id).is_none());
        let up = missing.filter(|node| node.state == NodeState::Ready);
        let (older, silent): (Vec<&Node>, Vec<&Node>) = up.partition(|node| is_older(node));
        let mut notices = Vec::new();
        if !older.is_empty() {
            notices.push(format!("no numbers from {}: older release", names(&older)));
        }
        if !silent.is_empty() {
            let why = match self.unanswered.is_empty() {
                true => "nothing measured lately".to_owned(),
                false => self.unanswered.join("; "),
            };
            notices.push(format!("no numbers from {}: {why}", names(&silent)));
        }
        notices
    }
}

fn names(nodes: &[&Node]) -> String {
    let mut names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
    names.sort_unstable();
    match names.split_at_checked(NAMED_MAX) {
        Some((named, rest @ [_, ..])) => format!("{} and {} more", named.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

#[cfg(test)]
mod tests;
