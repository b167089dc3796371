//! Warnings about log targets that cannot be reached or lose lines.

use std::collections::{BTreeMap, BTreeSet};

use cluster_model::State;
use cluster_model::alerts::{Warning, WarningKind as Kind};
use cluster_pb::dispatcher::v1::{LogProgress, LogReport};

use super::{Measurements, last_known};
use crate::api::control::log_targets::older_nodes;

/// The warning about lost lines lasts this long after the latest loss.
const LOSS_SHOWN_MS: u64 = 10 * 60 * 1000;

type Reports = BTreeMap<String, LogReport>;

/// Detects new losses in the workers' counters, which count since the target was created.
#[derive(Clone, Default)]
pub(super) struct Losses {
    is_initialized: bool,
    /// By the id of the target and the name of the node.
    counters: BTreeMap<(u64, String), u64>,
    /// The time of the latest loss, by the id of the target.
    recent: BTreeMap<u64, u64>,
}

impl Losses {
    pub fn update(&mut self, state: &State, reports: &Reports, now_ms: u64) {
        let targets = &state.monitoring().log_targets;
        for (name, target) in targets {
            let mut has_lost =
                !self.is_initialized && last_known(state, Kind::LogLinesLost, name).is_some();
            for (node, progress) in progress(reports, target.id) {
                let count = progress.lost_lines.saturating_add(progress.uncounted_gaps);
                let previous = self.counters.insert((target.id, node.clone()), count);
                has_lost |= previous.is_some_and(|previous| count > previous);
            }
            if has_lost {
                self.recent.insert(target.id, now_ms);
            }
        }
        self.is_initialized = true;
        let ids: BTreeSet<u64> = targets.values().map(|it| it.id).collect();
        self.counters.retain(|(id, node), _| ids.contains(id) && state.node_named(node).is_some());
        self.recent.retain(|_, at_ms| now_ms.abs_diff(*at_ms) < LOSS_SHOWN_MS);
    }
}

fn progress(reports: &Reports, id: u64) -> impl Iterator<Item = (&String, &LogProgress)> {
    reports
        .iter()
        .filter_map(move |(node, it)| Some((node, it.targets.iter().find(|it| it.id == id)?)))
}

pub(super) fn warnings(state: &State, measurements: &Measurements) -> Vec<Warning> {
    let (targets, mut found) = (&state.monitoring().log_targets, Vec::new());
    for (name, target) in targets {
        let reports = || progress(&measurements.log_reports, target.id);
        let mut failing = reports().filter(|(_, it)| !it.error.is_empty());
        let fails = match failing.next() {
            Some((node, LogProgress { error, .. })) => {
                let nodes = match failing.count() {
                    0 => node.clone(),
                    more => format!("{node} and {more} more"),
                };
                let text = format!("log target {name} fails on {nodes}: {error}");
                Some(Warning::new(Kind::LogTargetFails, name, text))
            }
            None if reports().next().is_none() => last_known(state, Kind::LogTargetFails, name),
            None => None,
        };
        let loses = measurements.log_losses.recent.contains_key(&target.id).then(|| {
            let text = format!("log target {name} is losing lines; see `clusterctl log-target ls`");
            Warning::new(Kind::LogLinesLost, name, text)
        });
        for warning in fails.into_iter().chain(loses) {
            let forwarded = state.services().filter(|it| {
                !it.removed
                    && target
                        .spec
                        .filter
                        .chooses(&it.spec.name, it.application().unwrap_or_default())
            });
            found.push(Warning {
                services: forwarded.map(|it| it.spec.name.clone()).collect(),
                ..warning
            });
        }
    }
    if !targets.is_empty() && !older_nodes(state).is_empty() {
        let text = "workers of an earlier release forward no logs; see `clusterctl log-target ls`";
        found.push(Warning::new(Kind::LogForwardingOutdated, "", text));
    }
    found
}
