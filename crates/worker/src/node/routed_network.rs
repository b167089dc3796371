//! The network driver that connects each task either to this node's router, if the task has a cluster address, or to
//! the bridge. The router is the network namespace that forwards the packets of this node's tasks.
//!
//! *Flow*: managers send the network table ([`RoutedNetwork::apply_networks`]), and supervisors attach the local tasks.
//! Whenever the table or the tasks change, the desired state of the router and of the DNS resolver is recomputed.
//!
//! *Guarantees*: [`NetworkDriver::apply_networks`] returns once new connections are routed according to the table. The
//! tasks of a previous worker process are not touched until [`NetworkDriver::recover`] has listed the live tasks.

mod desired_state;
mod path_probes;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use cluster_daemon::{error_chain, lock};
use cluster_model::node::NodeEncryption;
use cluster_network::dns::{self, ConnectivityReport};
use cluster_network::router::{self, PrivateKey, RouteSnapshot, UnconnectedTasks};
use cluster_network::{
    ContainerDialer, Ipv6Prefix, ListeningPorts, Router, Subnet, UnreachablePort,
};
use cluster_pb::dispatcher::v1::BrokenPath;
use tokio::net::TcpStream;
use tokio::sync::{Mutex, watch};

use super::adapters::{BridgeNetwork, closed_ports};
use super::{
    ContainerDns, DiscoveryConfig, NetworkAssignment, NetworkAttachment, NetworkDriver,
    NetworkError,
};
use crate::networks::NetworkTable;
use desired_state::{avoid_broken_paths, dns_records, router_state};
use path_probes::BrokenPaths;

/// How long to wait for the address block (a range allocated to this node) that contains a task's address. Managers
/// send blocks and tasks in different messages.
const ADDRESS_BLOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for an address that an older local task still uses while it is stopping.
const ADDRESS_RELEASE_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay before a container's network is removed, so that its last packets are still delivered.
const DETACH_DELAY: Duration = Duration::from_secs(1);

/// This node's network parameters, as seen by other nodes.
#[derive(Clone, Debug)]
pub struct LocalNodeConfig {
    pub node_id: String,
    pub underlay_address: IpAddr,
    pub mtu: u32,
    /// If `None`, no task of an encrypted network is placed on this node.
    pub encryption: Option<NodeEncryption>,
    /// The cluster's prefix, on a host without IPv4. All tasks then get an IPv6 address, to reach external hosts.
    pub ipv6_only_prefix: Option<Ipv6Prefix>,
}

#[derive(Clone)]
pub struct RoutedNetwork(Arc<RoutedNetworkInner>);

struct RoutedNetworkInner {
    local_node: std::sync::Mutex<LocalNodeConfig>,
    bridge: BridgeNetwork,
    router: Router,
    dns: Arc<dyn ContainerDns>,
    dialer: ContainerDialer,
    /// The directory in which the tasks' network namespaces are pinned.
    netns_dir: PathBuf,
    table: watch::Sender<Arc<NetworkTable>>,
    /// The local tasks by id; `None` until the tasks of the previous worker process have been recovered.
    tasks: Mutex<Option<BTreeMap<String, LocalTask>>>,
    /// Counts removed tasks, to wake callers that wait for an address.
    removals: watch::Sender<u64>,
    broken_paths: std::sync::Mutex<BrokenPaths>,
}

/// A task on this node that has a cluster address.
#[derive(Clone, Debug)]
struct LocalTask {
    netns: PathBuf,
    assignment: NetworkAssignment,
    /// Whether the last reconciliation connected the task to the router.
    is_connected: bool,
}

impl LocalTask {
    fn addresses(&self) -> impl Iterator<Item = Ipv4Addr> {
        self.assignment.addresses.iter().map(|(_, address)| *address)
    }
}

impl RoutedNetwork {
    pub fn new(
        local_node: LocalNodeConfig,
        bridge: BridgeNetwork,
        router: Router,
        dns: Arc<dyn ContainerDns>,
        netns_dir: PathBuf,
    ) -> Self {
        let dialer = ContainerDialer::new(bridge.0.config().subnet, router.sockets());
        Self(Arc::new(RoutedNetworkInner {
            local_node: local_node.into(),
            bridge,
            router,
            dns,
            dialer,
            netns_dir,
            table: watch::Sender::default(),
            tasks: Mutex::default(),
            removals: watch::Sender::default(),
            broken_paths: std::sync::Mutex::default(),
        }))
    }
}

