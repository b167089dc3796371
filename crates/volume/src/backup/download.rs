//! Reads one backup from its repository, for a user's download.

use cluster_model::volume::backup_hosts::is_same_or_ancestor;
use cluster_model::volume::backups::BackupMethod;
use cluster_pb::control::v1::BackupDownload;
use cluster_pb::dispatcher::v1::Repository;
use cluster_restic::SNAPSHOT_DIR_NAME;
use tokio::io::AsyncWrite;

use super::error::BackupError;
use super::{DUMP_FILE_NAME, repository_from_pb};
use crate::node::LocalNode;

/// Writes the backup's dump, or a tar archive of its files. After a failure, the sink may have partial data.
pub async fn write_backup(
    node: &LocalNode,
    config: &Repository,
    request: &BackupDownload,
    sink: &mut (impl AsyncWrite + Unpin),
) -> Result<(), BackupError> {
    let (repository, host) = repository_from_pb(node, Some(config))?;
    let snapshots = repository.snapshots().await?;
    let snapshot = snapshots.iter().find(|snapshot| snapshot.id == request.id);
    let snapshot = snapshot.ok_or(BackupError::UnknownDownload)?;
    if request.only_own && !is_same_or_ancestor(&snapshot.host, host) {
        return Err(BackupError::ForeignDownload);
    }
    let name = match snapshot.method.parse() {
        Ok(BackupMethod::Dump) => DUMP_FILE_NAME,
        Ok(_) => SNAPSHOT_DIR_NAME,
        Err(_) => return Err(BackupError::UnknownDownload),
    };
    Box::pin(repository.dump(&snapshot.id, name, sink)).await?;
    Ok(())
}
