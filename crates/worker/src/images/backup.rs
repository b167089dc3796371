//! Backs up an image that no registry has, or restores it after a recovery.

use std::time::Duration;

use cluster_daemon::error_chain;
use cluster_image::{ImageError, ImageReference, PullPolicy};
use cluster_pb::dispatcher::v1 as pb;
use cluster_volume::LocalVolumes;
use cluster_volume::backup::error::BackupError;
use cluster_volume::backup::images::ImageBackups;

use super::RegistryLogins;
use crate::node::StoreAccess;

/// A registry that does not answer in this time is not relied on for a recovery.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, thiserror::Error)]
pub enum ImageBackupError {
    #[error("{}", error_chain(.0))]
    Image(#[from] ImageError),
    #[error(transparent)]
    Backup(#[from] BackupError),
}

pub async fn sync_backup(
    StoreAccess { store, registries, .. }: StoreAccess<'_>,
    volumes: &LocalVolumes,
    logins: &RegistryLogins,
    request: &pb::SyncImageBackup,
) -> Result<(), ImageBackupError> {
    let image: &ImageReference = &request.image.parse()?;
    let login = logins.for_image(image);
    let ask_registry =
        async { store.open_repository(image, registries, login.clone()).await?.resolve().await };
    if !image.is_built()
        && !store.is_loaded(image)
        && matches!(tokio::time::timeout(REGISTRY_TIMEOUT, ask_registry).await, Ok(Ok(_)))
    {
        return Ok(());
    }
    let digest = image.digest().map(ToString::to_string).unwrap_or_default();
    let backups = ImageBackups::open(&volumes.node, request.repository.as_ref()).await?;
    let local =
        store.ensure_image(image, PullPolicy::Missing, registries, login.clone(), None).await;
    match (local, backups.contains(&digest)) {
        (Ok(_), true) => {}
        (Ok(_image), false) => {
            let (dir, bytes) = store.export(image).await?;
            backups.store(&digest, dir.path(), bytes).await?;
            tracing::info!(%image, bytes, "backed up an image");
            if let Err(error) = backups.remove_expired(&request.kept_digests).await {
                tracing::warn!(%error, "failed to remove expired backups of images");
            }
        }
        (Err(_), true) => {
            let dir = store.create_export_dir().await?;
            let restored = backups.restore(&digest, dir.path()).await?;
            store.import_exported(image, restored, registries).await?;
            tracing::info!(%image, "restored an image from its backup");
        }
        (Err(error), false) => return Err(error.into()),
    }
    Ok(())
}
