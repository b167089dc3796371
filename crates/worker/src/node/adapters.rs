//! Adapts the real bridge and routing mesh to the node's driver traits.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::io;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use cluster_daemon::error_chain;
use cluster_network::mesh::{HostPort, HostPortError, Mesh};
use cluster_network::{Bridge, BridgeAttachment, Endpoints, ListeningPorts, UnreachablePort};

use crate::node::{
    LoadBalancers, NetworkAssignment, NetworkAttachment, NetworkDriver, NetworkError,
};

/// A network driver that attaches containers to the host's bridge.
pub struct BridgeNetwork(pub Bridge);

#[async_trait]
impl NetworkDriver for BridgeNetwork {
    async fn attach(
        &self,
        id: &str,
        _assignment: Option<NetworkAssignment>,
    ) -> Result<NetworkAttachment, NetworkError> {
        self.0
            .attach(id)
            .await
            .map(from_bridge_attachment)
            .map_err(|error| NetworkError(error_chain(&error)))
    }

    async fn detach(&self, id: &str) -> Result<(), NetworkError> {
        self.0.detach(id).await.map_err(|error| NetworkError(error_chain(&error)))
    }

    async fn closed_ports(&self, id: &str, ports: &[u16]) -> io::Result<Vec<UnreachablePort>> {
        Ok(closed_ports(self.0.listening_ports(id).await?.as_ref(), ports))
    }

    fn netns_path(&self, id: &str) -> Option<PathBuf> {
        self.0.attachment(id).map(|attachment| attachment.netns)
    }

    async fn recover(
        &self,
        live_ids: &HashSet<String>,
        _assignments: &HashMap<String, NetworkAssignment>,
    ) -> Result<HashMap<String, NetworkAttachment>, NetworkError> {
        let recovered =
            self.0.recover(live_ids).await.map_err(|error| NetworkError(error_chain(&error)))?;
        Ok(recovered
            .into_iter()
            .map(|(id, attachment)| (id, from_bridge_attachment(attachment)))
            .collect())
    }
}

fn from_bridge_attachment(attachment: BridgeAttachment) -> NetworkAttachment {
    NetworkAttachment { netns: Some(attachment.netns), ip: Some(attachment.ip), discovery: None }
}

/// Returns the `ports` without a listener. A container without its own network namespace has no `listeners` and is not
/// checked.
pub(super) fn closed_ports(
    listeners: Option<&ListeningPorts>,
    ports: &[u16],
) -> Vec<UnreachablePort> {
    listeners.map_or_else(Vec::new, |listeners| listeners.find_unreachable(ports))
}

/// Load balancers backed by a routing mesh that runs in this process.
pub struct InProcessMesh(pub Mesh);

#[async_trait]
impl LoadBalancers for InProcessMesh {
    async fn apply(&self, endpoints: Arc<Endpoints>) -> u64 {
        self.0.apply(endpoints).await
    }

    async fn next_busy_services(&self, known: &BTreeSet<String>) -> BTreeSet<String> {
        self.0.next_busy_services(known).await
    }

    async fn register_local_task(&self, task: &str, ip: Ipv4Addr, default_port: u16) {
        self.0.register_container(task, ip);
        self.0.set_default_port(task, default_port);
    }

    async fn unregister_local_task(&self, task: &str) {
        self.0.unregister_container(task);
    }

    async fn unanswered_connections(&self, task: &str) -> usize {
        self.0.unanswered_connections(task)
    }

    async fn open_host_ports(
        &self,
        task: &str,
        ports: &[HostPort],
        keep_retrying: bool,
    ) -> Result<(), HostPortError> {
        self.0.open_host_ports(task, ports, keep_retrying).await
    }

    async fn close_host_ports(&self, task: &str) {
        self.0.close_host_ports(task).await;
    }

    async fn remove_nodes(&self, nodes: &HashSet<String>) {
        nodes.iter().for_each(|node| self.0.abort_node_connections(node));
    }

    async fn wait_drained(&self, task: &str) {
        self.0.wait_drained(task).await;
    }

    async fn wait_requests_drained(&self, task: &str) {
        self.0.wait_requests_drained(task).await;
    }
}
