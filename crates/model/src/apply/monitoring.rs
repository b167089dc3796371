//! Dispatches each monitoring change to its module.

use super::ApplyContext;
use crate::command::{ApplyError, ApplyReply};
use crate::monitoring::MonitoringChange;

impl ApplyContext<'_> {
    pub(super) fn change_monitoring(
        &mut self,
        change: &MonitoringChange,
        at_ms: u64,
    ) -> Result<ApplyReply, ApplyError> {
        let result: Result<ApplyReply, ApplyError> = match change {
            MonitoringChange::BeginEvents => Ok(ApplyReply::Done),
            MonitoringChange::LogTarget(change) => self.change_log_target(change, at_ms),
            MonitoringChange::Scraping(change) => self.change_metrics_access(change, at_ms),
            MonitoringChange::Alerts(change) => self.change_alerts(change, at_ms),
        };
        let reply = result?;
        self.state.record_monitoring_change(self.index, at_ms);
        Ok(reply)
    }
}
