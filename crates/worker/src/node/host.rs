//! The real bridge and routing mesh as parts of a node.

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use cluster_daemon::chain;
use cluster_network::mesh::{HostPort, HostPortError, Mesh};
use cluster_network::{Attachment, Bridge, Endpoints, Listeners, Unheard};

use crate::node::{Attached, Balancers, Network, NetworkError, Place};

/// Containers on this machine's bridge.
pub struct Bridged(pub Bridge);

#[async_trait]
impl Network for Bridged {
    async fn attach(&self, id: &str, _place: Option<Place>) -> Result<Attached, NetworkError> {
        self.0.attach(id).await.map(attached).map_err(|error| NetworkError(chain(&error)))
    }

    async fn detach(&self, id: &str) -> Result<(), NetworkError> {
        self.0.detach(id).await.map_err(|error| NetworkError(chain(&error)))
    }

    async fn closed_ports(&self, id: &str, ports: &[u16]) -> io::Result<Vec<Unheard>> {
        Ok(closed_ports(self.0.listeners(id).await?.as_ref(), ports))
    }

    fn namespace(&self, id: &str) -> Option<PathBuf> {
        self.0.attachment(id).map(|attachment| attachment.netns)
    }

    async fn recover(
        &self,
        live: &HashSet<String>,
        _places: &HashMap<String, Place>,
    ) -> Result<HashMap<String, Attached>, NetworkError> {
        let kept = self.0.recover(live).await.map_err(|error| NetworkError(chain(&error)))?;
        Ok(kept.into_iter().map(|(id, attachment)| (id, attached(attachment))).collect())
    }
}

fn attached(attachment: Attachment) -> Attached {
    Attached { netns: Some(attachment.netns), ip: Some(attachment.ip), neighbourhood: None }
}

/// A container without a network namespace of its own has no `listeners`, and is not checked.
pub(super) fn closed_ports(listeners: Option<&Listeners>, ports: &[u16]) -> Vec<Unheard> {
    listeners.map_or_else(Vec::new, |listeners| listeners.closed(ports))
}

/// The routing mesh, in this process.
pub struct Meshed(pub Mesh);

#[async_trait]
impl Balancers for Meshed {
    async fn apply(&self, endpoints: Arc<Endpoints>) -> u64 {
        self.0.apply(endpoints).await
    }

    async fn set_local(&self, task: &str, ip: Ipv4Addr, default_port: u16) {
        self.0.set_local(task, ip);
        self.0.set_default_port(task, default_port);
    }

    async fn remove_local(&self, task: &str) {
        self.0.remove_local(task);
    }

    async fn unanswered(&self, task: &str) -> usize {
        self.0.unanswered(task)
    }

    async fn open_host(
        &self,
        task: &str,
        ports: &[HostPort],
        insist: bool,
    ) -> Result<(), HostPortError> {
        self.0.open_host(task, ports, insist).await
    }

    async fn close_host(&self, task: &str) {
        self.0.close_host(task).await;
    }

    async fn remove_nodes(&self, nodes: &HashSet<String>) {
        nodes.iter().for_each(|node| self.0.node_gone(node));
    }

    async fn drained(&self, task: &str) {
        self.0.drained(task).await;
    }

    async fn requests_drained(&self, task: &str) {
        self.0.requests_drained(task).await;
    }
}
