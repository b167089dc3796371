//! The cause of a service's trouble: a heading, the managers' explanation, the task's last lines, and the changes of
//! the last update.

use cluster_client::view::task_name;
use cluster_model::alerts::AlertKind;
use cluster_pb::control::v1::{ExplainResponse, LogsRequest, SlotExplanation};
use cluster_pb::types::v1::task_conditions::{Failure, Reason};
use cluster_pb::types::v1::{Service, Task};
use cluster_wire::states::{HasState as _, ObservedState, RolloutKind, RolloutState};
use maud::{Html, html};

use super::revisions;
use crate::context::PageContext;
use crate::html::{self, Tone};
use crate::pages::volumes;
use crate::snapshot::ServiceExt as _;
use crate::troubles::Trouble;
use crate::{data_loss, format, log_stream, status};

/// For this long after an update has completed, it is shown as a possible cause of a trouble.
pub const RECENT_UPDATE_MS: u64 = 3_600_000;
const LAST_LINES: usize = 6;
/// Maximum number of unavailable parts whose buttons are shown.
const MAX_RECOVERIES: usize = 4;

/// Returns the typed cause of a task's failure or wait as the predicate of a sentence, or `None` if it has no problem.
pub fn describe(task: &Task) -> Option<String> {
    let conditions = task.conditions.clone().unwrap_or_default();
    let text = match (conditions.failure(), conditions.reason()) {
        _ if task.oom || conditions.oom_kills > 0 => "runs out of memory",
        (Failure::Unhealthy, _) | (_, Reason::Unhealthy) => "fails its health check",
        (Failure::NotListening, _) => "does not listen on its port",
        (Failure::PullFailed | Failure::ImageMismatch, _) | (_, Reason::PullFailed) => {
            "cannot get its image"
        }
        _ if task.is(ObservedState::Rejected) => "cannot start",
        _ if status::has_failed(task) => {
            return Some(
                task.exit_code.map_or("fails".to_owned(), |code| format!("exits with code {code}")),
            );
        }
        _ if !status::is_current(task) => return None,
        (_, Reason::PendingVolume) => "waits for its data",
        (_, Reason::PendingResources) => "finds no node with enough room",
        (_, Reason::PendingPlacement | Reason::PendingNodes | Reason::PendingOther) => {
            "finds no node"
        }
        (_, Reason::NotListening) => "does not listen on its port",
        (_, Reason::NotReady | Reason::NotHealthyYet) => "is not ready",
        _ => return None,
    };
    Some(text.to_owned())
}

/// Returns the cause as a sentence without a full stop. Its subject is the revision if an update has introduced that.
pub fn heading(task: &Task, new_revision: Option<u32>) -> Option<String> {
    let is_new = new_revision == Some(task.revision);
    let subject = if is_new { format!("Revision {}", task.revision) } else { task_name(task) };
    Some(format!("{subject} {}", describe(task)?))
}

/// Returns the revision before the last update, and the revision that this update introduced.
fn last_update(context: &PageContext, service: &Service) -> Option<(u32, u32)> {
    let rollout = service.rollout.as_ref()?;
    let is_recent = context.now_ms.saturating_sub(rollout.since_ms) < RECENT_UPDATE_MS;
    let has_failed_update = context
        .trouble_of(service.name())
        .is_some_and(|trouble| trouble.alert_kind == Some(AlertKind::UpdateFailed));
    if rollout.is(RolloutKind::Rollback) && !rollout.is(RolloutState::Paused) {
        return has_failed_update.then_some((rollout.to, rollout.from));
    }
    (is_recent || !rollout.is(RolloutState::Completed)).then_some((rollout.from, rollout.to))
}

/// Returns the task that best shows the cause: one that cannot run now, or else the one that failed last.
pub fn find_task<'a>(
    explanation: &'a ExplainResponse,
    trouble: &Trouble,
    revision: u32,
) -> Option<(&'a SlotExplanation, &'a Task)> {
    // An earlier failure does not explain a lost node, a wait or a pause.
    let is_failure = matches!(
        trouble.alert_kind,
        Some(AlertKind::UpdateFailed | AlertKind::JobFailed | AlertKind::ServiceFails)
    );
    let tasks = explanation.slots.iter().flat_map(|slot| {
        let is_retried = slot
            .task
            .as_ref()
            .is_some_and(|task| task.crash_loop || status::reason(task) == Reason::PendingBackoff);
        let history = slot.history.iter().filter(move |_| is_failure || is_retried);
        slot.task.iter().chain(history).map(move |task| (slot, task))
    });
    // A task that is not ready yet says less than a predecessor that has failed.
    let rank = |task: &Task| match status::reason(task) {
        _ if status::has_failed(task) => 1,
        Reason::NotReady | Reason::NotHealthyYet | Reason::NotListening => 0,
        _ => 2,
    };
    tasks
        .filter(|(_, task)| describe(task).is_some())
        .max_by_key(|(_, task)| (task.revision == revision, rank(task), task.version))
}

