//! Events and the settings of monitoring in the state.

use std::sync::{Arc, LazyLock};

use serde::{Deserialize, Serialize};

use super::State;
use crate::event::{Cursor, History};
use crate::monitoring::Monitoring;

static NO_SETTINGS: LazyLock<Monitoring> = LazyLock::new(Monitoring::default);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct MonitoringTables {
    pub settings: Arc<Monitoring>,
    /// Log index of the last change of the settings.
    pub version: u64,
    pub events: History,
}

impl State {
    /// Returns `None` until the leader has started the event history.
    pub fn events(&self) -> Option<&History> {
        self.tables.monitoring.as_ref().map(|tables| &tables.events)
    }

    pub(crate) fn events_mut(&mut self) -> Option<&mut History> {
        self.tables.monitoring.as_mut().map(|tables| &mut tables.events)
    }

    /// The best guess of the time for a command that has none.
    pub(crate) fn last_event_ms(&self) -> u64 {
        self.events().map_or(0, |events| {
            let last = events.after(Cursor::default()).next_back();
            last.map_or(events.since_ms(), |(_, event)| event.at_ms)
        })
    }

    pub fn monitoring(&self) -> &Monitoring {
        self.tables.monitoring.as_ref().map_or(&NO_SETTINGS, |tables| &tables.settings)
    }

    /// Log index of the last change of [`State::monitoring`].
    pub fn monitoring_version(&self) -> u64 {
        self.tables.monitoring.as_ref().map_or(0, |tables| tables.version)
    }

    /// Only for a change that is no longer refused.
    pub(crate) fn edit_monitoring<T>(&mut self, edit: impl FnOnce(&mut Monitoring) -> T) -> T {
        edit(Arc::make_mut(&mut self.tables.monitoring.get_or_insert_default().settings))
    }

    pub(crate) fn monitoring_changed(&mut self, index: u64, at_ms: u64) {
        let tables = self.tables.monitoring.get_or_insert_default();
        if tables.version == 0 {
            tables.events = History::since(at_ms);
        }
        tables.version = index;
    }
}