impl RoutedNetworkInner {
    fn local_node(&self) -> LocalNodeConfig {
        lock(&self.local_node).clone()
    }

    /// Reconciles the router and the DNS resolver. Returns the tasks whose veth pair could not be set up, with the
    /// errors.
    async fn apply(
        &self,
        tasks: &mut BTreeMap<String, LocalTask>,
    ) -> Result<UnconnectedTasks, NetworkError> {
        let table = self.table.borrow().clone();
        if table.networks.is_empty() {
            return Ok(UnconnectedTasks::new());
        }
        let desired = router_state(&self.local_node(), &table, tasks);
        let mut desired = desired.map_err(|error| NetworkError(error.to_string()))?;
        avoid_broken_paths(&mut desired, &table, &lock(&self.broken_paths));
        self.dns.set_records(dns_records(&table, tasks, &desired)).await;
        let result = self.router.apply(desired).await;
        for (id, task) in tasks {
            task.is_connected =
                result.as_ref().is_ok_and(|unconnected| !unconnected.contains_key(id));
        }
        result.map_err(|error| NetworkError(error_chain(&error)))
    }

    /// Like [`RoutedNetworkInner::apply`], but only logs errors, for callers that wait for no specific task. Returns
    /// whether the state is in effect.
    async fn apply_and_log(&self, tasks: &mut BTreeMap<String, LocalTask>) -> bool {
        match self.apply(tasks).await {
            Ok(unconnected) => {
                for (task_id, error) in unconnected {
                    tracing::warn!(task_id, error = %error_chain(&error), "failed to connect a task");
                }
                true
            }
            Err(error) => {
                tracing::warn!(%error, "failed to configure the router");
                false
            }
        }
    }

    /// Updates the assignment of an already attached task, such as a recovered task. Returns `false` if the task is
    /// new.
    async fn update_existing(&self, id: &str, task: &LocalTask) -> bool {
        let mut tasks = self.tasks.lock().await;
        let Some(existing) = tasks.as_mut().and_then(|tasks| tasks.get_mut(id)) else {
            return false;
        };
        existing.assignment = task.assignment.clone();
        true
    }

    /// Creates the task's network namespace and veth pair.
    async fn connect(&self, id: &str, task: &LocalTask) -> Result<(), NetworkError> {
        let created = router::create_task_netns(&task.netns).await;
        created.map_err(|error| NetworkError(format!("making its network namespace: {error}")))?;
        self.reserve_addresses(id, task).await?;
        let mut tasks = self.tasks.lock().await;
        let Some(tasks) = tasks.as_mut() else { return Ok(()) };
        // When many tasks start, one reconciliation connects all that are waiting for the lock.
        if tasks.get(id).is_some_and(|task| task.is_connected) {
            return Ok(());
        }
        match self.apply(tasks).await?.remove(id) {
            Some(error) => Err(NetworkError(error_chain(&error))),
            None => Ok(()),
        }
    }

    /// Waits until the task's addresses are in this node's blocks and no older local task uses them, then registers the
    /// task.
    async fn reserve_addresses(&self, id: &str, task: &LocalTask) -> Result<(), NetworkError> {
        let node_id = self.local_node().node_id;
        let owns_addresses = |table: &Arc<NetworkTable>| {
            let entry = table.nodes.get(&node_id);
            let blocks = entry.iter().flat_map(|entry| &entry.blocks);
            let blocks: Vec<Subnet> = blocks.filter_map(|block| block.parse().ok()).collect();
            let is_in_blocks = |address| blocks.iter().any(|block| block.contains(address));
            task.addresses().all(is_in_blocks)
        };
        let mut table = self.table.subscribe();
        if tokio::time::timeout(ADDRESS_BLOCK_TIMEOUT, table.wait_for(owns_addresses))
            .await
            .is_err()
        {
            let addresses = task.assignment.addresses.clone();
            return Err(NetworkError(format!(
                "no manager has reported the nodes of {addresses:?}"
            )));
        }
        let mut removals = self.removals.subscribe();
        let wait_until_free = async {
            loop {
                removals.borrow_and_update();
                {
                    let mut tasks = self.tasks.lock().await;
                    let tasks = tasks.get_or_insert_default();
                    let conflicts = |(other_id, other_task): (&String, &LocalTask)| {
                        other_id != id
                            && other_task
                                .addresses()
                                .any(|ip| task.addresses().any(|own_ip| own_ip == ip))
                    };
                    if !tasks.iter().any(conflicts) {
                        tasks.insert(id.to_owned(), task.clone());
                        return;
                    }
                }
                // The channel is never closed.
                let _ = removals.changed().await;
            }
        };
        let result = tokio::time::timeout(ADDRESS_RELEASE_TIMEOUT, wait_until_free).await;
        result.map_err(|_| NetworkError("an older task here still has its address".to_owned()))
    }

