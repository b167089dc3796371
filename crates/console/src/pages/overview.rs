//! The overview: the troubles, the cluster's timeline, the map of tasks, and the last events.

use cluster_input::duration::format_rounded;
use cluster_wire::states::{HasState as _, NodeState, RolloutKind, RolloutState};
use maud::{Html, html};

use super::{Page, events, map};
use crate::actions::{self, Action, ActionKind};
use crate::context::PageContext;
use crate::graph::{self, Graph};
use crate::html::{self, Tone};
use crate::layout::Section;
use crate::snapshot::Connection;
use crate::summaries::MAX_SUMMARIES;
use crate::troubles::Trouble;
use crate::{format, status, visitors};

const LAST_EVENTS: usize = 8;

pub async fn render(context: &PageContext) -> Page {
    let (history, map) = futures::join!(graph::fetch(context, "", ""), map::render(context));
    let ready = context.objects.workers.iter().filter(|node| node.is(NodeState::Ready));
    let capacities = ready.filter_map(|node| node.description.as_ref()?.capacity);
    let (cpu, memory) = capacities.fold((0, 0), |(cpu, memory), node| {
        (cpu + node.cpu_nanos / 1000, memory + node.memory_bytes)
    });
    let (troubles, footer) = html::paginate(&context.url, &context.troubles, MAX_SUMMARIES);
    let graphs = |history: &_| vec![Graph::cpu(cpu), Graph::memory(history, memory)];
    let content = html! {
        (render_title(context))
        @if !troubles.is_empty() {
            section.card { ul.troubles { @for trouble in troubles { (render_trouble(context, trouble)) } } (footer) }
        }
        @if let Some(Err(error)) = context.snapshot.warnings.as_deref() { (html::failed_region("the warnings", error)) }
        @if context.objects.services.is_empty() && context.objects.errors.is_empty() {
            (html::empty_list(context, "Nothing runs here yet. Deploy a Compose file from its directory:", &["stack", "deploy"]))
        }
        (graph::timeline(context, "The whole cluster", history, graphs, |_| true))
        div.split {
            (map)
            (html::card(
                "What happened",
                html! { a href=(context.link(&["events"])) { "All events" } },
                events::render_list(context, context.snapshot.events.iter().rev().take(LAST_EVENTS).map(|event| &**event)),
            ))
        }
    };
    Page::new("Overview", content)
}

/// Begins with whether visitors are served, if the cluster has any site.
fn render_title(context: &PageContext) -> Html {
    let (headline, summary) = (headline(context).1, summary(context));
    let Some(visitors) = visitors::status(context).filter(|_| context.has_leader()) else {
        return html::title(&headline, &summary);
    };
    // A site can fail without an alert, for example if its service was scaled to zero.
    let needs = (!context.troubles.is_empty() || visitors.tone == Tone::Good).then_some(headline);
    html! {
        div.title { div {
            h1.verdict.(visitors.tone.class()) { (visitors.tone.icon()) span { (visitors.heading) } }
            p {
                @if let Some(needs) = needs { b { (needs) "." } " " }
                (visitors.details) " " (summary)
                @if visitors.tone != Tone::Good { " " a href=(context.link(&["routes"])) { "See routes" } }
            }
        } }
    }
}

/// Answers whether the user must act. It claims that all is well only if everything has been read.
pub fn headline(context: &PageContext) -> (Tone, String) {
    match (context.troubles.len(), context.snapshot.warnings.as_deref()) {
        _ if matches!(context.snapshot.connection, Connection::NoLeader { .. }) => {
            (Tone::Bad, context.no_leader_heading().to_owned())
        }
        (0, Some(Ok(_))) if context.objects.errors.is_empty() => {
            (Tone::Good, "All is well".to_owned())
        }
        (0, _) => (Tone::Info, context.unless_incomplete("")),
        (count, _) => (Tone::Bad, format::agree(count, "thing needs you", "things need you")),
    }
}

