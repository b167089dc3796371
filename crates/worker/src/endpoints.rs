//! Tracks which tasks are behind which published ports. A receiver assembles the managers' messages into complete
//! endpoint tables, and a reconciler applies the tables to the load balancers.
//!
//! The latest table is saved to disk, so that published ports work after a restart before any manager is reachable. The
//! file is only a cache, so it is written without fsync.
//!
//! The path of a connection: this module sends the endpoints to the traffic process, which serves the published ports.
//! There, `network/src/mesh/listener.rs` accepts a client and `dial.rs` picks a task. The connection reaches a local
//! task through the router (the network namespace that forwards this node's task traffic), and a remote task through
//! the other worker's `peer.rs`. Between tasks, `network/src/dns` resolves the service name, and the kernel forwards
//! packets by the rules of `network/src/router`.

mod receiver;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_daemon::lock;
use cluster_model::spec;
use cluster_network::Endpoints;
use cluster_network::mesh::{ClientAddressMode, PortProtocol};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::ingress::IngressHandle;
use crate::ingress::routes::IngressRoutes;
use crate::networks::{NetworkTable, remember_removed};
use crate::node::atomic_file;
use crate::node::{LoadBalancers, NetworkDriver};
pub use receiver::{EndpointsError, EndpointsReceiver};

/// Delay before a retry after this node's router failed to apply a change.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// A snapshot of all traffic destinations: published ports, the cluster's networks, and ingress routes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointTable {
    #[serde(flatten)]
    pub endpoints: Arc<Endpoints>,
    #[serde(default, skip_serializing_if = "is_empty")]
    pub networks: Arc<NetworkTable>,
    /// Ingress routes. They contain private keys and are stored in a separate file, so this is `None` in a table that
    /// was read from disk.
    #[serde(skip)]
    pub routes: Option<Arc<IngressRoutes>>,
}

fn is_empty(networks: &Arc<NetworkTable>) -> bool {
    networks.is_empty()
}

pub fn mesh_protocol(protocol: spec::TransportProtocol) -> PortProtocol {
    match protocol {
        spec::TransportProtocol::Tcp => PortProtocol::Tcp,
        spec::TransportProtocol::Udp => PortProtocol::Udp,
    }
}

pub fn client_address_mode(source: spec::SourceMode) -> ClientAddressMode {
    match source {
        spec::SourceMode::Client => ClientAddressMode::Visitor,
        spec::SourceMode::Node => ClientAddressMode::Node,
        spec::SourceMode::ProxyV1 => ClientAddressMode::ProxyV1,
        spec::SourceMode::ProxyV2 => ClientAddressMode::ProxyV2,
    }
}

/// Applies the endpoint tables that sessions receive to the load balancers, the networks and ingress.
pub struct EndpointReconciler {
    desired: watch::Sender<EndpointTable>,
    /// The version that the load balancers and networks have applied.
    applied: watch::Sender<u64>,
    /// The ids of the services whose published ports have clients on this node.
    pub busy_services: watch::Sender<BTreeSet<String>>,
    pub ingress: Arc<IngressHandle>,
}

impl Default for EndpointReconciler {
    fn default() -> Self {
        Self {
            desired: watch::Sender::default(),
            applied: watch::Sender::new(0),
            busy_services: watch::Sender::default(),
            ingress: Arc::default(),
        }
    }
}

impl EndpointReconciler {
    /// Sets the table to apply. A table that is older than the current one only contributes the names of services that
    /// have been removed since.
    pub fn set_desired(&self, table: EndpointTable) {
        self.desired.send_if_modified(|desired| {
            let is_newer = table.endpoints.version >= desired.endpoints.version;
            let older = if is_newer { std::mem::replace(desired, table) } else { table };
            remember_removed(&mut desired.networks, &older.networks) || is_newer
        });
    }

    pub fn desired_version(&self) -> u64 {
        self.desired.borrow().endpoints.version
    }

