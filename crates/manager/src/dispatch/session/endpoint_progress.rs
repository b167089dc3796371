//! Tracks the endpoints version that a worker has reached. A version that changes none of the worker's entries is not sent,
//! and counts as reached once the worker has acknowledged all earlier messages.

use cluster_model::NodeId;

use crate::dispatch::live_nodes::LiveNodes;

#[derive(Debug, Default)]
pub(super) struct EndpointProgress {
    pub acknowledged: u64,
    /// The version of the last message, or `None` before the first one.
    pub sent: Option<u64>,
    /// The version of the last snapshot that the session has compared with the worker's entries.
    pub examined: u64,
}

impl EndpointProgress {
    pub fn report_to(&self, live_nodes: &LiveNodes, node: NodeId) {
        let is_caught_up = self.sent.is_some_and(|sent| self.acknowledged >= sent);
        let version = self.acknowledged.max(if is_caught_up { self.examined } else { 0 });
        live_nodes.record_endpoints(node, version, is_caught_up);
    }
}