/// Formats a share, as in `2 of 3 workers`, or `3 workers` if it is complete.
pub fn share(part: usize, whole: usize, noun: &str) -> String {
    if part == whole {
        format::count(whole, noun)
    } else {
        format!("{part} of {}", format::count(whole, noun))
    }
}

pub fn summary(context: &PageContext) -> String {
    let objects = &context.objects;
    let troubled = context
        .troubles
        .iter()
        .filter_map(|trouble| objects.service(trouble.service.as_ref()?))
        .count();
    let well = objects.services.len() - troubled;
    let services = match (well, troubled) {
        (0, 0) => String::new(),
        (1, 0) => "1 service is well. ".to_owned(),
        _ => format!(
            "{} {} well. ",
            share(well, objects.services.len(), "service"),
            if well == 1 { "is" } else { "are" }
        ),
    };
    format!("{services}{}", machines_summary(context))
}

pub fn machines_summary(context: &PageContext) -> String {
    let (workers, managers) = (&context.objects.workers, &context.objects.cluster.managers);
    let up_workers = workers.iter().filter(|node| node.is(NodeState::Ready)).count();
    let up_managers = managers.iter().filter(|manager| manager.heard).count();
    format!(
        "{} and {} are up.",
        share(up_workers, workers.len(), "worker"),
        share(up_managers, managers.len(), "manager")
    )
}

pub fn render_trouble(context: &PageContext, trouble: &Trouble) -> Html {
    let service =
        context.objects.service(&trouble.object).filter(|_| trouble.section == Section::Services);
    let link = match trouble.section {
        Section::Services if service.is_none() => context.link(&["services"]),
        section => context.link(&[section.path(), &trouble.object]),
    };
    let label = match trouble.section {
        _ if trouble.service.is_some() => "See why".to_owned(),
        Section::Proposals => "Review".to_owned(),
        section => format!("See {}", section.path()),
    };
    let next_step = service.filter(|_| trouble.service.is_some()).and_then(|service| {
        let rollout = service.rollout.as_ref()?;
        if rollout.is(RolloutState::AwaitingPromotion) {
            return Some(("Promote", Action::new(ActionKind::Promote, &trouble.object, "")));
        }
        let has_failed_update = rollout.is(RolloutKind::Update)
            && rollout.is(RolloutState::Paused)
            && !status::is_scheduled(service);
        has_failed_update.then(|| {
            ("Roll back", Action::new(ActionKind::RollBack, &trouble.object, rollout.from))
        })
    });
    let buttons = html! {
        @if trouble.section != Section::Overview && link.segments() != context.url.segments() { a.button href=(link) { (label) } }
        @if let Some((label, action)) = next_step { (actions::button(context, label, &action, true)) }
    };
    let age = match trouble.since_ms {
        0 => String::new(),
        since_ms if trouble.section == Section::Proposals => context.ago(since_ms),
        since_ms => format!("for {}", format_rounded(context.now_ms.saturating_sub(since_ms))),
    };
    let summary = context.snapshot.summaries.get(trouble);
    html::message_row(
        trouble.status.tone,
        summary.and_then(|summary| summary.heading.as_ref()).unwrap_or(&trouble.heading),
        &age,
        summary.map_or_else(
            || html::prose_with_details(&trouble.text),
            |summary| html::prose(&summary.text),
        ),
        buttons,
    )
}

/// Renders the first troubles that `is_relevant` selects, for the page of their object.
pub fn render_troubles(context: &PageContext, is_relevant: impl Fn(&Trouble) -> bool) -> Html {
    let troubles: Vec<&Trouble> =
        context.troubles.iter().filter(|trouble| is_relevant(trouble)).take(5).collect();
    html! { @if !troubles.is_empty() { ul.card.troubles { @for trouble in troubles { (render_trouble(context, trouble)) } } } }
}
