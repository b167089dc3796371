//! The tools of `mcp`. None of them takes a context or a file name, and only `propose` writes anything.

use cluster_client::describe::diff::revision_differences;
use cluster_client::view::{
    AlertsView, ClusterEventView, ExplainView, RouteStatusView, ServiceUsageView, ServiceView,
    TaskUsageView, TaskView,
};
use cluster_client::{Client, Error};
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::forecast_request::Change;
use cluster_pb::control::v1::logs_response::Item;
use cluster_pb::types::v1::Service;
use cluster_values::environment::{check_key, key_of};
use cluster_values::scaling::is_asleep;
use cluster_values::stack::name_of;
use serde_json::{Map, Value, json};

use super::arguments::{
    self, FilterArguments, LogsArguments, NoArguments, ProposalArguments, ProposeArguments,
    ServiceArguments,
};
use crate::commands::proposal::change_set;
use crate::commands::proposal::view::ProposalDetails;
use crate::commands::service::converge::get_service;
use crate::commands::service::restart::restart_request;
use crate::commands::volume::view::VolumeView;

const DEFAULT_LOG_LINES: u64 = 50;
const LOG_LINES_MAX: u64 = 500;
const EVENTS_MAX: usize = 100;

pub struct ToolDefinition {
    pub name: &'static str,
    pub description: &'static str,
    pub schema: Map<String, Value>,
    pub is_read_only: bool,
}

/// Defines the tools. The type of a tool's arguments yields both its schema and its parser, so the two cannot differ.
macro_rules! tools {
    ($($name:ident($arguments:ty): $description:literal;)*) => {
        pub fn definitions() -> Vec<ToolDefinition> {
            vec![$(ToolDefinition {
                name: stringify!($name),
                description: $description,
                schema: arguments::schema::<$arguments>(),
                is_read_only: stringify!($name) != "propose",
            },)*]
        }

        pub async fn call(client: &mut Client, tool: &str, values: Map<String, Value>) -> Result<Value, Error> {
            match tool {
                $(stringify!($name) => Box::pin($name(client, arguments::parse::<$arguments>(values)?)).await,)*
                _ => Err(Error::usage(format!("there is no tool `{tool}`"))),
            }
        }
    };
}

tools! {
    overview(NoArguments): "List the cluster's present problems, its services and its nodes.";
    inspect(ServiceArguments): "Show a service's settings, its revisions with their changed fields, and its tasks. Values of variables are masked.";
    explain(ServiceArguments): "Explain why a service's tasks run where they do, fail or wait.";
    logs(LogsArguments): "Return the last log lines of a service, newest first.";
    events(FilterArguments): "Return the latest changes and failures, newest first.";
    usage(FilterArguments): "Show the present CPU and memory usage of all services, or of the tasks of one.";
    routes(FilterArguments): "List the HTTP routes with their certificates and their problems.";
    volumes(FilterArguments): "List the volumes with their copies, their last backup, and the data that a lost server would cost.";
    propose(ProposeArguments): "Propose a change of one service. Nothing changes until a person approves it.";
    proposal(ProposalArguments): "Show a proposal, its forecast, and whether it was approved.";
}

async fn overview(client: &mut Client, _: NoArguments) -> Result<Value, Error> {
    let alerts = AlertsView::from(
        client.list_alerts(pb::ListAlertsRequest { stale: false, instant: true }).await?,
    );
    let warnings = client.list_warnings(pb::ListWarningsRequest { stale: false }).await?.warnings;
    let (mut services, mut nodes) =
        (client.all_services(false).await?, client.all_nodes(false).await?);
    // Truncation drops the last items, so the healthy ones come last.
    services.sort_by_key(|service| service.running >= service.desired);
    nodes.sort_by_key(|node| node.state == "ready");
    let service_row = |service: &Service| {
        let rollout =
            service.rollout.as_ref().map(|rollout| format!("{} {}", rollout.kind, rollout.state));
        json!({ "name": name_of(service), "running": service.running, "desired": service.desired, "asleep": is_asleep(service), "revision": service.revision, "rollout": rollout })
    };
    Ok(json!({
        "problems": alerts.troubles,
        "warnings": Vec::from_iter(warnings.iter().map(|warning| &warning.text)),
        "services": Vec::from_iter(services.iter().map(service_row)),
        "nodes": Vec::from_iter(nodes.iter().map(|node| json!({ "name": node.name, "role": node.role, "state": node.state, "availability": node.availability }))),
    }))
}

