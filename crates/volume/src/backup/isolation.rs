//! Keeps network clients away from tasks whose data is being restored, because the restore would erase their writes.
//!
//! *Flow*: the managers list the tasks to isolate, and [`run`] installs and removes the packet filters of
//! `cluster_network::isolation`.
//!
//! *Guarantees*: a listed task is isolated before its container starts and before its restore command reads a dump
//! ([`ensure_isolated`]). The filter is removed once the managers no longer list the task and the restore command has
//! ended.
//!
//! *On failure* of this worker the filters stay in the kernel. Each has a marker file, through which the restarted
//! worker finds it. That worker removes no filter before it has received work orders from a manager.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::error_chain;
use cluster_model::TaskId;
use cluster_network::{Ipv6Prefix, isolation};
use cluster_pb::dispatcher::v1 as pb;
use tokio::sync::{Mutex, watch};

use crate::node::{LocalNode, container_id};
use crate::storage::image_files::list_dir;
use crate::volumes::LocalVolumes;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

type PeerAddresses = BTreeSet<IpAddr>;

pub(crate) struct TaskIsolation {
    /// Receives the managers' work orders. It is never marked as seen, so `changed` on a clone returns at once if any
    /// manager has ever sent work orders. [`run`] uses this to wait for the first orders.
    orders: watch::Receiver<pb::VolumeWork>,
    /// The filters that may exist, keyed by the task that owns the network namespace.
    filters: Mutex<BTreeMap<TaskId, IsolationFilter>>,
}

#[derive(Default)]
struct IsolationFilter {
    /// The peers that the filter admits, or `None` if the filter is not known to be installed.
    peers: Option<PeerAddresses>,
    /// Cloned into each [`IsolationGuard`], so the reference count shows whether a restore still needs the filter.
    guards: Arc<()>,
}

