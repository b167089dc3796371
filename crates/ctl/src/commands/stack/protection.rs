//! Volumes that exist, and that the file protects otherwise. Only the keys that the file has count: what was set by
//! hand stays.

use cluster_client::{Client, Error};
use cluster_compose::stack::Stack;
use cluster_pb::control::v1::{UpdateVolumeRequest, Volume};
use cluster_pb::types::v1::VolumeSpec;
use serde::Serialize;

use super::present::Present;
use crate::commands::service::converge::Patience;
use crate::commands::volume::protection::{Costs, ProtectionView};
use crate::commands::volume::update::converted;
use crate::commands::volume::waiting::Watch;
use crate::invocation::Invocation;
use crate::text::bytes;

/// A volume, and what it is to be.
pub struct VolumeUpdate {
    known: Volume,
    spec: VolumeSpec,
}

/// One key of `driver_opts` that changes.
#[derive(Clone, Debug, Serialize)]
pub struct VolumeChange {
    pub volume: String,
    pub field: &'static str,
    /// Empty: there was none.
    pub from: String,
    pub to: String,
}

/// Takes out of the mounts what they say about the protection of existing volumes: a mount only describes a new one.
pub fn take_updates(stack: &mut Stack, present: &Present) -> Vec<VolumeUpdate> {
    let mut updates: Vec<VolumeUpdate> = Vec::new();
    let tasks = stack.services.iter_mut().filter_map(|member| member.spec.task.as_mut());
    let containers = tasks.filter_map(|task| task.container.as_mut());
    for mount in containers.flat_map(|container| &mut container.mounts) {
        let known = present.volume(&mount.source).filter(|known| !known.plain);
        let change = stack.protection.get(&mount.source);
        let (Some(known), Some(change), Some(described)) = (known, change, &mut mount.volume)
        else {
            continue;
        };
        let mut spec = known.spec.clone().unwrap_or_default();
        spec.protection = Some(change.of_existing_volume(spec.protection.as_ref()));
        described.protection = None;
        // A folder gets its size when it is converted.
        if spec.size_bytes == 0 && ProtectionView::of(Some(&spec)).needs_btrfs() {
            spec.size_bytes = std::mem::take(&mut described.size_bytes);
        }
        let update = VolumeUpdate { known: known.clone(), spec };
        if !update.changes().is_empty() && updates.iter().all(|it| it.known.name != known.name) {
            updates.push(update);
        }
    }
    updates
}

impl VolumeUpdate {
    pub fn name(&self) -> &str {
        &self.known.name
    }

    pub fn changes(&self) -> Vec<VolumeChange> {
        let written = |spec: Option<&VolumeSpec>| {
            let size = spec.map(|spec| spec.size_bytes).filter(|size| *size > 0);
            ProtectionView::of(spec)
                .written()
                .chain([("size", size.map(bytes).unwrap_or_default())])
        };
        let pairs = written(self.known.spec.as_ref()).zip(written(Some(&self.spec)));
        let changed = pairs.filter(|(before, after)| before != after);
        let volume = || self.known.name.clone();
        changed
            .map(|((field, from), (_, to))| VolumeChange { volume: volume(), field, from, to })
            .collect()
    }
}

/// What the updates cost.
pub fn notices(updates: &[VolumeUpdate]) -> Vec<String> {
    let lines = updates.iter().flat_map(|update| Costs::of(&update.known, &update.spec).lines);
    lines.map(|line| format!("notice: {line}")).collect()
}

/// Comes before the services, and waits for conversions: an update in the same deploy gets its snapshot then.
pub async fn apply(
    updates: &[VolumeUpdate],
    patience: &Patience,
    client: &mut Client,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    for update in updates {
        let name = update.name();
        let request =
            UpdateVolumeRequest { name: name.to_owned(), spec: Some(update.spec.clone()) };
        let explain = |error: Error| Error { message: format!("volume {name}: {error}"), ..error };
        client.update_volume(request).await.map_err(explain)?;
        let changes = update.changes().into_iter().map(|it| format!("{}={}", it.field, it.to));
        let changes = changes.collect::<Vec<_>>().join(", ");
        invocation.printer.say(&format!("volume {name} is updated: {changes}"));
    }
    for update in updates.iter().filter(|it| ProtectionView::of(Some(&it.spec)).needs_btrfs()) {
        let look = |volume: &Volume| converted(&update.known, volume);
        if Watch::from(patience).volume(update.name(), invocation, look).await?.is_none() {
            break;
        }
    }
    Ok(())
}
