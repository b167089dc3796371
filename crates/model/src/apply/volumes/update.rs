//! Updates the size and the protection settings of volumes.

use std::collections::BTreeMap;

use crate::ClusterVersion;
use crate::apply::ApplyContext;
use crate::command::{ApplyError, ApplyReply};
use crate::id::NodeId;
use crate::node::Node;
use crate::validate::{self, ValidationError};
use crate::volume::{Part, PartName, Volume, VolumeSpec};

impl ApplyContext<'_> {
    pub(in crate::apply) fn update_volume(
        &mut self,
        name: &str,
        spec: &VolumeSpec,
    ) -> Result<ApplyReply, ApplyError> {
        validate::volume(name, spec).map_err(ApplyError::Invalid)?;
        self.check_protection(name, spec)?;
        self.existing_volume(name)?;
        self.admit_branch_volume(name, spec)?;
        let current = self.existing_volume(name)?;
        let immutable = |field: &str| Err(ApplyError::Immutable { field: field.to_owned() });
        if current.spec.options != spec.options {
            return immutable("options");
        }
        let needs_btrfs = spec.protection.needs_btrfs();
        let adds_size = current.spec.size_bytes == 0 && spec.size_bytes > 0 && !needs_btrfs;
        if spec.size_bytes < current.spec.size_bytes || adds_size && !current.parts.is_empty() {
            let problem =
                "a volume cannot shrink, and one that has data without a size cannot get one"
                    .to_owned();
            return Err(ApplyError::Invalid(ValidationError { field: "size".to_owned(), problem }));
        }
        if current.spec.per != spec.per && !current.parts.is_empty() {
            return immutable("per");
        }
        if needs_btrfs {
            self.check_conversion(current, spec.size_bytes)?;
        }
        if let Some(node) = self.node_too_full_to_grow(current, spec.size_bytes) {
            let problem = format!(
                "the disk of {} has no room for that beside the other volumes; choose less, or move data away \
                 with `clusterctl volume move`",
                node.name
            );
            return Err(ApplyError::Invalid(ValidationError { field: "size".to_owned(), problem }));
        }
        if !spec.protection.is_unprotected() {
            self.state.mark_protection_used();
        }
        self.state.edit_volume(name, |volume| {
            // A part without an explicit storage type (`form`) derives it from the volume's spec. The type is pinned
            // before the spec changes, so that a directory-backed part stays a directory until it is converted.
            if needs_btrfs {
                let old_spec = &volume.spec;
                let with_explicit_form = |(name, part): (&PartName, &Part)| {
                    (
                        *name,
                        Part {
                            storage: Some(old_spec.resolve_storage(part.storage)),
                            ..part.clone()
                        },
                    )
                };
                volume.parts = volume.parts.iter().map(with_explicit_form).collect();
            }
            volume.spec = spec.clone();
        });
        Ok(ApplyReply::Done)
    }

    /// Checks that the cluster has a backup target if the volume requests scheduled backups.
    pub(super) fn check_protection(&self, name: &str, spec: &VolumeSpec) -> Result<(), ApplyError> {
        if spec.protection.backup_every_ms == 0 || !self.state.data_settings().backup_to.is_empty()
        {
            return Ok(());
        }
        // A queued change stores this text, so it must equal that of older managers until all are upgraded.
        let problem = if self.state.version() < ClusterVersion::V0_5 {
            "backups have nowhere to go; name a place".to_owned()
        } else if self.state.volume(name).is_some() {
            "the cluster has no backup target; set one".to_owned()
        } else {
            format!("the cluster has no backup target for the new volume `{name}`; set one")
        };
        Err(ApplyError::Invalid(ValidationError {
            field: "backup_every".to_owned(),
            problem: format!("{problem} with `clusterctl cluster update --backup-to`"),
        }))
    }

    /// Checks that each home can create a btrfs image in addition to its existing data.
    fn check_conversion(&self, volume: &Volume, size_bytes: u64) -> Result<(), ApplyError> {
        let mut needed: BTreeMap<NodeId, u128> = BTreeMap::new();
        let starts_conversion = !volume.spec.protection.needs_btrfs();
        for part in volume.parts.values().filter(|part| starts_conversion && !part.is_btrfs()) {
            if !part.is_settled() {
                let reason = "a part is being moved or restored, or is lost; convert it afterwards";
                return Err(ApplyError::NotNow(reason.to_owned()));
            }
            *needed.entry(part.home).or_default() += u128::from(size_bytes);
        }
        for (home, needed) in needed {
            let node = self.existing_node(home)?;
            if !node.supports(ClusterVersion::V0_3) {
                let name = &node.name;
                return Err(ApplyError::NotNow(format!("upgrade the worker of {name} first")));
            }
            let free = self.state.free_volume_bytes(node);
            if let Some(free) = free.filter(|free| *free < needed) {
                let problem = format!(
                    "a conversion needs {} MiB beside the present data, and {} has {} MiB; choose less, or \
                     move the data first with `clusterctl volume move`",
                    needed >> 20,
                    node.name,
                    free >> 20
                );
                return Err(ApplyError::Invalid(ValidationError {
                    field: "size".to_owned(),
                    problem,
                }));
            }
        }
        Ok(())
    }

    /// Returns a node with a copy of the volume whose disk is too small for the new size.
    fn node_too_full_to_grow(&self, volume: &Volume, size_bytes: u64) -> Option<&Node> {
        let growth = u128::from(size_bytes.saturating_sub(volume.spec.size_bytes));
        if growth == 0 {
            return None;
        }
        let mut copies_per_node: BTreeMap<NodeId, u128> = BTreeMap::new();
        let copy_nodes = volume.parts.values().flat_map(|part| {
            [part.home].into_iter().chain(part.replicas().map(|replica| replica.node))
        });
        copy_nodes.for_each(|node| *copies_per_node.entry(node).or_default() += 1);
        let if_too_full = |(node_id, count): (NodeId, u128)| {
            let node = self.state.node(node_id)?;
            let capacity = node.description.worker.volume_capacity_bytes?;
            let required = self
                .state
                .reserved_volume_bytes(node_id)
                .saturating_add(growth.saturating_mul(count));
            (required > u128::from(capacity)).then_some(node)
        };
        copies_per_node.into_iter().find_map(if_too_full)
    }
}
