//! Resource usage of the whole cluster. Collects the latest report of each worker from the manager to which that worker
//! is connected.
//!
//! *Guarantees*: each worker is counted once, with its newest report, even while two managers believe that they hold
//! its session. A value that was not measured recently is absent, never 0. A report counts only for tasks that run on
//! that worker according to the state.
//! *On failure*: an unresponsive manager is awaited only while reports are missing, and only until a short timeout.

pub mod aggregate;
pub mod failures;
pub mod history;

use std::collections::BTreeMap;
use std::time::Duration;

use cluster_model::{Node, NodeId, NodeState, State};
use cluster_pb::dispatcher::v1::Usage;
use cluster_pb::peer::v1::{CollectUsageRequest, CollectUsageResponse};
use cluster_wire::Code;
use cluster_wire::error::code_of;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};

use crate::context::ManagerContext;
use crate::dispatch::usage::FIRST_SAMPLE_TIMEOUT;

/// Timeout for the request to another manager, excluding the time that this peer waits for its workers' first samples.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of node names in a notice.
const MAX_NAMES_IN_NOTICE: usize = 3;

/// The latest usage report of each worker.
#[derive(Default)]
pub struct ClusterUsage {
    by_node: BTreeMap<NodeId, Usage>,
    /// Errors of the requests to other managers. They explain to users why reports may be missing.
    peer_errors: Vec<String>,
}

/// Returns whether this worker is expected to report its usage.
pub fn reports_usage(node: &Node) -> bool {
    node.state == NodeState::Ready
}

/// Collects the reports from all managers concurrently, including this one.
pub async fn gather(
    context: &ManagerContext,
    state: &State,
    request: &CollectUsageRequest,
) -> ClusterUsage {
    let peer_requests = context.peers.other_managers(state).map(|manager| {
        let future = async move {
            let response = query_peer(context, &manager.address, request).await;
            response.map_err(|error| format!("manager {} {error}", manager.name))
        };
        future.boxed()
    });
    let mut responses: FuturesUnordered<_> = peer_requests.collect();
    responses.push(context.dispatch.usage.collect(request).map(Ok).boxed());
    let mut cluster_usage = ClusterUsage::default();
    while cluster_usage.by_node.len() < request.node_ids.len() {
        match responses.next().await {
            Some(Ok(response)) => cluster_usage.merge(response),
            Some(Err(error)) => cluster_usage.peer_errors.push(error),
            None => break,
        }
    }
    cluster_usage
}

async fn query_peer(
    context: &ManagerContext,
    address: &str,
    request: &CollectUsageRequest,
) -> Result<CollectUsageResponse, &'static str> {
    const NO_RESPONSE: &str = "does not answer";
    let timeout = if request.watch { PEER_TIMEOUT + FIRST_SAMPLE_TIMEOUT } else { PEER_TIMEOUT };
    let mut peer = context.peers.shared_client(address).map_err(|_| NO_RESPONSE)?;
    match tokio::time::timeout(timeout, peer.collect_usage(request.clone())).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) if code_of(&status) == Some(Code::OlderManager) => {
            Err("runs an older release")
        }
        _ => Err(NO_RESPONSE),
    }
}

impl ClusterUsage {
    /// Merges a manager's response, and keeps the newest report of each worker.
    fn merge(&mut self, response: CollectUsageResponse) {
        for (node, usage) in response.nodes {
            if self.for_node(NodeId(node)).is_none_or(|existing| usage.age_ms < existing.age_ms) {
                self.by_node.insert(NodeId(node), usage);
            }
        }
    }

    pub fn for_node(&self, node: NodeId) -> Option<&Usage> {
        self.by_node.get(&node)
    }

    /// Returns messages for users that name the ready workers among `nodes` without a report, and give the reason.
    pub fn missing_report_notices(&self, nodes: &[&Node]) -> Vec<String> {
        let missing = nodes.iter().copied().filter(|node| self.for_node(node.id).is_none());
        let unreported: Vec<&Node> = missing.filter(|node| reports_usage(node)).collect();
        let mut notices = Vec::new();
        if !unreported.is_empty() {
            let reason = if self.peer_errors.is_empty() {
                "nothing measured lately".to_owned()
            } else {
                self.peer_errors.join("; ")
            };
            notices.push(format!("no numbers from {}: {reason}", format_node_names(&unreported)));
        }
        notices
    }
}

fn format_node_names(nodes: &[&Node]) -> String {
    let mut names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
    names.sort_unstable();
    match names.split_at_checked(MAX_NAMES_IN_NOTICE) {
        Some((named, rest @ [_, ..])) => format!("{} and {} more", named.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

#[cfg(test)]
mod tests;
