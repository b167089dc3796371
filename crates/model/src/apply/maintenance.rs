//! Applies changes to the maintenance record.

use std::sync::Arc;

use super::ApplyContext;
use crate::command::{ApplyError, ApplyReply};
use crate::event::{Event, EventDetail, EventKind};
use crate::maintenance::{MaintenanceChange, MaintenanceRecord, MaintenanceStep, VALIDITY_MS};
use crate::node::NodeAvailability;

impl ApplyContext<'_> {
    pub(super) fn change_maintenance(
        &mut self,
        change: &MaintenanceChange,
    ) -> Result<ApplyReply, ApplyError> {
        let &MaintenanceChange { holder, ref step, at_ms } = change;
        let old = self.state.maintenance().cloned();
        if let Some(other) = old.as_ref().filter(|old| old.holder != holder && old.is_valid(at_ms))
        {
            let target = &other.target;
            return Err(ApplyError::NotNow(format!(
                "{} is running `clusterctl {}`, and works on {}",
                other.user, target.command, target.server
            )));
        }
        let deadline_ms = at_ms.saturating_add(VALIDITY_MS);
        let new = match step {
            MaintenanceStep::End => None,
            MaintenanceStep::Renew => old.map(|old| {
                if old.holder == holder { MaintenanceRecord { deadline_ms, ..old } } else { old }
            }),
            MaintenanceStep::Hold(target) => {
                let current = target
                    .worker
                    .and_then(|id| self.state.node(id))
                    .map(|node| node.spec.availability)
                    .unwrap_or_default();
                let drained_before = old.as_ref().filter(|old| {
                    old.target.worker == target.worker && current == NodeAvailability::Drain
                });
                let resumed = old
                    .as_ref()
                    .filter(|old| old.target.command == target.command && old.is_resumable(at_ms));
                if old.as_ref().is_none_or(|old| old.target != *target) {
                    let text = format!("`clusterctl {}` began on it", target.command);
                    let event = Event::new(
                        at_ms,
                        EventKind::Node,
                        &target.server,
                        EventDetail::Noted { text: text.into() },
                    );
                    self.record_event(Event {
                        user: self.user.to_owned(),
                        node: target.server.clone(),
                        ..event
                    });
                }
                Some(MaintenanceRecord {
                    holder,
                    user: self.user.to_owned(),
                    target: target.clone(),
                    earlier_availability: drained_before
                        .map_or(current, |old| old.earlier_availability),
                    started_at_ms: resumed.map_or(at_ms, |old| old.started_at_ms),
                    deadline_ms,
                })
            }
        };
        self.state.tables.maintenance = new.map(Arc::new);
        Ok(ApplyReply::Done)
    }
}
