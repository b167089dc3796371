//! Turns the warnings of `cluster info` into findings, one for each kind and object.

use std::collections::BTreeMap;

use cluster_model::NodeState;
use cluster_model::alerts::{AlertKind, ClusterWarning, WarningKind};

use super::finding::AlertFinding;
use super::{AlertEvaluation, MINUTE_MS, infrastructure};

/// A warning opens an alert when it has lasted this long.
const WARNING_ALERT_DELAY_MS: u64 = MINUTE_MS;
/// Maximum number of alerts for one kind of warning, so that capacity remains for the other kinds.
const MAX_ALERTS_PER_KIND: usize = 100;

type GroupedWarnings<'a> = BTreeMap<(&'a str, WarningKind), Vec<&'a ClusterWarning>>;

#[derive(Debug, Default)]
pub(super) struct WarningTracker {
    /// Version 0.3.0 recorded one alert for all warnings about an object. This maps each such object to the kind of
    /// warning that continues the alert.
    legacy_alert_kinds: BTreeMap<String, WarningKind>,
}

impl WarningTracker {
    pub fn collect_findings(
        &mut self,
        eval: AlertEvaluation<'_>,
        warnings: &[ClusterWarning],
        findings: &mut Vec<AlertFinding>,
    ) {
        let mut grouped = GroupedWarnings::new();
        for warning in warnings {
            grouped.entry((&warning.object, warning.kind)).or_default().push(warning);
        }
        self.adopt_legacy_alerts(eval, &grouped);
        let mut counts = BTreeMap::<WarningKind, usize>::new();
        let open_alerts = eval.state.monitoring().alerts.troubles.values();
        for kind in open_alerts.filter_map(|alert| WarningKind::split_qualified(&alert.object).1) {
            *counts.entry(kind).or_default() += 1;
        }
        for (&(object, kind), group) in &grouped {
            let alert_object = self.alert_object_name(kind, object);
            if eval.find_open_alert(AlertKind::Warning, &alert_object).is_none() {
                let is_open = kind == WarningKind::ManagerSilent
                    && eval.find_open_alert(AlertKind::ManagerSilent, object).is_some();
                if !is_open && group.iter().all(|warning| follows_from_maintenance(eval, warning)) {
                    continue;
                }
                let count = counts.entry(kind).or_default();
                *count += 1;
                if *count > MAX_ALERTS_PER_KIND {
                    continue;
                }
            }
            findings.push(to_finding(eval, kind, &alert_object, group));
            // A certificate that has expired no longer "expires soon", but that must not be reported as a resolution.
            for milder in superseded_kinds(kind)
                .iter()
                .filter(|other| !grouped.contains_key(&(object, **other)))
            {
                let alert_object = self.alert_object_name(*milder, object);
                if eval.find_open_alert(AlertKind::Warning, &alert_object).is_some() {
                    findings.push(AlertFinding {
                        is_muted: true,
                        ..to_finding(eval, kind, &alert_object, group)
                    });
                }
            }
        }
    }

    fn alert_object_name(&self, kind: WarningKind, object: &str) -> String {
        let is_unqualified = kind == WarningKind::ManagerSilent
            || self.legacy_alert_kinds.get(object) == Some(&kind);
        if is_unqualified { object.to_owned() } else { kind.qualify_object(object) }
    }

    /// Assigns the alerts of 0.3.0 to warnings. That version stored only the text, so the warning whose text has the
    /// longest common prefix with the alert's text continues the alert.
    fn adopt_legacy_alerts(&mut self, eval: AlertEvaluation<'_>, grouped: &GroupedWarnings<'_>) {
        self.legacy_alert_kinds
            .retain(|object, _| eval.find_open_alert(AlertKind::Warning, object).is_some());
        let candidates = grouped.iter().filter_map(|(&(object, kind), group)| {
            let alert_text = eval.find_open_alert(AlertKind::Warning, object)?.text.bytes();
            let common = alert_text.zip(group.first()?.text.bytes()).take_while(|(a, b)| a == b);
            let has_own_alert =
                eval.find_open_alert(AlertKind::Warning, &kind.qualify_object(object)).is_some();
            (!has_own_alert).then_some((common.count(), object, kind))
        });
        let mut candidates: Vec<_> = candidates.collect();
        candidates.sort_unstable();
        for (_, object, kind) in candidates.into_iter().rev() {
            self.legacy_alert_kinds.entry(object.to_owned()).or_insert(kind);
        }
    }
}

fn follows_from_maintenance(eval: AlertEvaluation<'_>, warning: &ClusterWarning) -> bool {
    let Some(server) = eval.state.server_in_maintenance(eval.now.ms) else { return false };
    let manager = server.manager.and_then(|id| eval.state.cluster()?.managers.get(&id));
    let down_worker =
        server.worker.filter(|id| eval.state.is_node_down(*id)).and_then(|id| eval.state.node(id));
    warning.kind == WarningKind::ManagerSilent
        && manager.is_some_and(|manager| manager.name == warning.object)
        || down_worker.is_some_and(|worker| warning.nodes.contains(&worker.name))
}

/// Returns the kinds that are no longer reported once `kind` is, although they are not resolved.
fn superseded_kinds(kind: WarningKind) -> &'static [WarningKind] {
    use WarningKind as K;
    match kind {
        K::CertificateExpiring => &[K::CertificateUnavailable],
        K::CertificateExpired => &[K::CertificateUnavailable, K::CertificateExpiring],
        K::SecondCopyMissing => &[K::SecondCopyStalled],
        K::SecondCopyStalled | K::VolumeNotConverted => &[K::SecondCopyMissing],
        K::VolumeLost => &[K::SecondCopyMissing, K::SecondCopyStalled, K::VolumeNotConverted],
        _ => &[],
    }
}

fn to_finding(
    eval: AlertEvaluation<'_>,
    kind: WarningKind,
    object: &str,
    group: &[&ClusterWarning],
) -> AlertFinding {
    let state = eval.state;
    let is_route_problem = matches!(kind, WarningKind::RoutePortClosed | WarningKind::RouteFails);
    let services = group.iter().filter(|_| is_route_problem).flat_map(|warning| &warning.services);
    let service_causes = services.flat_map(|name| {
        [AlertKind::ServiceDown, AlertKind::ServiceFails].map(|cause| cause.key(name))
    });
    let (kind, details_command) = match kind {
        WarningKind::ManagerSilent => (AlertKind::ManagerSilent, "clusterctl manager ls"),
        _ => (AlertKind::Warning, "clusterctl cluster info"),
    };
    let nodes = group.iter().flat_map(|warning| &warning.nodes);
    let nodes = nodes.filter_map(|name| state.node(state.node_named(name)?));
    let texts: Vec<&str> = group.iter().map(|warning| warning.text.as_str()).collect();
    AlertFinding {
        min_duration_ms: WARNING_ALERT_DELAY_MS,
        causes: nodes
            .filter(|node| node.state == NodeState::Down)
            .flat_map(infrastructure::node_alert_keys)
            .chain(service_causes)
            .collect(),
        services: group.iter().flat_map(|warning| warning.services.iter().cloned()).collect(),
        ..AlertFinding::new(kind, object, &texts.join("; "), details_command.into())
    }
}
