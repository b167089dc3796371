//! Keeps network clients away from tasks whose data is being restored, because the restore would erase their writes.
//!
//! *Flow*: the managers list the tasks, and [`run`] installs and removes the filters of `cluster_network::isolation`.
//! *Guarantees*: a listed task is isolated before its container starts and before its dump is read ([`ensure`]). Its
//! filter is removed once the managers no longer list it and the restore command has ended.
//! *On failure* of this worker the filters stay in the kernel. A marker file for each lets the next worker find them,
//! and that worker removes none before it has heard from a manager.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::chain;
use cluster_model::TaskId;
use cluster_network::{Ipv6Prefix, isolation};
use cluster_pb::dispatcher::v1 as pb;
use tokio::sync::{Mutex, watch};

use crate::node::{LocalNode, container_id};
use crate::storage::image_files::read_folder;
use crate::volumes::Volumes;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

type Peers = BTreeSet<IpAddr>;

pub(crate) struct Isolation {
    /// Never marked as seen, so a clone reports a change as soon as any manager has sent work.
    orders: watch::Receiver<pb::VolumeWork>,
    /// The filters that may exist, by the task that owns the network namespace.
    filters: Mutex<BTreeMap<TaskId, Filter>>,
}

#[derive(Default)]
struct Filter {
    /// The peers that it admits; `None` if it is not known to be installed.
    peers: Option<Peers>,
    guards: Arc<()>,
}

/// The filter is not removed while this exists.
pub struct Guard {
    _count: Arc<()>,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot block the task's clients for its restore: {}", chain(.0))]
pub struct IsolationError(#[source] io::Error);

impl Isolation {
    pub(crate) fn new(orders: watch::Receiver<pb::VolumeWork>) -> Self {
        Self { orders, filters: Mutex::default() }
    }
}

/// Isolates the task now, if it is in the managers' list of tasks to isolate.
pub async fn ensure(volumes: &Volumes, task: &str) -> Result<Option<Guard>, IsolationError> {
    let is_named = volumes.wanted.borrow().isolate.iter().any(|item| item.task_id == task);
    if !is_named {
        return Ok(None);
    }
    Box::pin(ensure_named(volumes, task)).await.map_err(IsolationError)
}

async fn ensure_named(volumes: &Volumes, task: &str) -> io::Result<Option<Guard>> {
    let mut filters = volumes.isolation.filters.lock().await;
    let Some(owner) = namespace_owner(&volumes.node, task).await? else { return Ok(None) };
    let Some(peers) = wanted_filters(volumes).await?.remove(&owner) else { return Ok(None) };
    let filter = filters.entry(owner).or_default();
    install(&volumes.node, owner, filter, peers).await?;
    Ok(Some(Guard { _count: filter.guards.clone() }))
}

/// Makes the filters follow the managers' orders. Never returns.
pub async fn run(volumes: &Volumes) {
    let mut orders = volumes.isolation.orders.clone();
    // The sender is part of `volumes`, so the channel is never closed.
    let _ = orders.changed().await;
    let mut has_adopted = false;
    loop {
        let reconciled = Box::pin(reconcile(volumes, &mut has_adopted)).await;
        if let Err(error) = &reconciled {
            tracing::warn!(error = %chain(error), "failed to update the isolation of tasks; retrying");
        }
        let is_settled = matches!(reconciled, Ok(true));
        tokio::select! {
            _ = orders.changed() => {}
            () = tokio::time::sleep(RETRY_INTERVAL), if !is_settled => {}
        }
    }
}

/// Returns false if a filter that is no longer wanted still has a guard. A failure of one filter delays no other.
async fn reconcile(volumes: &Volumes, has_adopted: &mut bool) -> io::Result<bool> {
    let node = &volumes.node;
    let mut filters = volumes.isolation.filters.lock().await;
    if !*has_adopted {
        for marker in read_folder(&node.data.isolation_markers())? {
            let name = marker.file_name().and_then(|name| name.to_str());
            if let Some(owner) = name.and_then(|name| name.parse::<TaskId>().ok()) {
                filters.entry(owner).or_default();
            }
        }
        *has_adopted = true;
    }
    let mut wanted = wanted_filters(volumes).await?;
    let owners: BTreeSet<TaskId> = wanted.keys().chain(filters.keys()).copied().collect();
    let (mut outcome, mut is_settled) = (Ok(()), true);
    for owner in owners {
        let filter = filters.entry(owner).or_default();
        if let Some(peers) = wanted.remove(&owner) {
            let installed = install(node, owner, filter, peers).await;
            outcome = outcome.and(installed);
        } else if Arc::strong_count(&filter.guards) > 1 {
            is_settled = false;
        } else {
            filter.peers = None;
            let removed = remove(node, owner).await;
            if removed.is_ok() {
                filters.remove(&owner);
            }
            outcome = outcome.and(removed);
        }
    }
    outcome.map(|()| is_settled)
}

/// The peers that each filter must admit, by the task that owns the network namespace.
async fn wanted_filters(volumes: &Volumes) -> io::Result<BTreeMap<TaskId, Peers>> {
    let named = volumes.wanted.borrow().isolate.clone();
    let mut wanted: BTreeMap<TaskId, Peers> = BTreeMap::new();
    for item in named {
        let Some(owner) = namespace_owner(&volumes.node, &item.task_id).await? else { continue };
        let prefix = item.ipv6_prefix.parse::<Ipv6Prefix>().ok();
        let peers = wanted.entry(owner).or_default();
        for address in item.peers.iter().filter_map(|peer| peer.parse::<Ipv4Addr>().ok()) {
            peers.insert(IpAddr::V4(address));
            peers.extend(prefix.map(|prefix| IpAddr::V6(prefix.embed(address))));
        }
    }
    Ok(wanted)
}

/// The task itself, or the one whose network it shares. `None` if it has no container, or that has exited.
async fn namespace_owner(node: &LocalNode, task: &str) -> io::Result<Option<TaskId>> {
    let Ok(task) = task.parse::<TaskId>() else { return Ok(None) };
    let id = container_id(task);
    let container = node.runtime.inspect(&id).await.map_err(io::Error::other)?;
    Ok(container
        .filter(|container| container.state.exit().is_none())
        .map(|container| node.services.network_owner(&container.labels).unwrap_or(task)))
}

async fn install(
    node: &LocalNode,
    owner: TaskId,
    filter: &mut Filter,
    peers: Peers,
) -> io::Result<()> {
    if filter.peers.as_ref() == Some(&peers) {
        return Ok(());
    }
    filter.peers = None;
    let id = owner.to_string();
    if let Some(namespace) = node.services.network_namespace(&id) {
        // The marker comes first, so that no filter exists without one.
        let markers = node.data.isolation_markers();
        tokio::fs::create_dir_all(&markers).await?;
        tokio::fs::write(markers.join(&id), b"").await?;
        isolation::isolate(&namespace, &peers).await?;
        tracing::info!(task_id = id, "the task is isolated from its clients for a restore");
    }
    filter.peers = Some(peers);
    Ok(())
}

async fn remove(node: &LocalNode, owner: TaskId) -> io::Result<()> {
    let id = owner.to_string();
    if let Some(namespace) = node.services.network_namespace(&id) {
        isolation::lift(&namespace).await?;
        tracing::info!(task_id = id, "the task is no longer isolated from its clients");
    }
    match tokio::fs::remove_file(node.data.isolation_markers().join(&id)).await {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