/// Keeps a task's filter installed until the guard is dropped.
pub struct IsolationGuard {
    _count: Arc<()>,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot block the task's clients for its restore: {}", error_chain(.0))]
pub struct IsolationError(#[source] io::Error);

impl TaskIsolation {
    pub(crate) fn new(orders: watch::Receiver<pb::VolumeWork>) -> Self {
        Self { orders, filters: Mutex::default() }
    }
}

/// Isolates the task now, if it is in the managers' list of tasks to isolate.
pub async fn ensure_isolated(
    volumes: &LocalVolumes,
    task: &str,
) -> Result<Option<IsolationGuard>, IsolationError> {
    let is_listed = volumes.desired.borrow().isolate.iter().any(|item| item.task_id == task);
    if !is_listed {
        return Ok(None);
    }
    Box::pin(install_for_task(volumes, task)).await.map_err(IsolationError)
}

/// Returns whether the task runs in a sandbox, in which case a filter has no effect.
pub async fn is_sandboxed(node: &LocalNode, task: &str) -> io::Result<bool> {
    let Ok(task) = task.parse::<TaskId>() else { return Ok(false) };
    let container = node.runtime.inspect(&container_id(task)).await.map_err(io::Error::other)?;
    Ok(container.is_some_and(|container| node.services.is_sandboxed(&container.labels)))
}

async fn install_for_task(
    volumes: &LocalVolumes,
    task: &str,
) -> io::Result<Option<IsolationGuard>> {
    let mut filters = volumes.isolation.filters.lock().await;
    let Some(owner) = namespace_owner(&volumes.node, task).await? else { return Ok(None) };
    let Some(peers) = desired_filters(volumes).await?.remove(&owner) else { return Ok(None) };
    let filter = filters.entry(owner).or_default();
    install(&volumes.node, owner, filter, peers).await?;
    Ok(Some(IsolationGuard { _count: filter.guards.clone() }))
}

/// Reconciles the filters with the managers' orders. Never returns.
pub async fn run(volumes: &LocalVolumes) {
    let mut orders = volumes.isolation.orders.clone();
    // The sender is part of `volumes`, so the channel is never closed.
    let _ = orders.changed().await;
    let mut has_loaded_markers = false;
    loop {
        let reconciled = Box::pin(reconcile(volumes, &mut has_loaded_markers)).await;
        if let Err(error) = &reconciled {
            tracing::warn!(error = %error_chain(error), "failed to update the isolation of tasks; retrying");
        }
        let is_settled = matches!(reconciled, Ok(true));
        tokio::select! {
            _ = orders.changed() => {}
            () = tokio::time::sleep(RETRY_INTERVAL), if !is_settled => {}
        }
    }
}

/// Installs and removes filters. Returns false if an obsolete filter still has a guard. A failure of one filter does
/// not delay other filters.
async fn reconcile(volumes: &LocalVolumes, has_loaded_markers: &mut bool) -> io::Result<bool> {
    let node = &volumes.node;
    let mut filters = volumes.isolation.filters.lock().await;
    if !*has_loaded_markers {
        for marker in list_dir(&node.dirs.isolation_markers_dir())? {
            let name = marker.file_name().and_then(|name| name.to_str());
            if let Some(owner) = name.and_then(|name| name.parse::<TaskId>().ok()) {
                filters.entry(owner).or_default();
            }
        }
        *has_loaded_markers = true;
    }
    let mut desired = desired_filters(volumes).await?;
    let owners: BTreeSet<TaskId> = desired.keys().chain(filters.keys()).copied().collect();
    let (mut outcome, mut is_settled) = (Ok(()), true);
    for owner in owners {
        let filter = filters.entry(owner).or_default();
        if let Some(peers) = desired.remove(&owner) {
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

/// Returns the peers that each filter must admit, keyed by the task that owns the network namespace.
async fn desired_filters(volumes: &LocalVolumes) -> io::Result<BTreeMap<TaskId, PeerAddresses>> {
    let listed = volumes.desired.borrow().isolate.clone();
    let mut desired: BTreeMap<TaskId, PeerAddresses> = BTreeMap::new();
    for item in listed {
        let Some(owner) = namespace_owner(&volumes.node, &item.task_id).await? else { continue };
        let prefix = item.ipv6_prefix.parse::<Ipv6Prefix>().ok();
        let peers = desired.entry(owner).or_default();
        for address in item.peers.iter().filter_map(|peer| peer.parse::<Ipv4Addr>().ok()) {
            peers.insert(IpAddr::V4(address));
            peers.extend(prefix.map(|prefix| IpAddr::V6(prefix.embed(address))));
        }
    }
    Ok(desired)
}

/// Returns the task that owns this task's network namespace, which may be the task itself. Returns `None` if the task's
/// container is missing or has exited.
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
    filter: &mut IsolationFilter,
    peers: PeerAddresses,
) -> io::Result<()> {
    if filter.peers.as_ref() == Some(&peers) {
        return Ok(());
    }
    filter.peers = None;
    let id = owner.to_string();
    if let Some(namespace) = node.services.network_namespace(&id) {
        // The marker is written first, so that no filter exists without a marker.
        let markers_dir = node.dirs.isolation_markers_dir();
        tokio::fs::create_dir_all(&markers_dir).await?;
        tokio::fs::write(markers_dir.join(&id), b"").await?;
        isolation::isolate(&namespace, &peers).await?;
        tracing::info!(task_id = id, "the task is isolated from its clients for a restore");
    }
    filter.peers = Some(peers);
    Ok(())
}

async fn remove(node: &LocalNode, owner: TaskId) -> io::Result<()> {
    let id = owner.to_string();
    if let Some(namespace) = node.services.network_namespace(&id) {
        isolation::remove(&namespace).await?;
        tracing::info!(task_id = id, "the task is no longer isolated from its clients");
    }
    match tokio::fs::remove_file(node.dirs.isolation_markers_dir().join(&id)).await {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
