//! What is wrong beside services: nodes that are down, storms, targets that fail.

use std::collections::BTreeMap;

use cluster_model::alerts::Kind;
use cluster_model::task::Moved;
use cluster_model::{Node, NodeState, Observed, Reason, Service, ServiceId, State, Task};

use super::finding::Finding;
use super::{DELIVERY_MS, FOLLOWS_WITHIN_MS, Look, SECOND_MS, words};
use crate::{schedule, storm};

/// By then its tasks have other nodes, and the message can say which.
const REPLANNED_MS: u64 = SECOND_MS / 2;
const STORM_OBJECT: &str = "cluster";

pub(super) fn find(look: Look<'_>) -> Vec<Finding> {
    let (state, mut found) = (look.state, Vec::new());
    let storm = storm::assess(state, look.now.ms);
    if let Some(storm) = &storm {
        let finding =
            Finding::new(Kind::Storm, STORM_OBJECT, &storm.text, "clusterctl node ls".into());
        found.push(Finding { hold_ms: REPLANNED_MS, ..finding });
    }
    for node in state.nodes().filter(|node| storm::counts(node)) {
        let name = &node.name;
        let more = || format!("clusterctl node inspect {name}");
        if node.state == NodeState::Down {
            let text = format!("{name} is down: {}", node.message);
            let is_in_zone =
                |storm: &storm::Storm| storm.zones.iter().any(|it| it == storm::zone(node));
            let causes =
                storm.iter().filter(|it| is_in_zone(it)).map(|_| Kind::Storm.key(STORM_OBJECT));
            let finding = Finding::new(Kind::NodeDown, name, &text, more());
            found.push(Finding { hold_ms: REPLANNED_MS, causes: causes.collect(), ..finding });
        }
    }
    for (name, target) in &state.monitoring().alerts.targets {
        let Some(failure) = &target.failure else { continue };
        if look.now.until(failure.since_ms, DELIVERY_MS).is_none() {
            let text = format!("alert target {name} cannot be reached: {}", failure.reason);
            found.push(Finding::new(
                Kind::TargetFails,
                name,
                &text,
                format!("clusterctl alert test {name}"),
            ));
        }
    }
    found
}

/// The troubles that may speak of a node that is down.
pub(super) fn keys(node: &Node) -> [String; 2] {
    [Kind::NodeDown.key(&node.name), Kind::Storm.key(STORM_OBJECT)]
}

/// The troubles that explain why a task is not ready: it is on a node that is down, or follows one that was.
pub(super) fn cause_of(look: Look<'_>, task: &Task) -> Option<[String; 2]> {
    let state = look.state;
    let down = |task: &Task| task.node.filter(|node| state.is_down(*node));
    let is_coming =
        task.node.is_none() || look.now.until(task.created_at_ms, FOLLOWS_WITHIN_MS).is_some();
    let follows = is_coming && task.reason == Reason::Reschedule(Moved::NodeDown);
    let history = state.tasks_of_slot(task.service, task.slot);
    let mut lost = history.filter(|it| follows && it.status.state == Observed::Lost);
    Some(keys(state.node(down(task).or_else(|| lost.find_map(down))?)?))
}

/// The services that had tasks on the nodes of a trouble, each with what became of them; those that wait first.
pub(super) fn affected<'a>(state: &'a State, finding: &Finding) -> Vec<(&'a Service, String)> {
    let nodes: Vec<&Node> = match finding.kind {
        Kind::Storm => {
            state.nodes().filter(|it| state.is_down(it.id) && storm::counts(it)).collect()
        }
        Kind::NodeDown => {
            state.node_named(&finding.object).and_then(|id| state.node(id)).into_iter().collect()
        }
        _ => return Vec::new(),
    };
    let mut services: BTreeMap<ServiceId, Vec<&Task>> = BTreeMap::new();
    for node in nodes {
        let is_lost =
            |task: &Task| task.status.state == Observed::Lost && task.version >= node.down_index;
        for task in state.tasks_of_node(node.id).filter(|task| task.fills_slot() || is_lost(task)) {
            services.entry(task.service).or_default().push(task);
        }
    }
    let told = services.into_iter().filter_map(|(id, tasks)| {
        let service = state.service(id).filter(|service| !service.removed)?;
        let known = service.parent.and_then(|parent| state.service(parent)).unwrap_or(service);
        let (is_replaced, text) = fate(state, service, &tasks);
        Some((is_replaced, known, words::line(&text)))
    });
    let mut told: Vec<_> = told.collect();
    told.sort_by_key(|(is_replaced, service, _)| (*is_replaced, &service.spec.name));
    told.into_iter().map(|(_, service, text)| (service, text)).collect()
}

/// With whether all is being made good.
fn fate(state: &State, service: &Service, tasks: &[&Task]) -> (bool, String) {
    let (name, count) = (&service.spec.name, words::counted(tasks.len(), "task"));
    let holder =
        |task: &&Task| state.tasks_of_slot(task.service, task.slot).find(|it| it.fills_slot());
    let holders: Vec<&Task> = tasks.iter().filter_map(holder).collect();
    if let Some(task) = holders.iter().find(|task| task.node.is_none()) {
        return (false, words::waiting(state, task));
    }
    if let Some(task) = tasks.iter().find(|task| task.fills_slot()) {
        return (false, format!("{} is not replaced for now", schedule::name(state, task)));
    }
    let nodes = holders.iter().filter_map(|task| Some(state.node(task.node?)?.name.as_str()));
    let mut nodes: Vec<&str> = nodes.collect();
    nodes.sort_unstable();
    nodes.dedup();
    match nodes.as_slice() {
        [] => (true, format!("{name}: {count} lost")),
        _ => (true, format!("{name}: {count} lost, starting again on {}", nodes.join(", "))),
    }
}