    async fn remove_task(&self, id: &str) {
        let mut tasks = self.tasks.lock().await;
        let was_attached = tasks.as_mut().and_then(|tasks| tasks.remove(id)).is_some();
        if let Some(tasks) = tasks.as_mut().filter(|_| was_attached) {
            self.apply_and_log(tasks).await;
            // The lock is still held, so that no new task gets the address while UDP flows lead to it.
            self.router.flush_udp_flows().await;
        }
        if let Err(error) = router::release_task_netns(&self.netns(id)) {
            tracing::warn!(%error, "failed to release a task's network namespace");
        }
        self.removals.send_modify(|removals| *removals += 1);
    }

    fn netns(&self, id: &str) -> PathBuf {
        self.netns_dir.join(id)
    }
}

#[async_trait]
impl NetworkDriver for RoutedNetwork {
    async fn attach(
        &self,
        id: &str,
        assignment: Option<NetworkAssignment>,
    ) -> Result<NetworkAttachment, NetworkError> {
        let inner = &self.0;
        let ip = assignment.as_ref().and_then(|assignment| Some(assignment.addresses.first()?.1));
        let (Some(assignment), Some(ip)) = (assignment, ip) else {
            return inner.bridge.attach(id, None).await;
        };
        let task = LocalTask { netns: inner.netns(id), assignment, is_connected: false };
        if inner.update_existing(id, &task).await {
            // The container is already running, so a failure is only logged and its network stays as it is.
            if let Some(tasks) = inner.tasks.lock().await.as_mut() {
                inner.apply_and_log(tasks).await;
            }
        } else if let Err(error) = inner.connect(id, &task).await {
            inner.remove_task(id).await;
            return Err(error);
        }
        Ok(NetworkAttachment {
            netns: Some(task.netns),
            ip: Some(ip),
            discovery: Some(DiscoveryConfig { host_address: inner.router.host_address() }),
        })
    }

    async fn detach(&self, id: &str) -> Result<(), NetworkError> {
        let is_on_router =
            self.0.tasks.lock().await.as_ref().is_some_and(|tasks| tasks.contains_key(id));
        if !is_on_router {
            return self.0.bridge.detach(id).await;
        }
        let (inner, id) = (self.0.clone(), id.to_owned());
        tokio::spawn(async move {
            tokio::time::sleep(DETACH_DELAY).await;
            inner.remove_task(&id).await;
        });
        Ok(())
    }

    async fn closed_ports(&self, id: &str, ports: &[u16]) -> std::io::Result<Vec<UnreachablePort>> {
        match self.0.netns(id) {
            netns if netns.exists() => {
                Ok(closed_ports(ListeningPorts::from_netns(&netns).await?.as_ref(), ports))
            }
            _ => self.0.bridge.closed_ports(id, ports).await,
        }
    }

    async fn recover(
        &self,
        live: &HashSet<String>,
        assignments: &HashMap<String, NetworkAssignment>,
    ) -> Result<HashMap<String, NetworkAttachment>, NetworkError> {
        let inner = &self.0;
        let mut attached = inner.bridge.recover(live, assignments).await?;
        let recovered = recover_tasks(&inner.netns_dir, live, assignments).await;
        let recovered =
            recovered.map_err(|error| NetworkError(format!("finding namespaces: {error}")))?;
        for (id, task) in &recovered {
            let Some(ip) = task.addresses().next() else { continue };
            let netns = Some(task.netns.clone());
            attached.insert(id.clone(), NetworkAttachment { netns, ip: Some(ip), discovery: None });
        }
        let mut tasks = inner.tasks.lock().await;
        inner.apply_and_log(tasks.insert(recovered)).await;
        Ok(attached)
    }

    async fn apply_networks(&self, networks: &Arc<NetworkTable>) -> bool {
        self.0.table.send_replace(networks.clone());
        let is_applied = match self.0.tasks.lock().await.as_mut() {
            Some(tasks) => self.0.apply_and_log(tasks).await,
            None => true,
        };
        self.0.router.flush_udp_flows().await;
        is_applied
    }

