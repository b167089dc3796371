//! Probes the paths to the nodes whose tasks share a network with local tasks. A node that reaches its manager may still
//! be unreachable from other workers, behind NAT, a firewall or a link with a small MTU.
//!
//! *Flow*: each pass probes a bounded number of paths, those that were probed longest ago first. A path that keeps failing is
//! reported to the managers, and virtual IPs avoid the tasks behind it while a service has others.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use cluster_daemon::lock;
use cluster_network::Subnet;
use cluster_network::dns::{PathProbe, PathState};
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::broken_path::Kind;
use futures::future::join_all;
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::{LocalTask, RoutedNetwork};
use crate::networks::NetworkTable;

const PROBE_INTERVAL: Duration = Duration::from_secs(20);
/// Replaces [`PROBE_INTERVAL`] for a path whose last probe failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
const FAILURES_UNTIL_BROKEN: u32 = 3;
const MAX_PROBES_PER_PASS: usize = 16;
const MAX_REPORTED_PATHS: usize = 32;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The other node's id, and the kind of path to it.
type PathId = (String, Kind);

#[derive(Debug, PartialEq, Eq)]
enum Probe {
    FromTask(PathProbe),
    Connect(SocketAddr),
}

impl Probe {
    async fn run(&self) -> Option<PathState> {
        match self {
            Self::FromTask(probe) => probe.run().await,
            Self::Connect(address) => {
                let result =
                    tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
                Some(if matches!(result, Ok(Ok(_))) { PathState::Open } else { PathState::Silent })
            }
        }
    }
}

/// The paths that keep failing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct BrokenPaths(BTreeMap<PathId, PathState>);

impl BrokenPaths {
    /// Returns the address blocks that tasks of this network cannot reach.
    pub fn blocks(&self, table: &NetworkTable, network_id: &str) -> Vec<Subnet> {
        let kind = path_kind(table, network_id);
        let nodes = self.0.keys().filter(|(_, broken)| *broken == kind);
        nodes.flat_map(|(node_id, _)| node_blocks(table, node_id)).collect()
    }

    pub fn to_pb(&self) -> Vec<pb::BrokenPath> {
        let paths = self.0.iter().take(MAX_REPORTED_PATHS);
        let to_pb = |((node_id, kind), state): (&PathId, &PathState)| pb::BrokenPath {
            node_id: node_id.clone(),
            kind: (*kind).into(),
            only_large_packets: *state == PathState::LargePacketsLost,
        };
        paths.map(to_pb).collect()
    }
}

struct LastProbe {
    at: Instant,
    state: PathState,
    failures: u32,
}

impl RoutedNetwork {
    /// Probes the paths to other nodes. Never returns.
    pub async fn probe_paths(&self) {
        let (inner, mut history) = (&self.0, BTreeMap::<PathId, LastProbe>::new());
        loop {
            let has_failures = history.values().any(|last| last.failures > 0);
            tokio::time::sleep(if has_failures { RETRY_INTERVAL } else { PROBE_INTERVAL }).await;
            let table = inner.table.borrow().clone();
            let tasks = inner.tasks.lock().await.clone().unwrap_or_default();
            let probes = plan_probes(&inner.local_node().node_id, &table, &tasks);
            history.retain(|path, _| probes.contains_key(path));
            let is_due =
                |last: &LastProbe| last.failures > 0 || last.at.elapsed() >= PROBE_INTERVAL;
            let mut due: Vec<_> =
                probes.iter().filter(|(path, _)| history.get(path).is_none_or(is_due)).collect();
            // Failed paths come first, so that a large cluster does not delay their confirmation or their return.
            due.sort_by_key(|(path, _)| {
                let last = history.get(path);
                (last.is_none_or(|last| last.failures == 0), last.map(|last| last.at))
            });
            // They get only half of a pass, so that the other paths are probed too.
            let failed = due.partition_point(|(path, _)| {
                history.get(path).is_some_and(|last| last.failures > 0)
            });
            due.drain(failed.min(MAX_PROBES_PER_PASS / 2)..failed);
            due.truncate(MAX_PROBES_PER_PASS);
            let states = join_all(due.iter().map(|(_, probe)| probe.run())).await;
            for ((path, _), state) in due.into_iter().zip(states) {
                let state = state.unwrap_or(PathState::Open);
                let earlier = history.get(path).map_or(0, |last| last.failures);
                let failures = if state == PathState::Open { 0 } else { earlier.saturating_add(1) };
                history.insert(path.clone(), LastProbe { at: Instant::now(), state, failures });
            }
            let broken = history.iter().filter(|(_, last)| last.failures >= FAILURES_UNTIL_BROKEN);
            let broken =
                BrokenPaths(broken.map(|(path, last)| (path.clone(), last.state)).collect());
            if std::mem::replace(&mut *lock(&inner.broken_paths), broken.clone()) != broken {
                tracing::info!(broken = ?broken.0, "the broken paths to other nodes have changed");
                if let Some(tasks) = inner.tasks.lock().await.as_mut() {
                    inner.apply_and_log(tasks).await;
                }
            }
        }
    }
}

fn path_kind(table: &NetworkTable, network_id: &str) -> Kind {
    let is_encrypted = table.networks.get(network_id).is_some_and(|network| network.encrypted);
    if is_encrypted { Kind::Encrypted } else { Kind::Tunnel }
}

fn node_blocks(table: &NetworkTable, node_id: &str) -> impl Iterator<Item = Subnet> {
    let blocks = table.nodes.get(node_id).into_iter().flat_map(|node| &node.blocks);
    blocks.filter_map(|block| block.parse().ok())
}

/// Returns one probe for each path that local tasks may use.
fn plan_probes(
    local_id: &str,
    table: &NetworkTable,
    tasks: &BTreeMap<String, LocalTask>,
) -> BTreeMap<PathId, Probe> {
    let all_tasks = table.services.values().flat_map(|service| service.tasks.iter());
    let mut task_networks = BTreeMap::<Ipv4Addr, &String>::new();
    let mut sources = BTreeMap::new();
    for (id, task) in all_tasks {
        // A task with its own network stack has no addresses in its namespace.
        let local =
            tasks.get(id).filter(|task| task.is_connected && !task.assignment.has_own_stack);
        for (network_id, address) in &task.addresses {
            task_networks.insert(*address, network_id);
            sources.extend(local.map(|local| (network_id, (local, *address))));
        }
    }
    let unassigned_in = |block: Subnet| {
        let mut addresses = (block.network()..=block.broadcast()).rev();
        addresses.find(|address| !task_networks.contains_key(address)).unwrap_or(block.network())
    };
    let mut probes = BTreeMap::new();
    for (node_id, node) in table.nodes.iter().filter(|(id, _)| *id != local_id) {
        for block in node_blocks(table, node_id) {
            let remote = task_networks.range(block.network()..=block.broadcast()).next();
            let Some((remote_task, network_id)) = remote else { continue };
            if node.mesh_port != 0 {
                let address = SocketAddr::new(node.address, node.mesh_port);
                probes.insert((node_id.clone(), Kind::MeshPort), Probe::Connect(address));
            }
            let Some((source, address)) = sources.get(network_id) else { continue };
            let local_block =
                || node_blocks(table, local_id).find(|block| block.contains(*address));
            probes.entry((node_id.clone(), path_kind(table, network_id))).or_insert_with(|| {
                Probe::FromTask(PathProbe {
                    netns: source.netns.clone(),
                    local_address: local_block().map_or(*address, unassigned_in),
                    remote_address: unassigned_in(block),
                    remote_task: *remote_task,
                })
            });
        }
    }
    probes
}
