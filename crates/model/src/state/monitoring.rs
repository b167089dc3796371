//! Events and the settings of monitoring in the state.
//!
//! Stored, they come behind all other tables, inside the last of them. In memory they stand apart: every cluster has
//! them, and the presence of those other tables tells which features it uses.

use std::sync::{Arc, LazyLock};

use serde::{Deserialize, Serialize};

use super::State;
use super::newer::FOURTH_FORMAT;
use crate::event::{Cursor, History};
use crate::monitoring::Monitoring;
use crate::named::Named;
use crate::spec::TaskSpec;

static NO_SETTINGS: LazyLock<Monitoring> = LazyLock::new(Monitoring::default);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MonitoringTables {
    settings: Named<Arc<Monitoring>>,
    /// Log index of the last change of the settings.
    version: u64,
    events: History,
}

/// With which of the tables around it are there only to hold it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredMonitoring {
    has_had_volumes: bool,
    has_had_protection: bool,
    tables: MonitoringTables,
}

impl State {
    /// None while a manager may be too old to write them.
    pub fn events(&self) -> Option<&History> {
        self.monitoring.as_ref().map(|tables| &tables.events)
    }

    pub(crate) fn events_mut(&mut self) -> Option<&mut History> {
        self.monitoring.as_mut().map(|tables| &mut tables.events)
    }

    /// The best guess of the time for a command that has none.
    pub(crate) fn last_event_ms(&self) -> u64 {
        self.events().map_or(0, |events| {
            let last = events.after(Cursor::default()).next_back();
            last.map_or(events.since_ms(), |(_, event)| event.at_ms)
        })
    }

    pub fn monitoring(&self) -> &Monitoring {
        self.monitoring.as_ref().map_or(&NO_SETTINGS, |tables| &tables.settings.0)
    }

    /// Log index of the last change of [`State::monitoring`].
    pub fn monitoring_version(&self) -> u64 {
        self.monitoring.as_ref().map_or(0, |tables| tables.version)
    }

    /// Only for a change that is no longer refused.
    pub(crate) fn edit_monitoring<T>(&mut self, edit: impl FnOnce(&mut Monitoring) -> T) -> T {
        edit(Arc::make_mut(&mut self.monitoring.get_or_insert_default().settings.0))
    }

    pub(crate) fn monitoring_changed(&mut self, index: u64, at_ms: u64) {
        let tables = self.monitoring.get_or_insert_default();
        if tables.version == 0 {
            tables.events = History::since(at_ms);
        }
        tables.version = index;
    }

    /// A copy without the events, if they are the only part of this state that 0.2.0 cannot read.
    pub fn without_events_for_0_2(&self) -> Option<State> {
        // `State::format` ignores these options of 0.3.0, and must go on doing so: the format is part of the stored bytes,
        // on which all releases have to agree. 0.2.0 refuses a state that has them.
        let has_newer_option = |task: &TaskSpec| {
            let options = &task.container.options;
            options.docker_socket.is_some() || options.log.keep_off
        };
        let mut tasks = self.services().flat_map(|service| {
            let kept = service.revisions.values().map(|revision| &*revision.task);
            kept.chain([&service.spec.task])
        });
        if *self.monitoring() != *NO_SETTINGS || tasks.any(has_newer_option) {
            return None;
        }
        let reduced = State { monitoring: None, ..self.clone() };
        (reduced.format() <= FOURTH_FORMAT).then_some(reduced)
    }

    /// Puts them where they are stored.
    pub(super) fn pack_monitoring(&mut self) {
        let Some(tables) = self.monitoring.take() else { return };
        let (has_had_volumes, has_had_protection) =
            (self.fourth().is_some(), self.has_had_protection());
        let stored = StoredMonitoring { has_had_volumes, has_had_protection, tables };
        self.edit_ingress(|ingress| {
            Arc::make_mut(ingress.data.get_or_insert_default()).monitoring = Some(Arc::new(stored));
        });
    }

    /// The reverse, after a snapshot was read.
    pub(super) fn unpack_monitoring(&mut self) {
        let Some(stored) = self.data().and_then(|data| data.monitoring.clone()) else { return };
        self.edit_ingress(|ingress| {
            ingress.data.take_if(|_| !stored.has_had_protection);
            if let Some(data) = &mut ingress.data {
                Arc::make_mut(data).monitoring = None;
            }
        });
        self.edit_third(|third| third.fourth.take_if(|_| !stored.has_had_volumes));
        self.monitoring = Some(Arc::unwrap_or_clone(stored).tables);
    }
}
