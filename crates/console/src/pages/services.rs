//! The list of services, by stack. Stacks and services with troubles come first.

use std::collections::HashMap;

use cluster_client::describe::short_image_name;
use cluster_input::quote::truncate_with_ellipsis;
use cluster_pb::control::v1::QueuedChange;
use cluster_pb::types::v1::Service;
use maud::{Html, html};

use super::Page;
use crate::context::PageContext;
use crate::html::{self, ROWS_PER_PAGE, Status, Tone};
use crate::snapshot::ServiceExt as _;
use crate::{format, status};

pub const HEADINGS: [&str; 4] = ["Service", "State", "Image", "CPU and memory"];
const MAX_IMAGE_CHARS: usize = 60;
const MAX_QUEUED_CHANGES: usize = 20;

pub fn render(context: &PageContext) -> Page {
    let (url, all) = (&context.url, &context.objects.services);
    let is_selected = |service: &&Service| {
        ["", service.stack()].contains(&url.get("stack"))
            && html::matches_search(url, &[service.name(), service.image()])
    };
    let mut rows: Vec<(&Service, Status)> = all
        .iter()
        .filter(is_selected)
        .map(|service| (service, status::of_service(context, service)))
        .collect();
    let urgency = |status: &Status| status.tone.min(Tone::Info);
    let mut stack_urgency: HashMap<&str, Tone> = HashMap::new();
    for (service, status) in &rows {
        let worst = stack_urgency.entry(service.stack()).or_insert(Tone::Info);
        *worst = urgency(status).min(*worst);
    }
    rows.sort_by_key(|(service, status)| {
        (stack_urgency[service.stack()], service.stack(), urgency(status))
    });
    let (rows, footer) = html::paginate(url, &rows, ROWS_PER_PAGE);
    let table_rows = html! {
        @for stack in rows.chunk_by(|a, b| a.0.stack() == b.0.stack()) {
            (render_stack_row(context, stack[0].0.stack()))
            @for (service, status) in stack { (render_row(context, service, status)) }
        }
    };
    let heading = match context.troubles.iter().filter(|trouble| trouble.service.is_some()).count()
    {
        0 if all.is_empty() => context.unless_incomplete("No services yet"),
        0 => context.unless_incomplete("All services are well"),
        count => format::agree(count, "service needs you", "services need you"),
    };
    let ready_tasks: u32 = all.iter().map(|service| service.running).sum();
    let content = html! {
        (html::title(&heading, &format!("{} with {}.", format::count(all.len(), "service"), format::count(ready_tasks, "ready task"))))
        (render_queue(context, context.objects.queued_changes.iter()))
        @if all.is_empty() {
            (html::empty_list(context, "Deploy a Compose file from its directory:", &["stack", "deploy"]))
        } @else {
            section.card {
                header {
                    (html::search_form(url, "Filter services"))
                    @if !url.get("stack").is_empty() { a href=(context.link(&["services"])) { "All stacks" } }
                }
                (html::table(&HEADINGS, table_rows))
                (footer)
            }
        }
    };
    Page::new("Services", content)
}

fn render_stack_row(context: &PageContext, stack: &str) -> Html {
    html! {
        tr.group { th colspan="4" scope="colgroup" {
            @if stack.is_empty() { "Without a stack" } @else { a.stack href=(context.link(&["stacks", stack])) { (stack) } a href=(context.link(&["logs"]).with("stack", stack)) { "Logs" } }
            @if let Some(branch) = context.objects.branch(stack) { a href=(context.link(&["stacks", &branch.origin])) { "Branch of " (branch.origin) } }
        } }
    }
}

pub fn render_row(context: &PageContext, service: &Service, status: &Status) -> Html {
    let usage = context.snapshot.usage.get(&service.id).map(|used| {
        format!(
            "{} cores · {}",
            format::cores(used.cpu_microcores),
            format::bytes(used.memory_bytes)
        )
    });
    html! {
        tr {
            th scope="row" { a href=(context.link(&["services", service.name()])) { (service.name()) } }
            td { (status) small { (status::progress(context, service)) } }
            (html::cell("Image", html! {
                (truncate_with_ellipsis(short_image_name(service.image()), MAX_IMAGE_CHARS))
                @if service.outdated > 0 { small { (format::count(service.outdated, "task")) " not updated" } }
            }))
            (html::cell("Use", usage.as_deref().unwrap_or("–")))
        }
    }
}

/// Renders the changes that wait for other services, or were abandoned.
pub fn render_queue<'a>(
    context: &PageContext,
    changes: impl Iterator<Item = &'a QueuedChange>,
) -> Html {
    let rows: Vec<Html> = changes
        .take(MAX_QUEUED_CHANGES)
        .map(|change| {
            let subject = format!(
                "The {} of {}",
                if change.creates { "creation" } else { "update" },
                change.service
            );
            let dependencies = change.waits_for.iter().map(|dependency| &dependency.service);
            let (tone, heading, text) = match change.failure.as_str() {
                "" => (
                    Tone::Info,
                    format!("{subject} waits for a dependency"),
                    format!("It waits for {}.", format::names(dependencies)),
                ),
                failure => {
                    (Tone::Warn, format!("{subject} was abandoned"), format::sentence(failure))
                }
            };
            html::message_row(
                tone,
                &heading,
                &format!("queued {}", context.ago(change.queued_at_ms)),
                html::prose(&text),
                html! {},
            )
        })
        .collect();
    html! { @if !rows.is_empty() { ul.card.troubles { @for row in rows { (row) } } } }
}
