//! Volumes get another size or protection.

use std::collections::BTreeMap;

use crate::ClusterVersion;
use crate::apply::Step;
use crate::command::{Refusal, Reply};
use crate::id::NodeId;
use crate::node::Node;
use crate::validate::{self, Invalid};
use crate::volume::{Part, PartName, Volume, VolumeSpec};

impl Step<'_> {
    pub(in crate::apply) fn update_volume(
        &mut self,
        name: &str,
        spec: &VolumeSpec,
    ) -> Result<Reply, Refusal> {
        validate::volume(name, spec).map_err(Refusal::Invalid)?;
        self.check_protection(spec)?;
        let present = self.existing_volume(name)?;
        let immutable = |field: &str| Err(Refusal::Immutable { field: field.to_owned() });
        if present.spec.options != spec.options {
            return immutable("options");
        }
        let converts = spec.protection.needs_btrfs();
        let begins = present.spec.size_bytes == 0 && spec.size_bytes > 0 && !converts;
        if spec.size_bytes < present.spec.size_bytes || begins && !present.parts.is_empty() {
            let problem =
                "volumes with a size grow, and never shrink; those without have none".to_owned();
            return Err(Refusal::Invalid(Invalid { field: "size".to_owned(), problem }));
        }
        if present.spec.per != spec.per && !present.parts.is_empty() {
            return immutable("per");
        }
        if converts {
            self.check_conversion(present, spec.size_bytes)?;
        }
        if let Some(node) = self.lacks_room_to_grow(present, spec.size_bytes) {
            let problem = format!(
                "the disk of {} has no room for that beside the other volumes; choose less, or move data away \
                 with `clusterctl volume move`",
                node.name
            );
            return Err(Refusal::Invalid(Invalid { field: "size".to_owned(), problem }));
        }
        if !spec.protection.is_none() {
            self.state.begin_protection();
        }
        self.state.edit_volume(name, |volume| {
            // A folder stays one until it is converted, although its volume has a size now.
            if converts {
                let before = &volume.spec;
                let noted = |(name, part): (&PartName, &Part)| {
                    (*name, Part { form: Some(before.form(part.form)), ..part.clone() })
                };
                volume.parts = volume.parts.iter().map(noted).collect();
            }
            volume.spec = spec.clone();
        });
        Ok(Reply::Done)
    }

    /// What a volume asks of the cluster.
    pub(super) fn check_protection(&self, spec: &VolumeSpec) -> Result<(), Refusal> {
        if spec.protection.backup_every_ms > 0 && self.state.data_settings().backup_to.is_empty() {
            let problem =
                "backups have nowhere to go; name a place with `clusterctl cluster update \
                           --backup-to`"
                    .to_owned();
            return Err(Refusal::Invalid(Invalid { field: "backup_every".to_owned(), problem }));
        }
        Ok(())
    }

    /// Each home can make a btrfs image beside what it has.
    fn check_conversion(&self, volume: &Volume, size_bytes: u64) -> Result<(), Refusal> {
        let mut needed: BTreeMap<NodeId, u128> = BTreeMap::new();
        let is_new = !volume.spec.protection.needs_btrfs();
        for part in volume.parts.values().filter(|part| is_new && !part.is_btrfs()) {
            if !part.is_settled() {
                let why = "a part is being moved or restored, or is lost; convert it afterwards";
                return Err(Refusal::NotNow(why.to_owned()));
            }
            *needed.entry(part.home).or_default() += u128::from(size_bytes);
        }
        for (home, needed) in needed {
            let node = self.existing_node(home)?;
            if !node.supports(ClusterVersion::V0_3) {
                let name = &node.name;
                return Err(Refusal::NotNow(format!("upgrade the worker of {name} first")));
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
                return Err(Refusal::Invalid(Invalid { field: "size".to_owned(), problem }));
            }
        }
        Ok(())
    }

    /// A home of the volume whose disk would be too small.
    fn lacks_room_to_grow(&self, volume: &Volume, size_bytes: u64) -> Option<&Node> {
        let more = u128::from(size_bytes.saturating_sub(volume.spec.size_bytes));
        if more == 0 {
            return None;
        }
        let mut parts: BTreeMap<NodeId, u128> = BTreeMap::new();
        let copies = volume.parts.values().flat_map(|part| {
            [part.home].into_iter().chain(part.replicas().map(|replica| replica.node))
        });
        copies.for_each(|node| *parts.entry(node).or_default() += 1);
        let is_short = |(home, count): (NodeId, u128)| {
            let node = self.state.node(home)?;
            let room = node.description.worker.volume_capacity_bytes?;
            let wanted = self.state.volume_bytes(home).saturating_add(more.saturating_mul(count));
            (wanted > u128::from(room)).then_some(node)
        };
        parts.into_iter().find_map(is_short)
    }
}
