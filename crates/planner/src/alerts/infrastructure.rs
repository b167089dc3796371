//! Alert conditions that do not belong to a service: nodes that are down, storms (outages of many nodes at once), and
//! alert targets that fail.

use std::collections::BTreeMap;

use cluster_model::alerts::AlertKind;
use cluster_model::task::RescheduleCause;
use cluster_model::{Node, NodeState, ObservedState, Service, ServiceId, State, Task, TaskReason};

use super::finding::AlertFinding;
use super::{AlertEvaluation, CAUSE_WINDOW_MS, DELIVERY_TIMEOUT_MS, SECOND_MS, messages};
use crate::{schedule, storm};

/// Delay before a node alert opens. By then the node's tasks have been rescheduled, so the message can name their new
/// nodes.
const RESCHEDULE_WAIT_MS: u64 = SECOND_MS / 2;
const STORM_OBJECT: &str = "cluster";

pub(super) fn collect_findings(eval: AlertEvaluation<'_>) -> Vec<AlertFinding> {
    let (state, mut findings) = (eval.state, Vec::new());
    let storm = storm::detect(state, eval.now.ms);
    if let Some(storm) = &storm {
        let finding = AlertFinding::new(
            AlertKind::Storm,
            STORM_OBJECT,
            &storm.text,
            "clusterctl node ls".into(),
        );
        findings.push(AlertFinding { min_duration_ms: RESCHEDULE_WAIT_MS, ..finding });
    }
    for node in state.nodes().filter(|node| storm::counts_for_storms(node)) {
        let name = &node.name;
        let details_command = || format!("clusterctl node inspect {name}");
        let is_in_maintenance = || {
            state.server_in_maintenance(eval.now.ms).is_some_and(|server| {
                server.worker == Some(node.id)
                    && eval.find_open_alert(AlertKind::NodeDown, name).is_none()
            })
        };
        if node.state == NodeState::Down && !is_in_maintenance() {
            let text = format!("{name} is down: {}", node.message);
            let is_in_zone = |storm: &storm::StormReport| {
                storm.zones.iter().any(|zone| zone == storm::node_zone(node))
            };
            let causes = storm
                .iter()
                .filter(|storm| is_in_zone(storm))
                .map(|_| AlertKind::Storm.key(STORM_OBJECT));
            let finding = AlertFinding::new(AlertKind::NodeDown, name, &text, details_command());
            findings.push(AlertFinding {
                min_duration_ms: RESCHEDULE_WAIT_MS,
                causes: causes.collect(),
                ..finding
            });
        }
    }
    for (name, target) in &state.monitoring().alerts.targets {
        let Some(failure) = &target.failure else { continue };
        if eval.now.pending_deadline(failure.since_ms, DELIVERY_TIMEOUT_MS).is_none() {
            let text = format!("alert target {name} cannot be reached: {}", failure.reason);
            findings.push(AlertFinding::new(
                AlertKind::TargetFails,
                name,
                &text,
                format!("clusterctl alert test {name}"),
            ));
        }
    }
    findings
}

/// Returns the keys of the alerts that may cover a node that is down.
pub(super) fn node_alert_keys(node: &Node) -> [String; 2] {
    [AlertKind::NodeDown.key(&node.name), AlertKind::Storm.key(STORM_OBJECT)]
}

/// Returns the keys of the alerts that explain why a task is not ready: the task is on a node that is down, or it
/// replaces a task on such a node.
pub(super) fn outage_causes(eval: AlertEvaluation<'_>, task: &Task) -> Option<[String; 2]> {
    let state = eval.state;
    let down_node = |task: &Task| task.node.filter(|node| state.is_node_down(*node));
    let is_starting = task.node.is_none()
        || eval.now.pending_deadline(task.created_at_ms, CAUSE_WINDOW_MS).is_some();
    let replaces_lost =
        is_starting && task.reason == TaskReason::Reschedule(RescheduleCause::NodeDown);
    let history = state.tasks_of_slot(task.service, task.slot);
    let mut lost = history.filter(|earlier| {
        replaces_lost
            && (earlier.status.state == ObservedState::Lost
                || task.extras.overlaps_with == Some(earlier.id))
    });
    Some(node_alert_keys(state.node(down_node(task).or_else(|| lost.find_map(down_node))?)?))
}

/// Returns the services that had tasks on the nodes of a finding, each with a description of the impact. Services whose
/// tasks are not being replaced come first.
pub(super) fn affected_services<'a>(
    state: &'a State,
    finding: &AlertFinding,
) -> Vec<(&'a Service, String)> {
    let nodes: Vec<&Node> = match finding.kind {
        AlertKind::Storm => state
            .nodes()
            .filter(|node| state.is_node_down(node.id) && storm::counts_for_storms(node))
            .collect(),
        AlertKind::NodeDown => {
            state.node_named(&finding.object).and_then(|id| state.node(id)).into_iter().collect()
        }
        _ => return Vec::new(),
    };
    let mut services: BTreeMap<ServiceId, Vec<&Task>> = BTreeMap::new();
    for node in nodes {
        let is_lost = |task: &Task| {
            task.status.state == ObservedState::Lost && task.version >= node.down_index
        };
        for task in state.tasks_of_node(node.id).filter(|task| task.fills_slot() || is_lost(task)) {
            services.entry(task.service).or_default().push(task);
        }
    }
    let impacts = services.into_iter().filter_map(|(id, tasks)| {
        let service = state.service(id).filter(|service| !service.removed)?;
        let job_or_service =
            service.parent.and_then(|parent| state.service(parent)).unwrap_or(service);
        let (is_replaced, text) = describe_impact(state, service, &tasks);
        Some((is_replaced, job_or_service, messages::single_line(&text)))
    });
    let mut impacts: Vec<_> = impacts.collect();
    impacts.sort_by_key(|(is_replaced, service, _)| (*is_replaced, &service.spec.name));
    impacts.into_iter().map(|(_, service, text)| (service, text)).collect()
}

/// Returns whether nothing blocks the replacement of the service's tasks, and a description of the impact.
fn describe_impact(state: &State, service: &Service, tasks: &[&Task]) -> (bool, String) {
    let (name, count) = (&service.spec.name, messages::pluralize(tasks.len(), "task"));
    let active_task = |task: &&Task| {
        let active =
            state.tasks_of_slot(task.service, task.slot).filter(|other| other.fills_slot());
        active.max_by_key(|other| other.id != task.id)
    };
    let active_tasks: Vec<&Task> = tasks.iter().filter_map(active_task).collect();
    if let Some(task) = active_tasks.iter().find(|task| task.node.is_none()) {
        return (false, messages::describe_pending(state, task));
    }
    if let Some(task) =
        tasks.iter().find(|task| active_task(task).is_some_and(|active| active.id == task.id))
    {
        return (false, format!("{} is not replaced for now", schedule::task_name(state, task)));
    }
    let nodes = active_tasks.iter().filter_map(|task| Some(state.node(task.node?)?.name.as_str()));
    let mut nodes: Vec<&str> = nodes.collect();
    nodes.sort_unstable();
    nodes.dedup();
    match nodes.as_slice() {
        [] => (true, format!("{name}: {count} lost")),
        _ => (true, format!("{name}: {count} lost, starting again on {}", nodes.join(", "))),
    }
}