async fn inspect(client: &mut Client, arguments: ServiceArguments) -> Result<Value, Error> {
    let service = get_service(client, &arguments.service).await?;
    let revisions = client
        .list_revisions(pb::ListRevisionsRequest { service: service.id.clone(), stale: false })
        .await?
        .revisions;
    let revisions = revisions.iter().enumerate().map(|(index, revision)| {
        let changes = revisions.get(index + 1).and_then(|older| revision_differences(older, revision).ok());
        let image = revision.task.as_ref().and_then(|task| task.container.as_ref()).map(|container| &container.image);
        json!({ "number": revision.number, "created_at_ms": revision.created_at_ms, "image": image, "tasks": revision.tasks, "changes": changes })
    });
    let mut tasks = client.all_tasks(&service.id, "", false).await?;
    tasks.sort_by_key(|task| std::cmp::Reverse(task.created_at_ms));
    Ok(json!({
        "asleep": is_asleep(&service),
        "service": ServiceView::from(service),
        "revisions": Vec::from_iter(revisions),
        "tasks": Vec::from_iter(tasks.into_iter().map(TaskView::from)),
    }))
}

async fn explain(client: &mut Client, arguments: ServiceArguments) -> Result<Value, Error> {
    let request = pb::ExplainRequest { object: arguments.service, stale: false };
    Ok(json!(ExplainView::from(client.explain(request).await?)))
}

async fn usage(client: &mut Client, arguments: FilterArguments) -> Result<Value, Error> {
    let request = pb::GetUsageRequest {
        service: arguments.service.unwrap_or_default(),
        ..Default::default()
    };
    let mut response = client.get_usage(request).await?;
    response
        .services
        .sort_by_key(|row| std::cmp::Reverse(row.in_use.map(|used| used.memory_bytes)));
    Ok(json!({
        "services": Vec::from_iter(response.services.into_iter().map(ServiceUsageView::from)),
        "tasks": Vec::from_iter(response.tasks.into_iter().map(TaskUsageView::from)),
    }))
}

async fn routes(client: &mut Client, arguments: FilterArguments) -> Result<Value, Error> {
    let service = arguments.service.unwrap_or_default();
    let request = pb::ListRoutesRequest { service, with_responses: true, ..Default::default() };
    let mut response = client.all_pages_of_routes(request).await?;
    response.routes.sort_by_key(|route| route.problem.is_empty());
    let routes = Vec::from_iter(response.routes.into_iter().map(RouteStatusView::from));
    Ok(json!({ "routes": routes, "warnings": response.warnings }))
}

async fn volumes(client: &mut Client, arguments: FilterArguments) -> Result<Value, Error> {
    let request = pb::ListVolumesRequest { measured: true, only_sized: true, stale: false };
    let mut volumes = client.list_volumes(request).await?.volumes;
    if let Some(name) = &arguments.service {
        let service = get_service(client, name).await?;
        volumes.retain(|volume| volume.services.iter().any(|user| user == name_of(&service)));
    }
    let now_ms = client.clock().now_ms();
    Ok(
        json!({ "volumes": Vec::from_iter(volumes.into_iter().map(|volume| VolumeView::new(volume, now_ms))) }),
    )
}

async fn logs(client: &mut Client, arguments: LogsArguments) -> Result<Value, Error> {
    let LogsArguments { service, lines, search, last_minutes } = arguments;
    let tail = Some(lines.unwrap_or(DEFAULT_LOG_LINES).min(LOG_LINES_MAX));
    let search =
        search.map(|pattern| pb::LogSearch { pattern, ignore_case: true, ..Default::default() });
    let since_ms = last_minutes
        .map_or(0, |minutes| client.clock().now_ms().saturating_sub(u64::from(minutes) * 60_000));
    let request = pb::LogsRequest { service, tail, search, since_ms, ..Default::default() };
    let mut stream = client.logs(request).await?;
    let mut lines = std::collections::VecDeque::new();
    while let Some(response) =
        stream.message().await.map_err(|status| Error::from_status(&status))?
    {
        if let Some(Item::Line(line)) = response.item {
            lines.push_front(json!({ "task": line.task_id, "at_ms": line.unix_nanos / 1_000_000, "text": String::from_utf8_lossy(&line.text) }));
            lines.truncate(LOG_LINES_MAX as usize);
        }
    }
    Ok(json!({ "lines": lines }))
}

