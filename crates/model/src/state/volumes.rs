//! Volumes in the state.

use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use super::{State, Tables};
use crate::id::NodeId;
use crate::node::Node;
use crate::volume::{Part, PartCopy, Volume};

impl State {
    /// In the order of their names.
    pub fn volumes(&self) -> impl Iterator<Item = (&str, &Volume)> {
        self.tables.volumes.iter().map(|(name, volume)| (name.as_str(), &**volume))
    }

    /// Nodes may have received volumes.
    pub fn has_had_volumes(&self) -> bool {
        self.tables.has_had_volumes
    }

    /// Returns the tables for a write that sets [`Tables::has_had_volumes`].
    pub(super) fn volume_tables_mut(&mut self) -> &mut Tables {
        self.tables.has_had_volumes = true;
        &mut self.tables
    }

    #[inline]
    pub(crate) fn has_volumes(&self) -> bool {
        !self.tables.volumes.is_empty()
    }

    /// Volumes that have other copies of their parts, or on other ways, or another size or protection.
    pub fn volumes_moved_since(&self, then: &State) -> Vec<String> {
        let nothing = OrdMap::new();
        let mut moved = Vec::new();
        for difference in then.tables.volumes.diff(&self.tables.volumes) {
            if let DiffItem::Update { old: (name, old), new: (_, new) } = &difference
                && (old.spec.size_bytes != new.spec.size_bytes
                    || old.spec.protection != new.spec.protection)
            {
                moved.push((*name).clone());
                continue;
            }
            let (name, old, new) = match difference {
                DiffItem::Add(name, new) => (name, &nothing, &new.parts),
                DiffItem::Remove(name, old) => (name, &old.parts, &nothing),
                DiffItem::Update { old: (name, old), new: (_, new) } => {
                    (name, &old.parts, &new.parts)
                }
            };
            let has_moved = |difference| match difference {
                DiffItem::Add(..) | DiffItem::Remove(..) => true,
                DiffItem::Update { old: (_, old), new: (_, new) } => place(old) != place(new),
            };
            if old.diff(new).any(has_moved) {
                moved.push(name.clone());
            }
        }
        moved
    }

    pub(crate) fn has_discards_of(&self, other: &State) -> bool {
        self.tables.discards == other.tables.discards
    }

    pub fn volume(&self, name: &str) -> Option<&Volume> {
        self.tables.volumes.get(name).map(Arc::as_ref)
    }

    /// Copies that nodes are to throw away.
    pub fn discards(&self) -> impl Iterator<Item = (NodeId, &PartCopy)> {
        self.tables.discards.keys().map(|(node, copy)| (*node, copy))
    }

    pub(crate) fn put_volume(&mut self, name: &str, volume: Volume) {
        self.count_volume(name, false);
        self.volume_tables_mut().volumes.insert(name.to_owned(), Arc::new(volume));
        self.count_volume(name, true);
    }

    pub(crate) fn edit_volume<T>(
        &mut self,
        name: &str,
        edit: impl FnOnce(&mut Volume) -> T,
    ) -> Option<T> {
        let sized = |state: &State| {
            let volume = state.volume(name).filter(|volume| volume.spec.size_bytes > 0);
            volume.map(|it| (it.spec.size_bytes, it.parts.clone())).unwrap_or_default()
        };
        self.volume(name)?;
        let (old_bytes, old) = sized(self);
        let edited = self.tables.volumes.get_mut(name).map(|volume| edit(Arc::make_mut(volume)));
        let (new_bytes, new) = sized(self);
        if old_bytes != new_bytes {
            old.values().for_each(|part| self.count_part(part, old_bytes, false));
            new.values().for_each(|part| self.count_part(part, new_bytes, true));
            return edited;
        }
        // Mostly one of thousands of parts has changed.
        for difference in old.diff(&new) {
            let (old, new) = match difference {
                DiffItem::Add(_, new) => (None, Some(new)),
                DiffItem::Remove(_, old) => (Some(old), None),
                DiffItem::Update { old: (_, old), new: (_, new) } => (Some(old), Some(new)),
            };
            old.into_iter().for_each(|part| self.count_part(part, old_bytes, false));
            new.into_iter().for_each(|part| self.count_part(part, new_bytes, true));
        }
        edited
    }

