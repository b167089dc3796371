//! The settings and services of the local node that volumes depend on.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use cluster_model::TaskId;
use cluster_runtime::{ContainerId, Runtime};

use crate::dirs::VolumeDirs;
use crate::storage::file_systems::FileSystems;

pub struct LocalNode {
    pub id: String,
    pub name: String,
    pub dirs: VolumeDirs,
    /// The directories that bind mounts may come from. An empty list allows all.
    pub allowed_binds: Vec<PathBuf>,
    /// The bandwidth limit for backups and checks with low priority, in KiB per second.
    pub backup_bandwidth_kib: Option<u32>,
    pub runtime: Arc<dyn Runtime>,
    pub file_systems: Arc<dyn FileSystems>,
    pub services: Arc<dyn NodeServices>,
}

/// Access to the worker's images and networks.
#[async_trait]
pub trait NodeServices: Send + Sync {
    /// Pulls the container image of a task that will start on this node once its volume has arrived.
    async fn pull_image(&self, image: &str) -> io::Result<()>;
    /// Returns the file that pins the network namespace of a container.
    fn network_namespace(&self, container: &str) -> Option<PathBuf>;
    /// Returns the task whose network a container with these labels shares.
    fn network_owner(&self, labels: &BTreeMap<String, String>) -> Option<TaskId>;
    /// Returns whether a container with these labels runs in a sandbox, whose packets bypass the firewall of its namespace.
    fn is_sandboxed(&self, labels: &BTreeMap<String, String>) -> bool;
}

/// Returns the id of a task's container, which equals the id of the task.
pub(crate) fn container_id(task: TaskId) -> ContainerId {
    // A task id has 13 letters and digits, which is always a valid container id.
    ContainerId::new(task.to_string())
        .unwrap_or_else(|_| unreachable!("task ids are valid container ids"))
}

#[cfg(test)]
pub(crate) mod testing;
