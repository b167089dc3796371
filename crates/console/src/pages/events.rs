//! The list of events, with the filters of `clusterctl events`.

use cluster_model::event::EventKind;
use cluster_pb::control::v1::ClusterEvent;
use maud::{Html, html};

use super::Page;
use crate::context::PageContext;
use crate::html::{self, ROWS_PER_PAGE, Tone};
use crate::{format, log_stream};

pub fn render(context: &PageContext) -> Page {
    let filters = ["service", "stack", "node"].map(|name| (name, context.url.get(name)));
    let filters: Vec<String> = filters
        .iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(name, value)| format!("{name} {value}"))
        .collect();
    let details = if filters.is_empty() {
        "The last day, newest first.".to_owned()
    } else {
        format!("The last day of {}.", filters.join(", "))
    };
    Page::new(
        "Events",
        html! { (html::title("What happened", &details)) (render_card(context, context.url.get("service"))) },
    )
}

/// Renders the events that the query selects. A `service` that is not empty narrows them further.
pub fn render_card(context: &PageContext, service: &str) -> Html {
    if let Some(error) = &context.snapshot.events_error {
        return html::failed_region("the events", error);
    }
    let url = &context.url;
    let period_ms = log_stream::PERIODS
        .iter()
        .find(|period| period.0 == url.get("since"))
        .map_or(0, |period| period.2);
    let filters = [service, url.get("stack"), url.get("node"), url.get("kind")];
    let is_selected = |event: &&ClusterEvent| {
        let fields = [&event.service, &event.stack, &event.node, &event.kind];
        filters.iter().zip(fields).all(|(filter, field)| filter.is_empty() || filter == field)
            && (period_ms == 0 || event.at_ms + period_ms >= context.now_ms)
            && html::matches_search(url, &[&event.text])
    };
    let events: Vec<&ClusterEvent> =
        context.snapshot.events.iter().rev().map(|event| &**event).filter(is_selected).collect();
    let (events, footer) = html::paginate(url, &events, ROWS_PER_PAGE);
    let has_kind = |kind: &&str| {
        *kind == url.get("kind") || context.snapshot.events.iter().any(|event| event.kind == *kind)
    };
    let kinds =
        EventKind::ALL.into_iter().map(EventKind::as_str).filter(has_kind).map(|kind| (kind, kind));
    let kinds: Vec<(&str, &str)> = [("", "all")].into_iter().chain(kinds).collect();
    html! {
        section.card {
            header {
                (html::search_form(url, "Filter events"))
                @if service.is_empty() { (html::choices(url, "Kind", "kind", &kinds)) }
                (html::choices(url, "Period", "since", &[("15m", "15 min"), ("1h", "Hour"), ("", "Day")]))
            }
            @if !events.is_empty() { (render_list(context, events.iter().copied())) }
            (footer)
        }
    }
}

pub fn render_list<'a>(
    context: &PageContext,
    events: impl Iterator<Item = &'a ClusterEvent>,
) -> Html {
    let mut events = events.peekable();
    html! {
        @if events.peek().is_none() { div.body { p.soft { @match &context.snapshot.events_error { Some(error) => (html::error_text(error)), None if !context.snapshot.has_read_events => "Loading…", None => "Nothing has happened in the last day.", } } } }
        ol.events {
            @for event in events {
                li.(tone(event).class()) {
                    time title=(context.format_time(event.at_ms, "%Y-%m-%d %H:%M:%S %Z")) { (context.format_time(event.at_ms, "%H:%M")) }
                    @if context.objects.service(&event.service).is_some() {
                        a href=(context.link(&["services", &event.service])) { (html::prose(&format::shorten(&event.text))) }
                    } @else {
                        span { (html::prose(&format::shorten(&event.text))) }
                    }
                }
            }
        }
    }
}

fn tone(event: &ClusterEvent) -> Tone {
    match event.action.as_str() {
        "failed" | "out-of-memory" | "down" | "lost" | "storm" | "unhealthy" => Tone::Bad,
        "paused" | "waits" | "killed" => Tone::Warn,
        "created" | "updated" | "scaled" | "rolled-back" | "removed" => Tone::Info,
        _ => Tone::Plain,
    }
}