    /// For a recovered state, which others may have gone on from: it does not know what they wrote, moved and gave up.
    /// So it ends no data. What was to be thrown away stays, moves are called off, and as they may have come to their
    /// end, so does what they brought. New copies are numbered after `epoch`, and get no folder that somebody has.
    pub fn recover_volumes(&mut self, epoch: u64) {
        self.tables.discards = OrdMap::new();
        let names: Vec<String> = self.volumes().map(|(name, _)| name.to_owned()).collect();
        for name in names {
            self.edit_volume(&name, |volume| {
                volume.last_epoch = volume.last_epoch.max(epoch);
                volume.parts =
                    volume.parts.iter().map(|(name, part)| (*name, part.recovered())).collect();
            });
        }
    }

    /// For a recovery, which has just read this state from `target`: the backups that it knows are there too. The
    /// credentials may not fit that target, which must not prevent the recovery.
    pub fn relocate_backups(&mut self, target: String) {
        self.edit_data_settings(|settings| settings.backup_to = target);
    }

    /// For a recovery: backups use this secret from now on.
    pub fn set_backup_credentials(&mut self, secret: String) {
        self.edit_data_settings(|settings| settings.backup_credentials = secret);
    }

    /// For a recovery: this cluster's backups get host names that differ from the original's. Without a key, the two
    /// clusters will get different keys and cannot share a repository.
    pub fn fork_backups(&mut self, date_ms: u64) {
        if self.data_settings().backup_key.is_some() {
            self.edit_data_settings(|settings| settings.recoveries_ms.push(date_ms));
        }
    }

    pub(crate) fn remove_volume(&mut self, name: &str) {
        self.count_volume(name, false);
        self.volume_tables_mut().volumes.remove(name);
    }

    /// Asked for every node that might take a new volume.
    pub fn volume_bytes(&self, node: NodeId) -> u128 {
        self.volume_bytes.get(&node).copied().unwrap_or_default()
    }

    /// What more such volumes may take there; none if its worker does not say.
    pub fn free_volume_bytes(&self, node: &Node) -> Option<u128> {
        let room = u128::from(node.description.worker.volume_capacity_bytes?);
        Some(room.saturating_sub(self.volume_bytes(node.id)))
    }

    pub(super) fn index_volumes(&mut self) {
        let names: Vec<String> = self.volumes().map(|(name, _)| name.to_owned()).collect();
        names.iter().for_each(|name| self.count_volume(name, true));
    }

    /// Adds what a volume takes on its nodes, or takes it away before the volume changes.
    fn count_volume(&mut self, name: &str, is_there: bool) {
        let Some(volume) = self.volume(name).filter(|volume| volume.spec.size_bytes > 0) else {
            return;
        };
        let (bytes, parts) = (volume.spec.size_bytes, volume.parts.clone());
        parts.values().for_each(|part| self.count_part(part, bytes, is_there));
    }

    fn count_part(&mut self, part: &Part, bytes: u64, is_there: bool) {
        let bytes = u128::from(bytes);
        for node in part.images() {
            let held = self.volume_bytes(node);
            match if is_there { held + bytes } else { held - bytes } {
                0 => self.volume_bytes.remove(&node),
                left => self.volume_bytes.insert(node, left),
            };
        }
    }

    pub(crate) fn discard(&mut self, node: NodeId, copy: PartCopy, at_ms: u64) {
        self.volume_tables_mut().discards.insert((node, copy), at_ms);
    }

    pub(crate) fn discarded(&mut self, node: NodeId, copy: &PartCopy) {
        self.volume_tables_mut().discards.remove(&(node, copy.clone()));
    }
}

/// The fields of a part that are sent to workers. A change of one of them wakes the workers' sessions.
fn place(part: &Part) -> impl PartialEq {
    // The pattern names every field, so that a new field cannot be forgotten here.
    let Part {
        home,
        epoch,
        transfer,
        trouble,
        second,
        replacement,
        snapshots,
        asides,
        removed_asides,
        backups,
        restore,
        lost,
        written,
        tasks: _,
        form: _,
        restored: _,
        rolled_back: _,
        former_backup_target: _,
    } = part;
    // The last of its data follows once nobody has it any more.
    let is_left = part.is_closed() && !part.is_held();
    // Its first task brings the size and the number of snapshots with it.
    let is_in_use = part.is_btrfs() && *written;
    let copies = (second, replacement, snapshots, asides, removed_asides);
    let protection = (copies, restore, &backups.run, lost, is_in_use);
    (home, epoch, transfer, trouble, is_left, protection)
}