    async fn connect_probe(&self, address: SocketAddr) -> std::io::Result<TcpStream> {
        self.0.dialer.connect_probe(address).await
    }

    fn netns_path(&self, id: &str) -> Option<PathBuf> {
        match self.0.netns(id) {
            netns if netns.exists() => Some(netns),
            _ => self.0.bridge.netns_path(id),
        }
    }

    async fn check_name(
        &self,
        id: &str,
        name: &str,
        port: Option<u16>,
    ) -> Result<ConnectivityReport, NetworkError> {
        match self.0.netns(id) {
            netns if netns.exists() => dns::check_connectivity(&netns, name, port)
                .await
                .map_err(|error| NetworkError(format!("looking up `{name}`: {error}"))),
            _ => self.0.bridge.check_name(id, name, port).await,
        }
    }

    async fn route_snapshot(&self) -> RouteSnapshot {
        let result = self.0.router.route_snapshot().await;
        result
            .inspect_err(|error| tracing::debug!(%error, "cannot read routes"))
            .unwrap_or_default()
    }

    async fn tracked_connections(&self) -> u64 {
        let read = || std::fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_count");
        let count = self.0.router.sockets().run_in_netns(read).await;
        count.ok().and_then(|count| count.trim().parse().ok()).unwrap_or(0)
    }

    fn broken_paths(&self) -> Vec<BrokenPath> {
        lock(&self.0.broken_paths).to_pb()
    }

    fn mtu(&self) -> u32 {
        self.0.local_node().mtu
    }

    async fn set_node_address(&self, address: IpAddr) {
        let mtu = self.0.router.mtu(address).await.unwrap_or(self.mtu());
        let updated = LocalNodeConfig { underlay_address: address, mtu, ..self.0.local_node() };
        *lock(&self.0.local_node) = updated;
        if let Some(tasks) = self.0.tasks.lock().await.as_mut() {
            self.0.apply_and_log(tasks).await;
        }
    }

    async fn rekey(&self, key: PrivateKey) {
        if let Some(encryption) = &mut lock(&self.0.local_node).encryption {
            encryption.public_key = key.public_key().to_string();
        }
        if let Err(error) = self.0.router.rekey(key).await {
            tracing::warn!(error = %error_chain(&error), "failed to apply the new encryption key");
        }
    }

    fn encryption(&self) -> Option<NodeEncryption> {
        self.0.local_node().encryption
    }
}

/// Finds the live tasks that a previous worker process connected, and releases all other namespaces.
async fn recover_tasks(
    netns_dir: &Path,
    live: &HashSet<String>,
    assignments: &HashMap<String, NetworkAssignment>,
) -> std::io::Result<BTreeMap<String, LocalTask>> {
    tokio::fs::create_dir_all(netns_dir).await?;
    let mut tasks = BTreeMap::new();
    let mut entries = tokio::fs::read_dir(netns_dir).await?;
    while let Some(entry) = entries.next_entry().await? {
        let (id, netns) = (entry.file_name().to_string_lossy().into_owned(), entry.path());
        let addresses = match assignments.get(&id) {
            _ if !live.contains(&id) => Vec::new(),
            Some(assigned) if assigned.has_own_stack => {
                assigned.addresses.iter().map(|(_, address)| *address).collect()
            }
            _ => router::task_addresses(&netns).await?,
        };
        if addresses.is_empty() {
            router::release_task_netns(&netns)?;
            continue;
        }
        let assignment = recovered_assignment(addresses, assignments.get(&id));
        tasks.insert(id, LocalTask { netns, assignment, is_connected: false });
    }
    if let Err(error) = router::mount_pin_dir(netns_dir) {
        tracing::debug!(%error, "failed to mount the directory of namespaces; tasks start more slowly");
    }
    Ok(tasks)
}

/// Builds a recovered task's assignment from the addresses found in its network namespace, which replace the assigned
/// addresses. The network ids stay empty: `desired_state` finds each address's network by subnet.
fn recovered_assignment(
    addresses: Vec<Ipv4Addr>,
    assigned: Option<&NetworkAssignment>,
) -> NetworkAssignment {
    let addresses = addresses.into_iter().map(|address| (String::new(), address)).collect();
    NetworkAssignment { addresses, ..assigned.cloned().unwrap_or_default() }
}

#[cfg(test)]
mod tests;
