//! `GetUsage` and `GetHistory`: the resource usage of services, tasks and nodes.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use cluster_model::rights::Rights;
use cluster_model::{Node, NodeId, Service, State, Task};
use cluster_pb::control::v1 as pb;
use cluster_pb::peer::v1::CollectUsageRequest;
use cluster_wire::states::StateName;
use cluster_wire::{ApiError, object};

use crate::context::ManagerContext;
use crate::lookup;
use crate::usage::aggregate::{running_node, tasks_with_launches, top_level_services};
use crate::usage::failures::failures_in_last_hour;
use crate::usage::{ClusterUsage, gather, history, reports_usage};

/// Timeout for a consistent read, after which the local state is used: users need these numbers most during an outage.
const LEADER_READ_TIMEOUT: Duration = Duration::from_millis(500);
const NO_LEADER_NOTICE: &str = "no leader answers: the lists of tasks and nodes may be out of date";
const TASKS_MAX: usize = 10_000;

pub async fn get_usage(
    context: &ManagerContext,
    request: pb::GetUsageRequest,
) -> Result<pb::GetUsageResponse, ApiError> {
    if request.nodes && !request.service.is_empty() {
        return Err(ApiError::invalid_field("nodes", "leave it out with `service`"));
    }
    if request.passive && !request.service.is_empty() {
        return Err(ApiError::invalid_field("passive", "leave it out with `service`"));
    }
    let consistent_view = tokio::time::timeout(LEADER_READ_TIMEOUT, context.read(false)).await;
    let consistent_view = consistent_view.ok().and_then(Result::ok);
    let mut notices =
        Vec::from_iter(consistent_view.is_none().then(|| NO_LEADER_NOTICE.to_owned()));
    let state = consistent_view.unwrap_or_else(|| context.raft.view()).state;
    let service = match request.service.as_str() {
        "" => None,
        name_or_id => Some(context.find_service(&state, name_or_id)?.clone()),
    };
    let running_tasks = || {
        let tasks = service.iter().flat_map(|service| tasks_with_launches(&state, service));
        tasks.filter_map(|task| Some((running_node(task)?, task.id.0)))
    };
    let (task_nodes, task_ids): (BTreeSet<NodeId>, Vec<u64>) = running_tasks().unzip();
    let is_relevant = |node: &&Node| service.is_none() || task_nodes.contains(&node.id);
    let nodes: Vec<&Node> = state.nodes().filter(is_relevant).collect();
    let usage_request = CollectUsageRequest {
        node_ids: nodes.iter().filter(|node| reports_usage(node)).map(|node| node.id.0).collect(),
        watch: !request.passive,
        services: service.is_none() && !request.nodes,
        task_ids,
    };
    let cluster_usage = gather(context, &state, &usage_request).await;
    notices.extend(cluster_usage.missing_report_notices(&nodes));
    let (now_ms, rights) = (context.clock.now_ms(), context.rights.clone());
    let build_response = move || {
        let mut response = pb::GetUsageResponse { notices, ..Default::default() };
        match &service {
            Some(service) => response.tasks = task_rows(&state, service, &cluster_usage, now_ms),
            None if request.nodes => response.nodes = node_rows(&state, &cluster_usage),
            None => response.services = service_rows(&state, &rights, &cluster_usage, now_ms),
        }
        if response.tasks.len() > TASKS_MAX {
            response.tasks.truncate(TASKS_MAX);
            response
                .notices
                .push(format!("only the {TASKS_MAX} tasks with the most CPU are listed"));
        }
        response
    };
    context.computations.usage_queries.run(build_response).await
}

pub async fn get_history(
    context: &ManagerContext,
    request: pb::GetHistoryRequest,
) -> Result<pb::GetHistoryResponse, ApiError> {
    let state = context.raft.view().state;
    let id = match (request.service.as_str(), request.node.as_str()) {
        ("", "") => history::CLUSTER_SERIES,
        (service, "") => context.find_service(&state, service)?.id.0,
        ("", node) => lookup::node(&state, node)?.id.0,
        _ => return Err(ApiError::invalid_field("node", "leave it out with `service`")),
    };
    Ok(context.usage_history.read(id, request.day, context.clock.now_ms()))
}

fn service_rows(
    state: &State,
    rights: &Rights,
    cluster_usage: &ClusterUsage,
    now_ms: u64,
) -> Vec<pb::ServiceUsage> {
    let row = |service: &Service| {
        let (counts, usage) =
            (object::count_tasks(state, service), cluster_usage.for_service(state, service));
        let running_in_jobs =
            state.launched_jobs(service.id).map(|job| object::count_tasks(state, job).running);
        pb::ServiceUsage {
            id: service.id.to_string(),
            name: service.spec.name.clone(),
            running: counts.running + running_in_jobs.sum::<u32>(),
            desired: object::desired_task_count(state, service, counts),
            in_use: usage.in_use,
            unmeasured: usage.unmeasured_tasks,
            last_hour: Some(failures_in_last_hour(
                service,
                tasks_with_launches(state, service),
                now_ms,
            )),
        }
    };
    top_level_services(state).filter(|service| rights.covers_service(service)).map(row).collect()
}

/// Returns a row for each task that runs or should run, so that a slot in a crash loop is also listed between two
/// attempts.
fn task_rows(
    state: &State,
    service: &Service,
    cluster_usage: &ClusterUsage,
    now_ms: u64,
) -> Vec<pb::TaskUsage> {
    let node_name = |node: Option<NodeId>| Some(state.node(node?)?.name.clone());
    let row = |task: &Task| {
        let owner = state.service(task.service).unwrap_or(service);
        let slot = node_name(task.extras.pinned_node).unwrap_or_else(|| task.slot.to_string());
        pb::TaskUsage {
            id: task.id.to_string(),
            name: format!("{}.{slot}", owner.spec.name),
            node_name: node_name(task.node).unwrap_or_default(),
            in_use: cluster_usage.for_task(task),
            last_hour: Some(failures_in_last_hour(
                owner,
                state.tasks_of_slot(task.service, task.slot),
                now_ms,
            )),
        }
    };
    let current = tasks_with_launches(state, service)
        .filter(|task| task.fills_slot() || running_node(task).is_some());
    let mut rows: Vec<_> = current.map(row).collect();
    rows.sort_by_key(|row| Reverse(row.in_use.map(|in_use| in_use.cpu_microcores)));
    rows
}

fn node_rows(state: &State, cluster_usage: &ClusterUsage) -> Vec<pb::NodeUsage> {
    let row = |node: &Node| {
        let usage = cluster_usage.for_node(node.id);
        pb::NodeUsage {
            id: node.id.to_string(),
            name: node.name.clone(),
            state: node.state.name().to_owned(),
            tasks: state.node_usage(node.id).tasks,
            in_use: usage.and_then(|usage| usage.machine),
            disk: usage.and_then(|usage| usage.disk),
        }
    };
    state.nodes().map(row).collect()
}
