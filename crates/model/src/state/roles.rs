//! Determines which workers share a host with a manager. This is derived from their addresses, and is not stored.

use std::sync::Arc;

use super::State;
use crate::node::Node;

impl State {
    /// Whether a manager has the address of this worker.
    pub(super) fn shares_host_with_manager(&self, node: &Node) -> bool {
        let mut managers = self.cluster().into_iter().flat_map(|cluster| cluster.managers.values());
        managers.any(|manager| manager.has_ip(&node.description.address))
    }

    /// Recomputes `Node::is_manager_host` after managers were added or removed, or changed their address.
    pub(crate) fn update_manager_colocation(&mut self) {
        let is_stale = |node: &&Node| node.is_manager_host != self.shares_host_with_manager(node);
        let stale: Vec<Node> = self.nodes().filter(is_stale).cloned().collect();
        for mut node in stale {
            node.is_manager_host = !node.is_manager_host;
            self.tables.nodes.insert(node.id, Arc::new(node));
        }
    }
}
