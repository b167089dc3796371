//! The page of one service, with its tabs.

pub mod cause;
pub mod revisions;
pub mod settings;
pub mod slots;

use cluster_client::describe::short_image_name;
use cluster_pb::control::v1::GetHistoryResponse;
use cluster_pb::types::v1::Service;
use cluster_pb::types::v1::service_spec::Mode;
use cluster_wire::states::{HasState, JobOutcome, RolloutKind, RolloutState};
use maud::{Html, html};

use super::{Page, events, files, logs, overview, routes, services};
use crate::actions::{self, Action, ActionKind};
use crate::context::PageContext;
use crate::graph::{self, Graph};
use crate::html;
use crate::layout::Section;
use crate::snapshot::ServiceExt as _;
use crate::{format, status};

const TABS: [(&str, &str); 5] = [
    ("", "Now"),
    ("logs", "Logs"),
    ("revisions", "Revisions"),
    ("events", "Events"),
    ("settings", "Settings"),
];

pub async fn render(context: &PageContext, name: &str, tab: &str) -> Page {
    let Some(service) = context.objects.service(name) else {
        return Page::not_found("service", name);
    };
    let content = match tab {
        "" => Box::pin(render_now(context, service)).await,
        "logs" => Box::pin(logs::render_card(context)).await,
        "revisions" => Box::pin(revisions::render(context, service)).await,
        "events" => events::render_card(context, name),
        "settings" => settings::render(context, service),
        _ => return Page::not_found("page", tab),
    };
    let content = html! {
        // The tab with logs is not rendered again, so it must not show a state that would become outdated.
        (render_title(context, service, tab != "logs"))
        (html::tabs(context, "This service", TABS.map(|(path, label)| (context.link(&["services", name, path]), label))))
        (content)
    };
    Page::new(name, content)
}

fn render_title(context: &PageContext, service: &Service, shows_state: bool) -> Html {
    let (name, stack) = (service.name(), service.stack());
    let path = html! {
        a href=(context.link(&["services"])) { "Services" }
        @if !stack.is_empty() { " / " a href=(context.link(&["stacks", stack])) { (stack) } }
    };
    let details = html! {
        @if shows_state { (status::progress(context, service)) " · " }
        @for route in context.objects.routes.iter().filter(|route| route.service == name).take(3) { (routes::render_address(route)) " · " }
        @if service.outdated > 0 { (format::count(service.outdated, "task")) " not updated to " }
        (short_image_name(service.image()))
        @if service.outdated > 0 { " (revision " (service.revision) ")" }
    };
    let button = |label, kind, value: &str| {
        actions::button(context, label, &Action::new(kind, name, value), false)
    };
    let spec = service.spec.as_ref();
    let has_fixed_replicas = spec
        .is_some_and(|spec| matches!(spec.mode(), Mode::Replicated | Mode::Unspecified))
        && service.routing.as_ref().is_none_or(|routing| routing.scaling.is_none());
    let buttons = html! {
        @if service.running > 0 { (files::access_buttons(context, service, name)) }
        @if has_fixed_replicas { (button("Scale", ActionKind::Scale, &spec.map_or(0, |spec| spec.replicas).to_string())) }
        @if !status::is_scheduled(service) { (button("Restart", ActionKind::Restart, "")) }
        @match service.rollout.as_ref().and_then(HasState::<RolloutState>::typed).filter(|_| shows_state) {
            Some(RolloutState::Running) => (button("Pause", ActionKind::PauseRollout, "")),
            Some(RolloutState::Paused | RolloutState::PausedByUser) => (button("Resume", ActionKind::ResumeRollout, "")),
            Some(RolloutState::AwaitingPromotion) => (button("Promote", ActionKind::Promote, "")),
            _ => {}
        }
    };
    html::object_title(
        path,
        name,
        shows_state.then(|| status::of_service(context, service)).as_ref(),
        details,
        buttons,
    )
}

async fn render_now(context: &PageContext, service: &Service) -> Html {
    let name = service.name();
    let rollback = async {
        match revision_to_return_to(context, service) {
            Some(to) => {
                actions::render_inline_sheet(
                    context,
                    "If you roll back now",
                    &Action::new(ActionKind::RollBack, name, to),
                )
                .await
            }
            None => html! {},
        }
    };
    let explained = async {
        let explanation = slots::explain(context, &with_tasks(context, service).id).await;
        let cause = match (&explanation, context.trouble_of(name)) {
            (Ok(explanation), Some(trouble)) => {
                Box::pin(cause::render(context, service, explanation, trouble)).await
            }
            (Err(_), Some(_)) => overview::render_troubles(context, |trouble| {
                trouble.service.as_deref() == Some(name)
            }),
            (_, None) => html! {},
        };
        (explanation, cause)
    };
    let ((explanation, cause), rollback, history) =
        futures::join!(explained, rollback, graph::fetch(context, name, ""));
    html! {
        @if html::is_empty(&rollback) || html::is_empty(&cause) { (cause) (rollback) } @else { div.split { (cause) (rollback) } }
        (services::render_queue(context, context.objects.queued_changes.iter().filter(|change| change.service == name)))
        (overview::render_troubles(context, |trouble| trouble.section == Section::Services && trouble.service.is_none() && trouble.object == name))
        @match &explanation {
            Ok(explanation) => (slots::render(context, service, explanation)),
            Err(error) => (html::failed_region("the tasks", error)),
        }
        (graph::timeline(context, "Timeline", history, |history| graphs(service, history), |event| event.service == name))
    }
}

/// Returns the service whose tasks are shown. A scheduled job has none of its own, so that is its last run, or its last
/// failed run while it has a trouble.
fn with_tasks<'a>(context: &'a PageContext, service: &'a Service) -> &'a Service {
    let has_trouble = context.trouble_of(service.name()).is_some();
    let has_failed = |job: &Service| {
        job.run.as_ref().is_some_and(|run| run.is_any(&[JobOutcome::Failed, JobOutcome::TimedOut]))
    };
    let runs = context
        .objects
        .services
        .iter()
        .filter(|job| status::is_scheduled(service) && job.parent_id == service.id);
    runs.max_by_key(|job| (has_trouble && has_failed(job), job.created_at_ms)).unwrap_or(service)
}

/// Returns the revision before the last update, if the service has had a trouble since that update.
fn revision_to_return_to(context: &PageContext, service: &Service) -> Option<u32> {
    let rollout = service.rollout.as_ref().filter(|rollout| rollout.is(RolloutKind::Update))?;
    context.trouble_of(service.name())?;
    let is_suspect = !rollout.is(RolloutState::Completed)
        || context.now_ms.saturating_sub(rollout.since_ms) < cause::RECENT_UPDATE_MS;
    Some(rollout.from).filter(|from| is_suspect && *from > 0)
}

fn graphs(service: &Service, history: &GetHistoryResponse) -> Vec<Graph> {
    let memory = match slots::memory_limit(service) {
        0 => Graph::memory(history, 0),
        limit => Graph {
            label: "Memory, fullest task",
            value: |point| point.memory_permille,
            unit: (10.0, "% of its limit".to_owned()),
            limit: Some((1000, format!("limit {}", format::bytes(limit)))),
            min_top: 1000,
            height: 80,
        },
    };
    let ready = Graph {
        label: "Ready",
        value: |point| point.ready_tasks,
        unit: (1.0, format!("of {}", service.desired)),
        limit: None,
        min_top: service.desired.into(),
        height: 44,
    };
    vec![memory, Graph::cpu(0), ready]
}
