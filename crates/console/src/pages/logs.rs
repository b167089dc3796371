//! The logs of a task, a service, a stack or a host. The page has the last lines, and `log_stream` continues them.

use maud::{Html, html};

use super::Page;
use crate::context::PageContext;
use crate::html;
use crate::log_stream::{self, LogSelection, PERIODS};

const MAX_INITIAL_LINES: usize = 200;
const MAX_INITIAL_BYTES: usize = 60 << 10;

pub async fn render(context: &PageContext) -> Page {
    let selected = ["service", "task", "stack", "host"]
        .into_iter()
        .map(|kind| (kind, context.url.get(kind)))
        .find(|(_, name)| !name.is_empty());
    let Some((kind, name)) = selected else { return Page::not_found("log", "without a service") };
    let details = if kind == "host" {
        "The requests that reached this host.".to_owned()
    } else {
        format!("The output of this {kind}.")
    };
    Page::new(
        &format!("Logs of {name}"),
        html! { (html::title(&format!("Logs of {name}"), &details)) (render_card(context).await) },
    )
}

pub async fn render_card(context: &PageContext) -> Html {
    let Some(selection) = LogSelection::from_url(&context.url) else { return html! {} };
    let mut request = selection.to_request(context.now_ms);
    request.tail = Some(MAX_INITIAL_LINES as u64);
    let items =
        context.request(|client| log_stream::read_last(client, request, MAX_INITIAL_LINES)).await;
    let mut bytes = 0;
    let newest_first = items
        .iter()
        .flatten()
        .rev()
        .map(|item| log_stream::render_item(item, &context.time_zone, true));
    let fits = |line: &Html| {
        bytes += line.clone().into_string().len();
        bytes <= MAX_INITIAL_BYTES
    };
    let lines: Vec<Html> = newest_first.take_while(fits).collect();
    let download = context
        .url
        .query()
        .iter()
        .fold(context.link(&["logs", "download"]), |url, (name, value)| url.with(name, value));
    html! {
        section.card {
            header {
                // The managers cannot search access logs.
                @if selection.request.route.is_empty() { (html::search_form(&context.url, "Search with a regular expression")) }
                (html::choices(&context.url, "Period", "since", &PERIODS.map(|(value, label, _)| (value, label))))
                a href=(download.with("service", &selection.request.service)) download { "Download" }
            }
            div.lines #lines role="log" aria-live="off" aria-label="Log lines" tabindex="0" {
                @if let Err(error) = &items { div.notice { (html::error_text(error)) } }
                @for line in lines.iter().rev() { (line) }
            }
        }
    }
}