    pub fn applied_version(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// Applies each new table, and saves it at `path`. Never returns.
    ///
    /// The router and the load balancers are updated independently. The router may be busy for a while, and other
    /// workers' connections wait until this node's load balancers know the tasks that they ask for.
    pub async fn run(
        &self,
        balancers: Arc<dyn LoadBalancers>,
        network: Arc<dyn NetworkDriver>,
        path: PathBuf,
    ) {
        if let Some(stored) = load(&path) {
            self.set_desired(stored);
        }
        // Other nodes wait for the applied version, and then stop tasks to which this node would otherwise still send
        // traffic. A version therefore counts only once both have applied it.
        let versions = Mutex::new([0; 2]);
        let record = |index: usize, version: u64| {
            let mut versions = lock(&versions);
            versions[index] = version.max(versions[index]);
            let both = versions[0].min(versions[1]);
            self.applied.send_if_modified(|applied| {
                let is_newer = both > *applied;
                *applied = both.max(*applied);
                is_newer
            });
        };
        tokio::join!(
            biased;
            self.update_networks(&*network, |version| record(0, version)),
            self.update_balancers(&*balancers, path, |version| record(1, version)),
            self.watch_busy_services(&*balancers),
        );
    }

    async fn watch_busy_services(&self, balancers: &dyn LoadBalancers) {
        loop {
            let known = self.busy_services.borrow().clone();
            self.busy_services.send_replace(balancers.next_busy_services(&known).await);
        }
    }

    async fn update_networks(&self, network: &dyn NetworkDriver, on_applied: impl Fn(u64)) {
        let (mut desired, mut applied_networks) = (self.desired.subscribe(), Some(Arc::default()));
        loop {
            let EndpointTable { endpoints, networks, .. } = desired.borrow_and_update().clone();
            if applied_networks.as_ref() == Some(&networks)
                || network.apply_networks(&networks).await
            {
                applied_networks = Some(networks);
                on_applied(endpoints.version);
                // `self` holds the sender, so the channel stays open.
                let _ = desired.changed().await;
            } else {
                // The router may hold a part of the failed table, so even the previous table must be applied again.
                applied_networks = None;
                let _ = tokio::time::timeout(RETRY_DELAY, desired.changed()).await;
            }
        }
    }

    async fn update_balancers(
        &self,
        balancers: &dyn LoadBalancers,
        path: PathBuf,
        on_applied: impl Fn(u64),
    ) {
        let mut desired = self.desired.subscribe();
        let mut saved = desired.borrow().clone();
        if saved.endpoints.version == 0 {
            // No table was loaded, but routes may still be stored in their own file.
            self.ingress.apply(Arc::default(), None).await;
        }
        loop {
            let table = desired.borrow_and_update().clone();
            if table.endpoints.version > 0 {
                on_applied(self.apply(balancers, &table).await);
                // Skip the write if only the version changed: after a restart, an older version of the same table works
                // just as well.
                let same_routing = table.endpoints.has_same_routing(&saved.endpoints);
                if !same_routing || table.networks != saved.networks {
                    saved = table.clone();
                    save(path.clone(), table).await;
                }
            }
            // `self` holds the sender, so the channel stays open.
            let _ = desired.changed().await;
        }
    }

    /// Updates ingress and the load balancers, and returns the applied version. Ports 80 and 443 can move between the
    /// two, so the component that releases the ports is updated first: ingress if there are no routes, otherwise the
    /// load balancers. That order also keeps ingress from picking a task that the load balancers do not know yet.
    async fn apply(&self, balancers: &dyn LoadBalancers, table: &EndpointTable) -> u64 {
        let update_ingress = self.ingress.apply(table.endpoints.clone(), table.routes.clone());
        let update_balancers = balancers.apply(table.endpoints.clone());
        if !table.endpoints.serves_routes {
            update_ingress.await;
            return update_balancers.await;
        }
        let version = update_balancers.await;
        update_ingress.await;
        version
    }
}

pub(crate) fn load(path: &std::path::Path) -> Option<EndpointTable> {
    let bytes = atomic_file::read(path).ok().flatten()?;
    match serde_json::from_slice(&bytes) {
        Ok(table) => Some(table),
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "the saved endpoints file is corrupt");
            None
        }
    }
}

/// Encodes a table in the format that `load` reads.
pub(crate) fn encode(table: &EndpointTable) -> Result<Vec<u8>, serde_json::Error> {
    serde_json::to_vec(table)
}

async fn save(path: PathBuf, table: EndpointTable) {
    let written = cluster_daemon::run_blocking(move || {
        let bytes = encode(&table).map_err(|error| error.to_string())?;
        atomic_file::replace_unsynced(&path, &bytes)
            .map_err(|error| cluster_daemon::error_chain(&error))
    });
    if let Ok(Err(error)) = written.await {
        tracing::warn!(%error, "failed to save the endpoints");
    }
}

#[cfg(test)]
mod tests;
