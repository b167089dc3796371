//! Volumes in the state. A *copy* is a part's data on one node, and is numbered by an *epoch*. A *discard* is a request
//! to a node to delete a copy.

use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use super::{State, Tables};
use crate::id::NodeId;
use crate::node::Node;
use crate::volume::{Part, PartCopy, Volume};

impl State {
    /// Returns all volumes, ordered by name.
    pub fn volumes(&self) -> impl Iterator<Item = (&str, &Volume)> {
        self.tables.volumes.iter().map(|(name, volume)| (name.as_str(), &**volume))
    }

    /// Whether the volume tables have ever been written. If so, nodes may have received volumes.
    pub fn has_had_volumes(&self) -> bool {
        self.tables.has_had_volumes
    }

    /// Returns the tables for a write that sets [`Tables::has_had_volumes`].
    pub(super) fn tables_mut_marking_volumes(&mut self) -> &mut Tables {
        self.tables.has_had_volumes = true;
        &mut self.tables
    }

    #[inline]
    pub(crate) fn has_volumes(&self) -> bool {
        !self.tables.volumes.is_empty()
    }

    /// Returns the volumes whose size, protection, copies or transfers differ from an earlier snapshot of the state.
    pub fn volumes_changed_since(&self, earlier: &State) -> Vec<String> {
        let empty = OrdMap::new();
        let mut changed = Vec::new();
        for difference in earlier.tables.volumes.diff(&self.tables.volumes) {
            if let DiffItem::Update { old: (name, old), new: (_, new) } = &difference
                && (old.spec.size_bytes != new.spec.size_bytes
                    || old.spec.protection != new.spec.protection)
            {
                changed.push((*name).clone());
                continue;
            }
            let (name, old_parts, new_parts) = match difference {
                DiffItem::Add(name, new) => (name, &empty, &new.parts),
                DiffItem::Remove(name, old) => (name, &old.parts, &empty),
                DiffItem::Update { old: (name, old), new: (_, new) } => {
                    (name, &old.parts, &new.parts)
                }
            };
            let has_changed = |difference| match difference {
                DiffItem::Add(..) | DiffItem::Remove(..) => true,
                DiffItem::Update { old: (_, old), new: (_, new) } => {
                    worker_fields(old) != worker_fields(new)
                }
            };
            if old_parts.diff(new_parts).any(has_changed) {
                changed.push(name.clone());
            }
        }
        changed
    }

    pub(crate) fn has_same_discards(&self, other: &State) -> bool {
        self.tables.discards == other.tables.discards
    }

    pub fn volume(&self, name: &str) -> Option<&Volume> {
        self.tables.volumes.get(name).map(Arc::as_ref)
    }

    /// Returns the copies that nodes must delete.
    pub fn discards(&self) -> impl Iterator<Item = (NodeId, &PartCopy)> {
        self.tables.discards.keys().map(|(node, copy)| (*node, copy))
    }

    pub(crate) fn put_volume(&mut self, name: &str, volume: Volume) {
        self.index_volume_bytes(name, false);
        self.tables_mut_marking_volumes().volumes.insert(name.to_owned(), Arc::new(volume));
        self.index_volume_bytes(name, true);
    }

    pub(crate) fn edit_volume<T>(
        &mut self,
        name: &str,
        edit: impl FnOnce(&mut Volume) -> T,
    ) -> Option<T> {
        let size_and_parts = |state: &State| {
            let volume = state.volume(name).filter(|volume| volume.spec.size_bytes > 0);
            volume
                .map(|sized_volume| (sized_volume.spec.size_bytes, sized_volume.parts.clone()))
                .unwrap_or_default()
        };
        self.volume(name)?;
        let (old_bytes, old_parts) = size_and_parts(self);
        let result = self.tables.volumes.get_mut(name).map(|volume| edit(Arc::make_mut(volume)));
        let (new_bytes, new_parts) = size_and_parts(self);
        if old_bytes != new_bytes {
            old_parts.values().for_each(|part| self.index_part_bytes(part, old_bytes, false));
            new_parts.values().for_each(|part| self.index_part_bytes(part, new_bytes, true));
            return result;
        }
        // Usually only one of thousands of parts has changed.
        for difference in old_parts.diff(&new_parts) {
            let (old, new) = match difference {
                DiffItem::Add(_, new) => (None, Some(new)),
                DiffItem::Remove(_, old) => (Some(old), None),
                DiffItem::Update { old: (_, old), new: (_, new) } => (Some(old), Some(new)),
            };
            old.into_iter().for_each(|part| self.index_part_bytes(part, old_bytes, false));
            new.into_iter().for_each(|part| self.index_part_bytes(part, new_bytes, true));
        }
        result
    }

