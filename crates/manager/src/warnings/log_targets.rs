//! Warnings about log targets that cannot be reached or lose lines.

use std::collections::{BTreeMap, BTreeSet};

use cluster_model::State;
use cluster_model::alerts::{ClusterWarning, WarningKind as Kind};
use cluster_pb::dispatcher::v1::{LogProgress, LogReport};

use super::{WorkerMeasurements, carry_over_warning};

/// Time for which the warning about lost lines stays active after the latest loss.
const LOSS_WARNING_DURATION_MS: u64 = 10 * 60 * 1000;

type ReportsByNode = BTreeMap<String, LogReport>;

/// Detects new losses of log lines from the workers' counters, which are cumulative since the target was created.
#[derive(Clone, Default)]
pub(super) struct LogLossTracker {
    is_initialized: bool,
    /// Last seen loss count, keyed by target ID and node name.
    counters: BTreeMap<(u64, String), u64>,
    /// Time of the latest loss, keyed by target ID.
    last_loss_ms: BTreeMap<u64, u64>,
}

impl LogLossTracker {
    pub fn update(&mut self, state: &State, reports: &ReportsByNode, now_ms: u64) {
        let targets = &state.monitoring().log_targets;
        for (name, target) in targets {
            // The first update has no earlier counters to compare with, so an open alert counts as a new loss.
            let mut has_new_loss = !self.is_initialized
                && carry_over_warning(state, Kind::LogLinesLost, name).is_some();
            for (node, progress) in progress_by_node(reports, target.id) {
                let count = progress.lost_lines.saturating_add(progress.uncounted_gaps);
                let previous = self.counters.insert((target.id, node.clone()), count);
                has_new_loss |= previous.is_some_and(|previous| count > previous);
            }
            if has_new_loss {
                self.last_loss_ms.insert(target.id, now_ms);
            }
        }
        self.is_initialized = true;
        let ids: BTreeSet<u64> = targets.values().map(|log_target| log_target.id).collect();
        self.counters.retain(|(id, node), _| ids.contains(id) && state.node_named(node).is_some());
        self.last_loss_ms.retain(|_, at_ms| now_ms.abs_diff(*at_ms) < LOSS_WARNING_DURATION_MS);
    }
}

fn progress_by_node(
    reports: &ReportsByNode,
    id: u64,
) -> impl Iterator<Item = (&String, &LogProgress)> {
    reports.iter().filter_map(move |(node, report)| {
        Some((node, report.targets.iter().find(|entry| entry.id == id)?))
    })
}

pub(super) fn warnings(state: &State, measurements: &WorkerMeasurements) -> Vec<ClusterWarning> {
    let (targets, mut warnings) = (&state.monitoring().log_targets, Vec::new());
    for (name, target) in targets {
        let reports = || progress_by_node(&measurements.log_reports, target.id);
        let mut failing = reports().filter(|(_, progress)| !progress.error.is_empty());
        let failure_warning = match failing.next() {
            Some((node, LogProgress { error, .. })) => {
                let nodes = match failing.count() {
                    0 => node.clone(),
                    more => format!("{node} and {more} more"),
                };
                let text = format!("log target {name} fails on {nodes}: {error}");
                Some(ClusterWarning::new(Kind::LogTargetFails, name, text))
            }
            None if reports().next().is_none() => {
                carry_over_warning(state, Kind::LogTargetFails, name)
            }
            None => None,
        };
        let loss_warning =
            measurements.log_losses.last_loss_ms.contains_key(&target.id).then(|| {
                let text =
                    format!("log target {name} is losing lines; see `clusterctl log-target ls`");
                ClusterWarning::new(Kind::LogLinesLost, name, text)
            });
        for warning in failure_warning.into_iter().chain(loss_warning) {
            let selected_services = state.services().filter(|service| {
                !service.removed
                    && target
                        .spec
                        .filter
                        .selects(&service.spec.name, service.stack_name().unwrap_or_default())
            });
            warnings.push(ClusterWarning {
                services: selected_services.map(|service| service.spec.name.clone()).collect(),
                ..warning
            });
        }
    }
    warnings
}
