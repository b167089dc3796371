//! What services, tasks and nodes use, as users see it.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use cluster_model::{Node, NodeId, Service, State, Task};
use cluster_pb::control::v1 as pb;
use cluster_pb::peer::v1::CollectUsageRequest;
use cluster_wire::states::StateName;
use cluster_wire::{Failure, object};

use crate::context::Context;
use crate::lookup;
use crate::usage::failures::last_hour;
use crate::usage::sums::{listed, runs_on, tasks_of};
use crate::usage::{Measured, gather, reports};

/// Then the state here has to do: people want these numbers most when something is wrong.
const LEADER_PATIENCE: Duration = Duration::from_millis(500);
const NO_LEADER: &str = "no leader answers: the lists of tasks and nodes may be out of date";
const TASKS_MAX: usize = 10_000;

pub async fn get_usage(
    context: &Context,
    request: pb::GetUsageRequest,
) -> Result<pb::GetUsageResponse, Failure> {
    if request.nodes && !request.service.is_empty() {
        return Err(Failure::invalid_field("nodes", "leave it out with `service`"));
    }
    let current = tokio::time::timeout(LEADER_PATIENCE, context.read(false)).await;
    let current = current.ok().and_then(Result::ok);
    let mut notices = Vec::from_iter(current.is_none().then(|| NO_LEADER.to_owned()));
    let state = current.unwrap_or_else(|| context.raft.view()).state;
    let service = match request.service.as_str() {
        "" => None,
        text => Some(lookup::service(&state, text)?.clone()),
    };
    let running = || {
        let tasks = service.iter().flat_map(|service| tasks_of(&state, service));
        tasks.filter_map(|task| Some((runs_on(task)?, task.id.0)))
    };
    let (homes, task_ids): (BTreeSet<NodeId>, Vec<u64>) = running().unzip();
    let is_concerned = |node: &&Node| service.is_none() || homes.contains(&node.id);
    let nodes: Vec<&Node> = state.nodes().filter(is_concerned).collect();
    let asked = CollectUsageRequest {
        node_ids: nodes.iter().filter(|node| reports(node)).map(|node| node.id.0).collect(),
        watch: true,
        services: service.is_none() && !request.nodes,
        task_ids,
    };
    let measured = gather(context, &state, &asked).await;
    notices.extend(measured.notices(&nodes));
    let now_ms = context.clock.now_ms();
    let rows = move || {
        let mut response = pb::GetUsageResponse { notices, ..Default::default() };
        match &service {
            Some(service) => response.tasks = tasks(&state, service, &measured, now_ms),
            None if request.nodes => response.nodes = workers(&state, &measured),
            None => response.services = services(&state, &measured, now_ms),
        }
        if response.tasks.len() > TASKS_MAX {
            response.tasks.truncate(TASKS_MAX);
            response
                .notices
                .push(format!("only the {TASKS_MAX} tasks with the most CPU are listed"));
        }
        response
    };
    context.computations.sums.take(rows).await
}

fn services(state: &State, measured: &Measured, now_ms: u64) -> Vec<pb::ServiceUsage> {
    let row = |service: &Service| {
        let (counts, sum) = (object::counts(state, service), measured.of_service(state, service));
        let launched = state.children(service.id).map(|job| object::counts(state, job).running);
        pb::ServiceUsage {
            id: service.id.to_string(),
            name: service.spec.name.clone(),
            running: counts.running + launched.sum::<u32>(),
            desired: object::desired(state, service, counts),
            in_use: sum.in_use,
            unmeasured: sum.unmeasured,
            last_hour: Some(last_hour(service, tasks_of(state, service), now_ms)),
        }
    };
    listed(state).map(row).collect()
}

/// Those that run, and those that are to: a slot in a crash loop has its row between two attempts too.
fn tasks(state: &State, service: &Service, measured: &Measured, now_ms: u64) -> Vec<pb::TaskUsage> {
    let node_name = |node: Option<NodeId>| Some(state.node(node?)?.name.clone());
    let row = |task: &Task| {
        let owner = state.service(task.service).unwrap_or(service);
        let slot = node_name(task.extras.target).unwrap_or_else(|| task.slot.to_string());
        pb::TaskUsage {
            id: task.id.to_string(),
            name: format!("{}.{slot}", owner.spec.name),
            node_name: node_name(task.node).unwrap_or_default(),
            in_use: measured.of_task(task),
            last_hour: Some(last_hour(owner, state.tasks_of_slot(task.service, task.slot), now_ms)),
        }
    };
    let shown = tasks_of(state, service).filter(|it| it.fills_slot() || runs_on(it).is_some());
    let mut rows: Vec<_> = shown.map(row).collect();
    rows.sort_by_key(|row| Reverse(row.in_use.map(|in_use| in_use.cpu_microcores)));
    rows
}

fn workers(state: &State, measured: &Measured) -> Vec<pb::NodeUsage> {
    let row = |node: &Node| {
        let usage = measured.of(node.id);
        pb::NodeUsage {
            id: node.id.to_string(),
            name: node.name.clone(),
            state: node.state.name().to_owned(),
            tasks: state.usage(node.id).tasks,
            in_use: usage.and_then(|usage| usage.machine),
            disk: usage.and_then(|usage| usage.disk),
        }
    };
    state.nodes().map(row).collect()
}
