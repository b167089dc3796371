//! Marks a backup repository as damaged.
//!
//! restic stores equal data only once, so a new backup may refer to damaged data although the volume is intact. A check
//! that finds damage therefore stores a marker snapshot. While the marker exists, nothing is removed from the
//! repository, and new backups are stored but reported as failed.
//!
//! The marker is in the repository, so every worker sees it, and it is gone when the user replaces the repository. If
//! the user repairs the repository instead, the next successful check of all data removes the marker.

use cluster_daemon::error_chain;
use cluster_pb::dispatcher::v1 as pb;
use cluster_restic::{NewSnapshotMetadata, ResticError, ResticRepository, ResticSnapshot};

use super::error::BackupError;

/// The name of the marker snapshot, used as its backup method, its restic host and its file name. Listings and the
/// retention policy ignore the marker, because no real backup has this method or host.
const MARKER: &str = "damaged";

pub fn has_damage_marker(snapshots: &[ResticSnapshot]) -> bool {
    snapshots.iter().any(|snapshot| snapshot.method == MARKER)
}

/// Awaits a read of the repository, and marks the repository if the read finds damage.
pub async fn mark_on_damage<T>(
    repository: &ResticRepository,
    item: &pb::BackUpPart,
    read: impl Future<Output = Result<T, ResticError>>,
) -> Result<T, BackupError> {
    match read.await {
        Err(ResticError::Damaged { message }) => {
            if let Err(error) = Box::pin(mark(repository, &message)).await {
                tracing::warn!(
                    error = error_chain(&error),
                    "failed to mark a backup repository as damaged"
                );
            }
            Err(BackupError::Damaged { remedy: recovery_hint(repository, item), output: message })
        }
        other => Ok(other?),
    }
}

/// If the repository is marked, reads all its data, and removes the marker if the data is intact.
pub async fn clear_marker_if_intact(
    repository: &ResticRepository,
    item: &pb::BackUpPart,
) -> Result<(), BackupError> {
    let snapshots = repository.snapshots().await?;
    let markers = snapshots.into_iter().filter(|snapshot| snapshot.method == MARKER);
    let markers: Vec<String> = markers.map(|marker| marker.id).collect();
    if markers.is_empty() {
        return Ok(());
    }
    mark_on_damage(repository, item, repository.check(1, 1)).await?;
    Ok(repository.forget_by_id(&markers).await?)
}

async fn mark(repository: &ResticRepository, report: &str) -> Result<(), ResticError> {
    if !has_damage_marker(&repository.snapshots().await?) {
        let metadata = NewSnapshotMetadata { host: MARKER, method: MARKER, is_set_aside: false };
        repository.store_bytes(metadata, MARKER, report.as_bytes()).await?;
    }
    Ok(())
}

/// Returns the instructions for replacing a damaged repository.
pub fn recovery_hint(repository: &ResticRepository, item: &pb::BackUpPart) -> String {
    let pb::PartCopy { volume, part, .. } =
        item.from.clone().and_then(|from| from.copy).unwrap_or_default();
    format!(
        "move the contents of {} elsewhere, then run `clusterctl volume backup {volume}/{part}` and \
         `clusterctl volume verify {volume}/{part}`",
        repository.target().address()
    )
}
