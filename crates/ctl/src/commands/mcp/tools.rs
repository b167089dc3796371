//! The tools of `mcp`. None of them takes a context or a file name, and only `propose` writes anything.

use std::collections::BTreeMap;

use cluster_client::view::ExplainView;
use cluster_client::view::{AlertsView, ClusterEventView, ServiceView, TaskView};
use cluster_client::{Client, Error};
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::forecast_request::Change;
use cluster_pb::control::v1::logs_response::Item;
use cluster_pb::types::v1::Service;
use cluster_values::environment::key_of;
use cluster_values::stack::name_of;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::commands::proposal::change_set;
use crate::commands::proposal::view::ProposalDetails;
use crate::commands::service::converge::get_service;
use crate::commands::service::restart::restart_request;

const DEFAULT_LOG_LINES: u64 = 50;
const LOG_LINES_MAX: u64 = 500;
const EVENTS_MAX: usize = 100;

pub struct ToolDefinition {
    pub name: &'static str,
    pub description: &'static str,
    pub schema: Map<String, Value>,
    pub is_read_only: bool,
}

pub fn definitions() -> Vec<ToolDefinition> {
    let tool = |name, description, properties: Value, required: &[&str]| {
        let schema = json!({ "type": "object", "properties": properties, "required": required, "additionalProperties": false });
        ToolDefinition {
            name,
            description,
            schema: schema.as_object().cloned().unwrap_or_default(),
            is_read_only: name != "propose",
        }
    };
    let text = |description: &str| json!({ "type": "string", "description": description });
    let number =
        |description: &str| json!({ "type": "integer", "minimum": 0, "description": description });
    let service = json!({ "service": text("The name of a service") });
    let change = json!({
        "service": text("The name of a service"),
        "reason": text("Why the change is needed, for the person who approves it"),
        "image": text("A new image, such as nginx:1.27"),
        "replicas": number("A new number of replicas"),
        "env": { "type": "object", "additionalProperties": { "type": ["string", "null"] }, "description": "Variables to set; null removes one" },
        "memory_limit_bytes": number("A new memory limit; 0 removes it"),
        "cpu_limit_millicores": number("A new CPU limit; 0 removes it"),
        "restart": { "type": "boolean", "description": "Replace all tasks" },
        "rollback_to": number("The revision to roll back to, or 0 for the previous one; this excludes all other changes"),
    });
    vec![
        tool(
            "overview",
            "List the cluster's present problems, its services and its nodes.",
            json!({}),
            &[],
        ),
        tool(
            "inspect",
            "Show a service's settings, its revisions and its tasks. Values of variables are masked.",
            service.clone(),
            &["service"],
        ),
        tool(
            "explain",
            "Explain why a service's tasks run where they do, fail or wait.",
            service,
            &["service"],
        ),
        tool(
            "logs",
            "Return the last log lines of a service, newest first.",
            json!({ "service": text("The name of a service"), "lines": number("Lines of each task; 50 by default") }),
            &["service"],
        ),
        tool(
            "events",
            "Return the latest changes and failures, newest first.",
            json!({ "service": text("Only the events of this service") }),
            &[],
        ),
        tool(
            "propose",
            "Propose a change of one service. Nothing changes until a person approves it.",
            change,
            &["service", "reason"],
        ),
        tool(
            "proposal",
            "Show a proposal, its forecast, and whether it was approved.",
            json!({ "number": number("The number that `propose` returned") }),
            &["number"],
        ),
    ]
}

/// The arguments of all tools.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Arguments {
    service: String,
    lines: Option<u64>,
    number: u64,
    reason: String,
    image: Option<String>,
    replicas: Option<u32>,
    env: BTreeMap<String, Option<String>>,
    memory_limit_bytes: Option<u64>,
    cpu_limit_millicores: Option<u64>,
    restart: bool,
    rollback_to: Option<u32>,
}

pub async fn call(
    client: &mut Client,
    tool: &str,
    arguments: Map<String, Value>,
) -> Result<Value, Error> {
    let arguments: Arguments = serde_json::from_value(arguments.into())
        .map_err(|error| Error::usage(error.to_string()))?;
    match tool {
        "overview" => overview(client).await,
        "inspect" => inspect(client, &arguments.service).await,
        "explain" => Ok(json!(ExplainView::from(
            client.explain(pb::ExplainRequest { object: arguments.service, stale: false }).await?
        ))),
        "logs" => logs(client, arguments).await,
        "events" => events(client, arguments.service).await,
        "propose" => Box::pin(propose(client, arguments)).await,
        _ => show_proposal(client, arguments.number).await,
    }
}

async fn overview(client: &mut Client) -> Result<Value, Error> {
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
        json!({ "name": name_of(service), "running": service.running, "desired": service.desired, "revision": service.revision, "rollout": rollout })
    };
    Ok(json!({
        "problems": alerts.troubles,
        "warnings": Vec::from_iter(warnings.iter().map(|warning| &warning.text)),
        "services": Vec::from_iter(services.iter().map(service_row)),
        "nodes": Vec::from_iter(nodes.iter().map(|node| json!({ "name": node.name, "role": node.role, "state": node.state, "availability": node.availability }))),
    }))
}

async fn inspect(client: &mut Client, name: &str) -> Result<Value, Error> {
    let service = get_service(client, name).await?;
    let revisions = client
        .list_revisions(pb::ListRevisionsRequest { service: service.id.clone(), stale: false })
        .await?
        .revisions;
    let revisions = revisions.iter().map(|revision| {
        let image = revision.task.as_ref().and_then(|task| task.container.as_ref()).map(|container| &container.image);
        json!({ "number": revision.number, "created_at_ms": revision.created_at_ms, "image": image, "tasks": revision.tasks })
    });
    let mut tasks = client.all_tasks(&service.id, "", false).await?;
    tasks.sort_by_key(|task| std::cmp::Reverse(task.created_at_ms));
    Ok(json!({
        "service": ServiceView::from(service),
        "revisions": Vec::from_iter(revisions),
        "tasks": Vec::from_iter(tasks.into_iter().map(TaskView::from)),
    }))
}

async fn logs(client: &mut Client, arguments: Arguments) -> Result<Value, Error> {
    let tail = Some(arguments.lines.unwrap_or(DEFAULT_LOG_LINES).min(LOG_LINES_MAX));
    let mut stream = client
        .logs(pb::LogsRequest { service: arguments.service, tail, ..Default::default() })
        .await?;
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

async fn events(client: &mut Client, service: String) -> Result<Value, Error> {
    let query = pb::EventQuery {
        services: Vec::from_iter(Some(service).filter(|name| !name.is_empty())),
        ..Default::default()
    };
    let mut stream =
        client.watch(pb::WatchRequest { events: Some(query), ..Default::default() }).await?;
    let mut events = Vec::new();
    while let Some(response) =
        stream.message().await.map_err(|status| Error::from_status(&status))?
    {
        events.extend(response.events);
    }
    Ok(
        json!({ "events": Vec::from_iter(events.into_iter().rev().take(EVENTS_MAX).map(ClusterEventView::from)) }),
    )
}

async fn propose(client: &mut Client, arguments: Arguments) -> Result<Value, Error> {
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
    let mut details = show_proposal(client, proposal.number).await?;
    details["warnings"] = response.warnings.into();
    Ok(details)
}

fn update_request(
    service: &Service,
    arguments: &Arguments,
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

async fn show_proposal(client: &mut Client, number: u64) -> Result<Value, Error> {
    Ok(json!(ProposalDetails::from(client.get_proposal(pb::GetProposalRequest { number }).await?)))
}
