//! Metrics of log targets and alert targets, exported by the leader.

use std::collections::BTreeMap;

use cluster_daemon::metrics::Exposition;
use cluster_model::State;
use cluster_pb::dispatcher::v1::LogReport;

/// `reports` is keyed by node name. Each node has its own series, because a sum would drop while a worker is offline,
/// which Prometheus would interpret as a counter reset.
pub(super) fn write(page: &mut Exposition, state: &State, reports: &BTreeMap<String, LogReport>) {
    for (name, target) in &state.monitoring().log_targets {
        for (node, report) in reports {
            let Some(progress) = report.targets.iter().find(|entry| entry.id == target.id) else {
                continue;
            };
            page.add(super::LOG_TARGET_UP, &[name, node], progress.error.is_empty().into());
            page.add(super::LOG_LINES_SENT, &[name, node], progress.sent_lines as f64);
            page.add(super::LOG_LINES_LOST, &[name, node], progress.lost_lines as f64);
            page.add(super::LOG_GAPS, &[name, node], progress.uncounted_gaps as f64);
        }
    }
    for (name, target) in &state.monitoring().alerts.targets {
        page.add(super::ALERT_TARGET_UP, &[name], target.failure.is_none().into());
    }
}
