//! What the whole cluster has for protecting data. What each part has is in its volume.

use std::sync::{Arc, LazyLock};

use serde::{Deserialize, Serialize};

use super::State;
use super::monitoring::StoredMonitoring;
use crate::named::Named;
use crate::volume::protection::DataSettings;

static NO_SETTINGS: LazyLock<DataSettings> = LazyLock::new(DataSettings::default);

/// They stay once they were there: volumes may have fields that earlier releases refuse.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DataTables {
    settings: Named<DataSettings>,
    /// Of the ninth format; none in memory.
    #[serde(
        deserialize_with = "crate::security::tail::deserialize",
        skip_serializing_if = "Option::is_none"
    )]
    pub monitoring: Option<Arc<StoredMonitoring>>,
}

impl State {
    pub fn data_settings(&self) -> &DataSettings {
        self.data().map_or(&NO_SETTINGS, |tables| &tables.settings.0)
    }

    /// Whether the state or any part has a backup at the present target, whose directory must therefore exist.
    pub fn target_has_backups(&self) -> bool {
        let mut parts = self.volumes().flat_map(|(_, volume)| volume.parts.values());
        self.data_settings().state_backup_at_ms > 0 || parts.any(|part| part.backups.last.is_some())
    }

    /// Some volume may have a second copy, snapshots or backups.
    pub fn has_had_protection(&self) -> bool {
        self.data().is_some()
    }

    pub(super) fn data(&self) -> Option<&DataTables> {
        self.ingress()?.data.as_deref()
    }

    pub(crate) fn edit_data_settings<T>(&mut self, edit: impl FnOnce(&mut DataSettings) -> T) -> T {
        self.edit_ingress(|tables| {
            edit(&mut Arc::make_mut(tables.data.get_or_insert_default()).settings.0)
        })
    }

    /// From now on the state has the eighth format.
    pub(crate) fn begin_protection(&mut self) {
        if !self.has_had_protection() {
            self.edit_data_settings(|_| ());
        }
    }
}
