//! The slots of a service. A *slot* is the position of one replica, which successive tasks fill.

use cluster_client::Error;
use cluster_client::view::task_name;
use cluster_input::duration::format_rounded;
use cluster_pb::control::v1::{ExplainRequest, ExplainResponse, InUse};
use cluster_pb::types::v1::{Service, Task};
use maud::{Html, html};

use super::cause;
use crate::context::PageContext;
use crate::html::{self, Status, Tone};
use crate::{format, status};

const MAX_SLOTS: usize = 48;

pub async fn explain(
    context: &PageContext,
    service_or_task: &str,
) -> Result<ExplainResponse, Error> {
    let request = ExplainRequest { object: service_or_task.to_owned(), stale: true };
    context.request(|mut client| async move { client.explain(request).await }).await
}

pub fn memory_limit(service: &Service) -> u64 {
    service
        .spec
        .as_ref()
        .and_then(|spec| spec.task.as_ref()?.limits)
        .map_or(0, |limits| limits.memory_bytes)
}

pub fn render(context: &PageContext, service: &Service, explanation: &ExplainResponse) -> Html {
    let tasks = explanation.slots.iter().filter_map(|slot| slot.task.as_ref());
    // A slot that was scaled away still has its finished tasks.
    let is_shown = |task: &&Task| {
        status::is_current(task) || task.restarts_exhausted == Some(true) || service.run.is_some()
    };
    let mut tasks: Vec<(&Task, Status)> =
        tasks.filter(is_shown).map(|task| (task, status::of_task(context, task))).collect();
    tasks.sort_by_key(|(_, status)| status.tone.min(Tone::Info));
    let hidden = (service.desired as usize).max(tasks.len()).saturating_sub(MAX_SLOTS);
    html! {
        @if context.trouble_of(&explanation.service_name).is_none() {
            @for remark in &explanation.remarks { p.soft { (html::prose(&format::capitalize(&format::sentence(remark)))) } }
        }
        @if !tasks.is_empty() {
            ul.slots aria-label="Slots" {
                @for (task, status) in tasks.iter().take(MAX_SLOTS) { (render_slot(context, task, status, context.task_usage.get(&task.id))) }
            }
        }
        @if hidden > 0 { p.soft { (format::agree(hidden, "more slot is", "more slots are")) " not shown. Slots with a problem come first." } }
    }
}

fn render_slot(context: &PageContext, task: &Task, status: &Status, usage: Option<&InUse>) -> Html {
    let details = match task.not_before_ms.checked_sub(context.now_ms) {
        Some(wait_ms) if status::is_current(task) => {
            format!("Next try in {}", format::duration_rounded_up(wait_ms))
        }
        _ if task.ready => {
            format!("up {}", format_rounded(context.now_ms.saturating_sub(task.started_at_ms)))
        }
        // The message of a waiting task is long, and the card with the cause has all of it.
        _ if task.node_name.is_empty() && cause::describe(task).is_some() => {
            format::capitalize(&cause::describe(task).unwrap_or_default())
        }
        _ => cluster_input::quote::truncate_with_ellipsis(
            if task.error.is_empty() { &task.message } else { &task.error },
            120,
        ),
    };
    html! {
        li.card.bad[status.tone == Tone::Bad] {
            div.top { a href=(context.link(&["tasks", &task.id])) { b { (task_name(task)) } } (status) }
            small { "revision " (task.revision) @if !task.node_name.is_empty() { " on " (task.node_name) } }
            @if let Some(permille) = usage.and_then(|usage| usage.memory_permille) { (html::meter(html::percent(permille.into(), 1000), 0)) }
            small {
                @if let Some(usage) = usage { (format::bytes(usage.memory_bytes)) " · " }
                (html::prose(&details))
            }
        }
    }
}
