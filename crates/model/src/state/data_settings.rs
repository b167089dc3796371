//! The cluster-wide data protection settings. Each part (a node-local instance of a volume) also has its own protection
//! state, such as its *second copy* (its replica), which is stored in the part's volume.

use std::sync::{Arc, LazyLock};

use super::State;
use crate::volume::protection::DataSettings;

static DEFAULT_SETTINGS: LazyLock<DataSettings> = LazyLock::new(DataSettings::default);

impl State {
    pub fn data_settings(&self) -> &DataSettings {
        self.tables.data_settings.as_deref().unwrap_or_else(|| &DEFAULT_SETTINGS)
    }

    /// Whether the current backup target holds a backup of the cluster state or of any part. If so, the target's
    /// directory must already exist.
    pub fn backup_target_has_backups(&self) -> bool {
        let mut parts = self.volumes().flat_map(|(_, volume)| volume.parts.values());
        self.data_settings().state_backup_at_ms > 0 || parts.any(|part| part.backups.last.is_some())
    }

    /// Whether data protection has ever been configured or used. If not, no volume has a second copy, snapshots or
    /// backups.
    pub fn has_had_protection(&self) -> bool {
        self.tables.data_settings.is_some()
    }

    pub(crate) fn edit_data_settings<T>(&mut self, edit: impl FnOnce(&mut DataSettings) -> T) -> T {
        edit(Arc::make_mut(self.tables_mut_marking_volumes().data_settings.get_or_insert_default()))
    }

    /// Makes [`State::has_had_protection`] true.
    pub(crate) fn mark_protection_used(&mut self) {
        if !self.has_had_protection() {
            self.edit_data_settings(|_| ());
        }
    }
}
