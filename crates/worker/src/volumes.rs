//! Connects the crate `cluster_volume` to this worker's node, assignments and peer socket.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use cluster_model::TaskId;
use cluster_volume::Volumes;
use cluster_volume::backup::snapshots;
use cluster_volume::mount::TaskVolumes;
use cluster_volume::node::{LocalNode, NodeServices};
use cluster_volume::replication::Copies;
use cluster_volume::replication::protocol::Opened;
use cluster_volume::storage::attachments::HeldData;
use cluster_volume::storage::image_files::ImageFiles;
use cluster_volume::storage::subvolumes::Writer;
use tokio::net::UnixListener;

use crate::assignments::Assignment;
use crate::images;
use crate::logs::{Logs, last_lines};
use crate::managers::member;
use crate::node::data_dir::DataDir;
use crate::node::{Node, Parts};
use crate::task::shared_networks;

pub fn new(node: &Node) -> Volumes {
    Volumes::new(LocalNode {
        id: node.id.clone(),
        name: node.name.clone(),
        data: node.data.volumes(),
        allowed_binds: node.allowed_binds.clone(),
        backup_bandwidth_kib: node.backup_bandwidth_kib,
        runtime: node.parts.runtime.clone(),
        file_systems: node.parts.file_systems.clone(),
        services: Arc::new(node.parts.clone()),
    })
}

/// The first btrfs image raises the version of the data directory, so that older workers refuse it.
pub fn image_files(data: DataDir) -> ImageFiles {
    ImageFiles::new(data.volumes(), move || member::note_btrfs(&data).map_err(io::Error::other))
}

#[async_trait]
impl NodeServices for Parts {
    async fn pull_image(&self, image: &str) -> io::Result<()> {
        images::fetch(&*self.images, image).await.map_err(io::Error::other)
    }

    fn network_namespace(&self, container: &str) -> Option<PathBuf> {
        self.network.namespace(container)
    }

    fn network_owner(&self, labels: &BTreeMap<String, String>) -> Option<TaskId> {
        labels.get(shared_networks::LABEL)?.parse().ok()
    }
}

pub(crate) fn of_task(assignment: &Assignment) -> TaskVolumes<'_> {
    TaskVolumes {
        id: assignment.task,
        container: &assignment.spec.container,
        given: &assignment.volumes,
    }
}

/// Returns the copies that the task's container uses, or `None` if it uses none.
pub(crate) fn attachment(data: &DataDir, assignment: &Assignment) -> Option<HeldData> {
    let slot = format!("{}.{}", assignment.service_name, assignment.slot);
    HeldData::of(&data.volumes(), slot, &assignment.volumes)
}

/// Takes snapshots of the volumes that the task writes, if it is the first task of its revision. Blocking.
pub(crate) fn snapshot_before_start(volumes: &Volumes, assignment: &Assignment) {
    let writer = Writer { service: assignment.service.to_string(), revision: assignment.revision };
    let written =
        assignment.volumes.iter().filter(|given| assignment.spec.writes_volume(&given.name));
    snapshots::before_start(volumes, &writer, written);
}

/// Serves all that other workers bring, their last lines too. Does not end but for an error.
pub async fn serve_peers(
    volumes: Arc<Volumes>,
    copies: Arc<Copies>,
    logs: Arc<Logs>,
) -> io::Result<()> {
    let socket = volumes.node.data.worker_socket();
    let _ = fs::remove_file(&socket);
    let listener = UnixListener::bind(&socket)?;
    fs::set_permissions(&socket, fs::Permissions::from_mode(0o600))?;
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            // For example, the process is out of file descriptors for a moment.
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection for volume data");
                tokio::time::sleep(std::time::Duration::from_secs(1)).await;
                continue;
            }
        };
        let (copies, logs) = (copies.clone(), logs.clone());
        tokio::spawn(async move {
            let served = match Opened::read(stream).await {
                Ok(opened) if opened.line == last_lines::OPENING => {
                    if let Opened { sender: Some(sender), mut stream, .. } = opened
                        && let Err(error) = logs.kept.receive(&sender, &mut stream).await
                    {
                        tracing::debug!(node_id = sender, %error, "last lines broke off");
                    }
                    return;
                }
                // The other worker left without a word.
                Ok(opened) if opened.line.is_empty() => return,
                Ok(opened) => copies.serve_opened(opened).await,
                Err(error) => Err(error),
            };
            if let Err(error) = served {
                tracing::warn!(%error, "data of a volume broke off on its way here");
            }
        });
    }
}
