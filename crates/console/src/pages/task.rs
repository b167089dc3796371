//! The page of one task with the history of its slot, and the page of a shell.

use cluster_client::Code;
use cluster_client::view::task_name;
use maud::html;

use super::service::{cause, slots};
use super::{Page, files};
use crate::context::PageContext;
use crate::html::{self, Status, Tone};
use crate::{format, shell, status};

pub async fn render(context: &PageContext, id: &str) -> Page {
    let explanation = match slots::explain(context, id).await {
        Ok(explanation) => explanation,
        Err(error) if error.code == Some(Code::NotFound) => return Page::not_found("task", id),
        Err(error) => {
            return Page::new(
                "Task",
                html! { h1 { "Task " (id) } (html::failed_region("the task", &error)) },
            );
        }
    };
    let all = || {
        explanation
            .slots
            .iter()
            .flat_map(|slot| slot.task.iter().chain(&slot.history).map(move |task| (slot, task)))
    };
    let Some((slot, task)) = all().find(|(_, task)| task.id == id) else {
        return Page::not_found("task", id);
    };
    let (name, service) = (task_name(task), &task.service_name);
    let is_newest = slot.task.as_ref().is_some_and(|newest| newest.id == id);
    // Red is only for the present, so the failure of a replaced task is grey.
    let status_of = |task: &cluster_pb::types::v1::Task| match status::of_task(context, task) {
        status
            if slot.task.as_ref().is_some_and(|newest| newest.id != task.id)
                && status.tone == Tone::Bad =>
        {
            Status { tone: Tone::Plain, ..status }
        }
        status => status,
    };
    let status = status_of(task);
    // A task that waits for its next try has no output yet, so its predecessor shows the cause.
    let culprit = slot
        .history
        .iter()
        .find(|earlier| task.crash_loop && status::has_failed(earlier))
        .unwrap_or(task);
    let heading = format!(
        "{name} {}",
        cause::describe(culprit).unwrap_or_else(|| format!("is {}", task.observed_state))
    );
    let verdict = if is_newest { slot.verdict.as_str() } else { "" };
    let lines = if culprit.started_at_ms > 0 {
        cause::render_last_lines(context, culprit).await
    } else {
        html! {}
    };
    let path = html! { a href=(context.link(&["services"])) { "Services" } " / " a href=(context.link(&["services", service])) { (service) } };
    let details = html! {
        "Revision " (task.revision)
        @if !task.node_name.is_empty() { " on " a href=(context.link(&["nodes", &task.node_name])) { (task.node_name) } }
        @if !task.address.is_empty() { " · " (task.address) }
        " · " (task.id)
    };
    let buttons = html! {
        @if status::is_current(task) && task.started_at_ms > 0 {
            @if let Some(service) = context.objects.service(service) { (files::access_buttons(context, service, id)) }
        }
        a.button href=(context.link(&["logs"]).with("task", id)) { "Logs" }
    };
    let rows = html! {
        @for task in slot.task.iter().chain(&slot.history) {
            tr {
                th scope="row" { a href=(context.link(&["tasks", &task.id])) { (task.id) } small { "revision " (task.revision) } }
                td { (status_of(task)) small { (context.ago(task.observed_at_ms)) } }
                (html::cell("Node", &task.node_name))
                (html::cell("Details", format::shorten(if task.error.is_empty() { &task.message } else { &task.error })))
            }
        }
    };
    let content = html! {
        (html::object_title(path, &name, Some(&status), details, buttons))
        section.card.why {
            header {
                span.badge.(status.tone.class()) { (status.icon) }
                div {
                    h2 { (heading) }
                    p { @for text in [&culprit.error, verdict].into_iter().filter(|text| !text.is_empty()) { (html::prose(&format::capitalize(&format::sentence(text)))) " " } }
                }
            }
            div.body { @if is_newest { (cause::render_obstacles(slot)) } (lines) }
        }
        (html::card("The tasks of this slot", html! {}, html::table(&["Task", "State", "Node", "Details"], rows)))
    };
    Page::new(&name, content)
}

pub fn render_shell(context: &PageContext, target: &str) -> Page {
    let title = format!("Shell in {target}");
    let content = html! {
        (html::title(&title, "It has the task's privileges, and ends when you leave this page. Shift+Tab leaves the terminal."))
        p.banner.warn #shell-ended role="status" hidden {}
        div.terminal-frame { div #terminal data-socket=(context.link(&["shell", target, "terminal"])) {} }
        noscript { p { "The shell needs JavaScript." } }
        (html::command(&context.command_line(&["exec", "-it", target, shell::SHELL])))
    };
    Page::new(&title, content)
}
