//! Connects the crate `cluster_volume` to this worker's node, assignments and peer socket.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use cluster_model::TaskId;
use cluster_volume::LocalVolumes;
use cluster_volume::backup::snapshots;
use cluster_volume::mount::TaskVolumes;
use cluster_volume::node::{LocalNode, NodeServices};
use cluster_volume::replication::ReplicationService;
use cluster_volume::replication::protocol::IncomingConnection;
use cluster_volume::storage::attachments::VolumeAttachment;
use cluster_volume::storage::image_files::ImageFiles;
use cluster_volume::storage::subvolumes::ServiceRevision;
use tokio::net::UnixListener;

use crate::assignments::Assignment;
use crate::images;
use crate::logs::{LogService, last_lines};
use crate::managers::member;
use crate::node::data_dir::DataDir;
use crate::node::{Node, NodeDrivers};
use crate::task::shared_networks;

pub fn new(node: &Node) -> LocalVolumes {
    LocalVolumes::new(LocalNode {
        id: node.id.clone(),
        name: node.name.clone(),
        dirs: node.data.volumes(),
        allowed_binds: node.allowed_binds.clone(),
        backup_bandwidth_kib: node.backup_bandwidth_kib,
        runtime: node.drivers.runtime.clone(),
        file_systems: node.drivers.file_systems.clone(),
        services: Arc::new(node.drivers.clone()),
    })
}

/// Returns the store of the volumes' file system images. Creating the first btrfs image raises the format version of
/// the data directory, so that older workers, which cannot use such images, refuse to start.
pub fn image_files(data: DataDir) -> ImageFiles {
    ImageFiles::new(data.volumes(), move || {
        member::raise_version_for_btrfs(&data).map_err(io::Error::other)
    })
}

#[async_trait]
impl NodeServices for NodeDrivers {
    async fn pull_image(&self, image: &str) -> io::Result<()> {
        images::pre_pull(&*self.images, image).await.map_err(io::Error::other)
    }

    fn network_namespace(&self, container: &str) -> Option<PathBuf> {
        self.network.netns_path(container)
    }

    fn network_owner(&self, labels: &BTreeMap<String, String>) -> Option<TaskId> {
        labels.get(shared_networks::NETWORK_OWNER_LABEL)?.parse().ok()
    }

    fn is_sandboxed(&self, labels: &BTreeMap<String, String>) -> bool {
        crate::task::sandbox::address(labels).is_some()
    }
}

pub(crate) fn task_volumes(assignment: &Assignment) -> TaskVolumes<'_> {
    TaskVolumes {
        id: assignment.task,
        container: &assignment.spec.container,
        assigned: &assignment.volumes,
    }
}

/// Returns the node-local volume data that the task's container uses, or `None` if it uses none.
pub(crate) fn attachment(data: &DataDir, assignment: &Assignment) -> Option<VolumeAttachment> {
    let slot = format!("{}.{}", assignment.service_name, assignment.slot);
    VolumeAttachment::for_task(&data.volumes(), slot, &assignment.volumes)
}

/// Takes snapshots of the volumes that the task writes, if it is the first task of its revision. Blocking.
pub(crate) fn snapshot_before_start(volumes: &LocalVolumes, assignment: &Assignment) {
    let writer =
        ServiceRevision { service: assignment.service.to_string(), revision: assignment.revision };
    let written_volumes =
        assignment.volumes.iter().filter(|volume| assignment.spec.writes_volume(&volume.name));
    snapshots::snapshot_before_start(volumes, &writer, written_volumes);
}

/// Accepts connections from other workers, which carry volume data, images, or the last log lines of their tasks.
/// Returns only on error.
pub async fn serve_peers(
    volumes: Arc<LocalVolumes>,
    replication: Arc<ReplicationService>,
    logs: Arc<LogService>,
    images: cluster_image::ImageStore,
) -> io::Result<()> {
    let socket = volumes.node.dirs.worker_socket();
    let _ = fs::remove_file(&socket);
    let listener = UnixListener::bind(&socket)?;
    fs::set_permissions(&socket, fs::Permissions::from_mode(0o600))?;
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            // For example, the process has temporarily run out of file descriptors.
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection for volume data");
                tokio::time::sleep(std::time::Duration::from_secs(1)).await;
                continue;
            }
        };
        let (replication, logs, images) = (replication.clone(), logs.clone(), images.clone());
        tokio::spawn(async move {
            let result = match IncomingConnection::read(stream).await {
                Ok(connection) if connection.request_line == last_lines::PREAMBLE => {
                    if let IncomingConnection { sender_node_id: Some(sender), mut stream, .. } =
                        connection
                        && let Err(error) = logs.last_lines.receive(&sender, &mut stream).await
                    {
                        tracing::debug!(node_id = sender, %error, "failed to receive last lines");
                    }
                    return;
                }
                Ok(IncomingConnection { request_line, mut stream, sender_node_id })
                    if request_line.starts_with(cluster_image::peers::REQUEST_PREFIX) =>
                {
                    if let Err(error) = images.serve_peer(&request_line, &mut stream).await {
                        tracing::debug!(node_id = sender_node_id, %error, "failed to send image content");
                    }
                    return;
                }
                // The peer closed the connection without sending a request.
                Ok(connection) if connection.request_line.is_empty() => return,
                Ok(connection) => replication.serve_incoming(connection).await,
                Err(error) => Err(error),
            };
            if let Err(error) = result {
                tracing::warn!(%error, "failed to receive volume data");
            }
        });
    }
}