    /// Prepares the volumes of a state that was recovered from a snapshot. The original cluster may have written, moved
    /// or dropped data since then, so no data is deleted. Pending deletions are dropped. Moves are cancelled, but their
    /// copies are kept, because a move may have completed. New copies are numbered after `epoch`, so that they never
    /// reuse an existing directory.
    pub fn recover_volumes(&mut self, epoch: u64) {
        self.tables.discards = OrdMap::new();
        let version = self.version();
        let names: Vec<String> = self.volumes().map(|(name, _)| name.to_owned()).collect();
        for name in names {
            self.edit_volume(&name, |volume| {
                volume.last_epoch = volume.last_epoch.max(epoch);
                volume.parts = volume
                    .parts
                    .iter()
                    .map(|(name, part)| (*name, part.after_recovery(version)))
                    .collect();
            });
        }
    }

    /// Sets the backup target during a recovery. This state was just read from `target`, so the backups that the state
    /// lists are there too, and their records are kept. The stored credentials may not match the new target; they are
    /// not validated, because that could prevent the recovery.
    pub fn set_backup_target(&mut self, target: String) {
        self.edit_data_settings(|settings| settings.backup_to = target);
    }

    /// Sets the secret with the backup credentials during a recovery.
    pub fn set_backup_credentials(&mut self, secret: String) {
        self.edit_data_settings(|settings| settings.backup_credentials = secret);
    }

    /// Makes a recovered cluster store its backups under different restic host names than the original cluster. Without
    /// a backup key this is not needed, because the two clusters will get different keys and cannot share a repository.
    pub fn fork_backups(&mut self, recovered_at_ms: u64) {
        if self.data_settings().backup_key.is_some() {
            self.edit_data_settings(|settings| settings.recoveries_ms.push(recovered_at_ms));
        }
    }

    pub(crate) fn remove_volume(&mut self, name: &str) {
        self.index_volume_bytes(name, false);
        self.tables_mut_marking_volumes().volumes.remove(name);
    }

    /// Returns the disk space that fixed-size volumes reserve on a node. This is evaluated for each candidate node of a
    /// new volume.
    pub fn reserved_volume_bytes(&self, node: NodeId) -> u128 {
        self.volume_bytes.get(&node).copied().unwrap_or_default()
    }

    /// Returns the disk space that is left for fixed-size volumes on a node, or `None` if its worker reports no
    /// capacity.
    pub fn free_volume_bytes(&self, node: &Node) -> Option<u128> {
        let capacity = u128::from(node.description.worker.volume_capacity_bytes?);
        Some(capacity.saturating_sub(self.reserved_volume_bytes(node.id)))
    }

    pub(super) fn index_volumes(&mut self) {
        let names: Vec<String> = self.volumes().map(|(name, _)| name.to_owned()).collect();
        names.iter().for_each(|name| self.index_volume_bytes(name, true));
    }

    /// Adds the size of a volume to the totals of its nodes, or subtracts it before the volume changes.
    fn index_volume_bytes(&mut self, name: &str, is_added: bool) {
        let Some(volume) = self.volume(name).filter(|volume| volume.spec.size_bytes > 0) else {
            return;
        };
        let (bytes, parts) = (volume.spec.size_bytes, volume.parts.clone());
        parts.values().for_each(|part| self.index_part_bytes(part, bytes, is_added));
    }

    fn index_part_bytes(&mut self, part: &Part, bytes: u64, is_added: bool) {
        let bytes = u128::from(bytes);
        for node in part.disk_image_nodes() {
            let current = self.reserved_volume_bytes(node);
            match if is_added { current + bytes } else { current - bytes } {
                0 => self.volume_bytes.remove(&node),
                total => self.volume_bytes.insert(node, total),
            };
        }
    }

    pub(crate) fn request_discard(&mut self, node: NodeId, copy: PartCopy, at_ms: u64) {
        self.tables_mut_marking_volumes().discards.insert((node, copy), at_ms);
    }

    pub(crate) fn confirm_discard(&mut self, node: NodeId, copy: &PartCopy) {
        self.tables_mut_marking_volumes().discards.remove(&(node, copy.clone()));
    }
}

/// The fields of a part that are sent to workers. A change of one of them wakes the workers' sessions.
fn worker_fields(part: &Part) -> impl PartialEq {
    // The pattern names every field, so that a new field cannot be forgotten here.
    let Part {
        home,
        epoch,
        transfer,
        transfer_failure: trouble,
        second,
        replacement,
        snapshots,
        set_aside: asides,
        removed_set_aside: removed_asides,
        backups,
        restore,
        lost,
        written,
        tasks: _,
        storage: _,
        last_restore: _,
        rolled_back: _,
        former_backup_target: _,
    } = part;
    // The final pass of a transfer starts once the part is closed to new tasks and no task has it attached.
    let is_released = part.is_closed() && !part.is_attached();
    // Workers receive the volume's size and snapshot count along with the first task that uses the part. `written`
    // becomes true at that point, so it counts as a change.
    let is_in_use = part.is_btrfs() && *written;
    let copies = (second, replacement, snapshots, asides, removed_asides);
    let protection = (copies, restore, &backups.run, lost, is_in_use);
    (home, epoch, transfer, trouble, is_released, protection)
}
