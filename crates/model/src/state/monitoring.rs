//! The event history and the monitoring settings in the state.

use std::sync::{Arc, LazyLock};

use serde::{Deserialize, Serialize};

use super::State;
use crate::event::{AuditTrail, EventCursor, EventHistory};
use crate::monitoring::MonitoringSettings;

static DEFAULT_SETTINGS: LazyLock<MonitoringSettings> = LazyLock::new(MonitoringSettings::default);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct MonitoringTables {
    pub settings: Arc<MonitoringSettings>,
    /// The log index of the last change of the settings.
    pub version: u64,
    pub events: EventHistory,
}

impl State {
    /// Returns `None` until the leader has started the event history.
    pub fn events(&self) -> Option<&EventHistory> {
        self.tables.monitoring.as_ref().map(|tables| &tables.events)
    }

    pub fn audit_trail(&self) -> &AuditTrail {
        &self.tables.audit
    }

    pub(crate) fn events_mut(&mut self) -> Option<&mut EventHistory> {
        self.tables.monitoring.as_mut().map(|tables| &mut tables.events)
    }

    /// Returns the time of the latest event. `apply` has no clock, so this is its best estimate of the current time
    /// when a command has no timestamp.
    pub(crate) fn last_event_ms(&self) -> u64 {
        self.events().map_or(0, |events| {
            let last = events.after(EventCursor::default()).next_back();
            last.map_or(events.since_ms(), |(_, event)| event.at_ms)
        })
    }

    pub fn monitoring(&self) -> &MonitoringSettings {
        self.tables.monitoring.as_ref().map_or(&DEFAULT_SETTINGS, |tables| &tables.settings)
    }

    /// Returns the log index of the last change of [`State::monitoring`].
    pub fn monitoring_version(&self) -> u64 {
        self.tables.monitoring.as_ref().map_or(0, |tables| tables.version)
    }

    /// Edits the settings, and creates the monitoring tables if needed. Call this only once the command can no longer
    /// be rejected, because a rejected command must not create the tables.
    pub(crate) fn edit_monitoring<T>(
        &mut self,
        edit: impl FnOnce(&mut MonitoringSettings) -> T,
    ) -> T {
        edit(Arc::make_mut(&mut self.tables.monitoring.get_or_insert_default().settings))
    }

    pub(crate) fn record_monitoring_change(&mut self, index: u64, at_ms: u64) {
        let tables = self.tables.monitoring.get_or_insert_default();
        if tables.version == 0 {
            tables.events = EventHistory::starting_at(at_ms);
        }
        tables.version = index;
    }
}
