//! Updates the protection settings (second copy, snapshots, backups) of existing volumes from the Compose file. Only
//! keys that the file contains are applied, so settings that were made manually are preserved.

use cluster_client::{Client, Error};
use cluster_compose::stack::Stack;
use cluster_pb::control::v1::{UpdateVolumeRequest, Volume};
use cluster_pb::types::v1::VolumeSpec;
use serde::Serialize;

use super::cluster_objects::ClusterObjects;
use crate::commands::service::converge::WaitArgs;
use crate::commands::volume::protection::{ProtectionImpact, ProtectionView, key_values};
use crate::commands::volume::update::conversion_progress;
use crate::commands::volume::watch::VolumeWatcher;
use crate::invocation::Invocation;
use crate::text::format_bytes;

/// An existing volume and its desired spec.
pub struct VolumeUpdate {
    existing: Volume,
    spec: VolumeSpec,
}

/// One key of `driver_opts` that changes.
#[derive(Clone, Debug, Serialize)]
pub struct VolumeChange {
    pub volume: String,
    pub field: &'static str,
    /// The old value, or an empty string if the key was not set.
    pub from: String,
    pub to: String,
}

/// Removes the protection settings of existing volumes from the mounts and returns them as updates, because the spec in
/// a mount only applies to a new volume.
pub fn take_volume_updates(stack: &mut Stack, cluster: &ClusterObjects) -> Vec<VolumeUpdate> {
    let mut updates: Vec<VolumeUpdate> = Vec::new();
    let tasks = stack.services.iter_mut().filter_map(|member| member.spec.task.as_mut());
    let containers = tasks.filter_map(|task| task.container.as_mut());
    for mount in containers.flat_map(|container| &mut container.mounts) {
        let existing = cluster.volume(&mount.source).filter(|existing| !existing.plain);
        let settings = stack.volume_protection.get(&mount.source);
        let (Some(existing), Some(settings), Some(mount_spec)) =
            (existing, settings, &mut mount.volume)
        else {
            continue;
        };
        let mut spec = existing.spec.clone().unwrap_or_default();
        spec.protection = Some(settings.for_existing_volume(spec.protection.as_ref()));
        mount_spec.protection = None;
        // A volume that is a plain directory gets its size when it is converted to btrfs.
        if spec.size_bytes == 0 && ProtectionView::from_spec(Some(&spec)).needs_btrfs() {
            spec.size_bytes = std::mem::take(&mut mount_spec.size_bytes);
        }
        let update = VolumeUpdate { existing: existing.clone(), spec };
        if !update.changes().is_empty()
            && updates.iter().all(|other| other.existing.name != existing.name)
        {
            updates.push(update);
        }
    }
    updates
}

impl VolumeUpdate {
    pub fn name(&self) -> &str {
        &self.existing.name
    }

    pub fn request(&self) -> UpdateVolumeRequest {
        UpdateVolumeRequest { name: self.name().to_owned(), spec: Some(self.spec.clone()) }
    }

    pub fn changes(&self) -> Vec<VolumeChange> {
        let fields = |spec: Option<&VolumeSpec>| {
            let size = spec.map(|spec| spec.size_bytes).filter(|size| *size > 0);
            key_values(&ProtectionView::from_spec(spec))
                .chain([("size", size.map(format_bytes).unwrap_or_default())])
        };
        let pairs = fields(self.existing.spec.as_ref()).zip(fields(Some(&self.spec)));
        let changed = pairs.filter(|(before, after)| before != after);
        let volume = || self.existing.name.clone();
        changed
            .map(|((field, from), (_, to))| VolumeChange { volume: volume(), field, from, to })
            .collect()
    }
}

/// Returns notices about the costs of the updates.
pub fn notices(updates: &[VolumeUpdate]) -> Vec<String> {
    let lines = updates
        .iter()
        .flat_map(|update| ProtectionImpact::new(&update.existing, &update.spec).lines);
    lines.map(|line| format!("notice: {line}")).collect()
}

/// Applies the updates, and waits until plain directories have been converted to btrfs. This runs before the services
/// are written, so that a volume is already snapshotted when the same deploy updates its service.
pub async fn apply(
    updates: &[VolumeUpdate],
    wait_args: &WaitArgs,
    client: &mut Client,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    for update in updates {
        let name = update.name();
        let add_context =
            |error: Error| Error { message: format!("volume {name}: {error}"), ..error };
        client.update_volume(update.request()).await.map_err(add_context)?;
        let changes =
            update.changes().into_iter().map(|change| format!("{}={}", change.field, change.to));
        let changes = changes.collect::<Vec<_>>().join(", ");
        invocation.printer.message(&format!("volume {name} is updated: {changes}"));
    }
    for update in
        updates.iter().filter(|change| ProtectionView::from_spec(Some(&change.spec)).needs_btrfs())
    {
        let check = |volume: &Volume| conversion_progress(&update.existing, volume);
        if VolumeWatcher::from(wait_args)
            .wait_for_volume(update.name(), invocation, check)
            .await?
            .is_none()
        {
            break;
        }
    }
    Ok(())
}