pub async fn render(
    context: &PageContext,
    service: &Service,
    explanation: &ExplainResponse,
    trouble: &Trouble,
) -> Html {
    let update = last_update(context, service);
    let revision = update.map_or(service.revision, |(_, to)| to);
    let found = find_task(explanation, trouble, revision);
    let heading = found.and_then(|(_, task)| heading(task, update.map(|(_, to)| to)));
    let lines = async {
        match found {
            Some((_, task)) if task.started_at_ms > 0 || task.exit_code.is_some() => {
                render_last_lines(context, task).await
            }
            _ => html! {},
        }
    };
    let changes = async {
        match update {
            Some((from, to)) => revisions::render_changes(context, service, from, to).await,
            None => html! {},
        }
    };
    let (lines, changes) = futures::join!(lines, changes);
    let (tone, rollout) = (trouble.status.tone, service.rollout.as_ref());
    let text = match found
        .zip(rollout.filter(|rollout| rollout.is(RolloutState::Paused) && rollout.failures > 0))
    {
        Some(((_, task), rollout)) if !task.error.is_empty() => format!(
            "{} on {}: {} The {} paused at {}, after {} of {} slots had failed.",
            task_name(task),
            task.node_name,
            format::sentence(&task.error),
            rollout.kind,
            context.format_time(rollout.since_ms, "%H:%M"),
            rollout.failures,
            rollout.total
        ),
        // The alert repeats the obstacles and their remedies, which follow below.
        _ if found
            .is_some_and(|(slot, _)| !slot.remedies.is_empty() || !slot.obstacles.is_empty()) =>
        {
            format!("{}.", format::capitalize(&status::progress(context, service)))
        }
        _ => format::sentence(&trouble.text),
    };
    let parts = data_loss::all_parts(context).filter(|loss| loss.is_unavailable());
    let parts = parts.filter(|loss| loss.volume.services.iter().any(|user| user == service.name()));
    let recoveries = Vec::from_iter(
        parts.take(MAX_RECOVERIES).map(|loss| volumes::recovery_buttons(context, &loss)),
    );
    html! {
        section.card.why {
            header {
                span.badge.(tone.class()) { (tone.icon()) }
                div {
                    h2 { (heading.as_ref().unwrap_or(&trouble.heading)) }
                    p { (html::prose(&text)) }
                }
            }
            div.body {
                @if let Some((slot, _)) = found { (render_obstacles(slot)) }
                @if recoveries.iter().any(|buttons| !html::is_empty(buttons)) { div.buttons { @for buttons in recoveries { (buttons) } } }
                (lines)
                (changes)
            }
        }
    }
}

/// Renders the reasons why no node takes the slot's task, and their remedies.
pub fn render_obstacles(slot: &SlotExplanation) -> Html {
    html! {
        @if !slot.obstacles.is_empty() || !slot.remedies.is_empty() {
            ul.forecast {
                @for obstacle in &slot.obstacles {
                    li.warn { (Tone::Warn.icon()) span {
                        (format::count(obstacle.nodes, "node")) ": " (html::prose(&format::shorten(&obstacle.why)))
                        small { (format::names(&obstacle.examples)) }
                    } }
                }
                @for remedy in &slot.remedies { li.info { (html::Icon::Arrow) span { (html::prose(&format::capitalize(&format::sentence(remedy)))) } } }
            }
        }
    }
}

pub async fn render_last_lines(context: &PageContext, task: &Task) -> Html {
    let request = LogsRequest {
        task: task.id.clone(),
        tail: Some(LAST_LINES as u64),
        stale: true,
        ..Default::default()
    };
    let items = context.request(|client| log_stream::read_last(client, request, LAST_LINES)).await;
    html! {
        figure.excerpt {
            figcaption { "The last lines of " (task_name(task)) a href=(context.link(&["logs"]).with("task", &task.id)) { "All lines" } }
            div.output {
                @match &items {
                    Ok(items) if items.is_empty() => div.notice { "It printed nothing." }
                    Ok(items) => @for item in items { (log_stream::render_item(item, &context.time_zone, false)) }
                    Err(error) => div.notice { (html::error_text(error)) }
                }
            }
        }
    }
}
