//! What the whole cluster has for protecting data. What each part has is in its volume.

use std::sync::{Arc, LazyLock};

use super::State;
use crate::volume::protection::DataSettings;

static NO_SETTINGS: LazyLock<DataSettings> = LazyLock::new(DataSettings::default);

impl State {
    pub fn data_settings(&self) -> &DataSettings {
        self.tables.data_settings.as_deref().unwrap_or_else(|| &NO_SETTINGS)
    }

    /// Whether the state or any part has a backup at the present target, whose directory must therefore exist.
    pub fn target_has_backups(&self) -> bool {
        let mut parts = self.volumes().flat_map(|(_, volume)| volume.parts.values());
        self.data_settings().state_backup_at_ms > 0 || parts.any(|part| part.backups.last.is_some())
    }

    /// Some volume may have a second copy, snapshots or backups.
    pub fn has_had_protection(&self) -> bool {
        self.tables.data_settings.is_some()
    }

    pub(crate) fn edit_data_settings<T>(&mut self, edit: impl FnOnce(&mut DataSettings) -> T) -> T {
        edit(Arc::make_mut(self.volume_tables_mut().data_settings.get_or_insert_default()))
    }

    /// Makes [`State::has_had_protection`] true.
    pub(crate) fn begin_protection(&mut self) {
        if !self.has_had_protection() {
            self.edit_data_settings(|_| ());
        }
    }
}