async fn events(client: &mut Client, arguments: FilterArguments) -> Result<Value, Error> {
    let service = arguments.service.filter(|name| !name.is_empty());
    let query = pb::EventQuery { services: Vec::from_iter(service.clone()), ..Default::default() };
    let mut stream =
        client.watch(pb::WatchRequest { events: Some(query), ..Default::default() }).await?;
    let mut events = Vec::new();
    while let Some(response) =
        stream.message().await.map_err(|status| Error::from_status(&status))?
    {
        events.extend(response.events);
    }
    // A removed service still has events, so the name is checked only if there are none.
    if let Some(name) = service.filter(|_| events.is_empty()) {
        get_service(client, &name).await?;
    }
    Ok(
        json!({ "events": Vec::from_iter(events.into_iter().rev().take(EVENTS_MAX).map(ClusterEventView::from)) }),
    )
}

async fn propose(client: &mut Client, arguments: ProposeArguments) -> Result<Value, Error> {
    let service = get_service(client, &arguments.service).await?;
    let update = update_request(&service, &arguments)?;
    let change = match arguments.rollback_to {
        Some(_) if update.spec != service.spec || arguments.image.is_some() => {
            return Err(Error::usage("rollback_to excludes all other changes"));
        }
        Some(to) => Change::RollBack(pb::RollBackServiceRequest {
            id: service.id,
            version: service.version,
            to,
        }),
        None => Change::Update(update),
    };
    let request =
        pb::CreateProposalRequest { changes: Some(change_set([change])), reason: arguments.reason };
    let response = client.create_proposal(request).await?;
    let proposal = response
        .proposal
        .ok_or_else(|| Error::refused("nothing would change, so no proposal was made"))?;
    let mut details = self::proposal(client, ProposalArguments { number: proposal.number }).await?;
    details["warnings"] = response.warnings.into();
    Ok(details)
}

fn update_request(
    service: &Service,
    arguments: &ProposeArguments,
) -> Result<pb::UpdateServiceRequest, Error> {
    let mut spec =
        if arguments.restart { restart_request(service)?.spec } else { service.spec.clone() }
            .unwrap_or_default();
    spec.replicas = arguments.replicas.unwrap_or(spec.replicas);
    let task = spec.task.get_or_insert_default();
    if let Some(bytes) = arguments.memory_limit_bytes {
        task.limits.get_or_insert_default().memory_bytes = bytes;
    }
    if let Some(millicores) = arguments.cpu_limit_millicores {
        task.limits.get_or_insert_default().cpu_nanos = millicores.saturating_mul(1_000_000);
    }
    let container = task.container.get_or_insert_default();
    if let Some(image) = &arguments.image {
        container.image.clone_from(image);
    }
    for name in arguments.env.keys() {
        let problem = if name.contains('=') {
            Err("has `=` in a name".to_owned())
        } else {
            check_key(name, "")
        };
        problem.map_err(|problem| Error::usage(format!("env: {problem}")))?;
    }
    container.env.retain(|variable| !arguments.env.contains_key(key_of(variable)));
    container.env.extend(
        arguments
            .env
            .iter()
            .filter_map(|(name, value)| Some(format!("{name}={}", value.as_ref()?))),
    );
    let (id, version, look_up_tag) =
        (service.id.clone(), service.version, arguments.image.is_some());
    Ok(pb::UpdateServiceRequest {
        id,
        version,
        spec: Some(spec),
        look_up_tag,
        ..Default::default()
    })
}

async fn proposal(client: &mut Client, arguments: ProposalArguments) -> Result<Value, Error> {
    let mut response =
        client.get_proposal(pb::GetProposalRequest { number: arguments.number }).await?;
    // The caller can approve nothing, so an obstacle matters only if the proposal cannot be carried out any more.
    if response.forecast.is_some() {
        response.obstacle.clear();
    }
    Ok(json!(ProposalDetails::from(response)))
}
