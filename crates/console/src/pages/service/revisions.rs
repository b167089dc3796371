//! The revisions of a service with their differences, and its settings.

use cluster_client::Error;
use cluster_client::describe::diff::{
    format_value, has_incomparable_values, leaf_fields, revision_differences, table_rows, task_spec,
};
use cluster_client::describe::short_image_name;
use cluster_client::view::ServiceView;
use cluster_input::image_name::BUILT_REGISTRY;
use cluster_input::quote::truncate_with_ellipsis;
use cluster_model::follow::FollowFailure;
use cluster_pb::control::v1::ListRevisionsRequest;
use cluster_pb::types::v1::{Revision, Service};
use cluster_values::follow;
use cluster_values::scaling::format_scaling;
use maud::{Markup, html};

use crate::actions::{self, Action, ActionKind};
use crate::context::PageContext;
use crate::format;
use crate::html::{self, ROWS_PER_PAGE, Status, Tone};
use crate::snapshot::ServiceExt as _;

const MAX_DIFFERENCES: usize = 12;
const MAX_VALUE_CHARS: usize = 200;

/// Returns the revisions, newest first.
async fn list(context: &PageContext, service: &Service) -> Result<Vec<Revision>, Error> {
    let request = ListRevisionsRequest { service: service.id.clone(), stale: true };
    Ok(context
        .request(|mut client| async move { client.list_revisions(request).await })
        .await?
        .revisions)
}

pub async fn render(context: &PageContext, service: &Service) -> Markup {
    let revisions = match list(context, service).await {
        Ok(revisions) => revisions,
        Err(error) => return html::failed_region("the revisions", &error),
    };
    html! {
        @for (index, revision) in revisions.iter().enumerate() {
            section.card {
                header {
                    h2 { "Revision " (revision.number) " " small { (context.ago(revision.created_at_ms)) " · " (format::count(revision.tasks, "task")) } }
                    @if revision.current {
                        (Status::new(Tone::Good, "Current"))
                    } @else {
                        (actions::button(context, "Roll back", &Action::new(ActionKind::RollBack, service.name(), revision.number), false))
                    }
                }
                div.body { figure.excerpt {
                    @match revisions.get(index + 1) {
                        Some(older) => { figcaption { "Changes since revision " (older.number) } (render_differences(older, revision)) }
                        None => { figcaption { "The oldest revision that is kept" } dl { dt { "image" } dd { (task_spec(revision).container.image) } } }
                    }
                } }
            }
        }
    }
}

/// Renders the differences between two revisions, or nothing if one of them is no longer kept.
pub async fn render_changes(
    context: &PageContext,
    service: &Service,
    from: u32,
    to: u32,
) -> Markup {
    let revisions = list(context, service).await.unwrap_or_default();
    let find = |number| revisions.iter().find(|revision| revision.number == number);
    html! {
        @if let Some((older, newer)) = find(from).zip(find(to)) {
            figure.excerpt {
                figcaption { "What changed since revision " (from) a href=(context.link(&["services", service.name(), "revisions"])) { "All revisions" } }
                (render_differences(older, newer))
            }
        }
    }
}

fn short_field(field: &str) -> &str {
    ["container.env.", "container.options.", "container."]
        .iter()
        .find_map(|prefix| field.strip_prefix(prefix))
        .unwrap_or(field)
}

fn render_differences(from: &Revision, to: &Revision) -> Markup {
    let mut rows = table_rows(revision_differences(from, to).unwrap_or_default());
    if rows.iter().any(|[field, ..]| field == "container.image") {
        rows.retain(|[field, ..]| field != "container.options.image_digest");
    }
    rows.sort_by_key(|[field, ..]| field != "container.image");
    let value = |text: &str| truncate_with_ellipsis(short_image_name(text), MAX_VALUE_CHARS);
    html! {
        dl {
            @for [field, from, to] in rows.iter().take(MAX_DIFFERENCES) {
                dt { (value(short_field(field))) }
                dd { @if from != "-" { del { (value(from)) } " → " } @if to == "-" { "removed" } @else { ins { (value(to)) } } }
            }
            @if rows.len() > MAX_DIFFERENCES { dt { "…" } dd { "and " (rows.len() - MAX_DIFFERENCES) " more" } }
            @if has_incomparable_values(to) {
                dt { "variables" } dd { "Your role cannot read their values, so they are not compared." }
            } @else if rows.is_empty() { dt { "nothing" } dd { "Both revisions run the same." } }
        }
    }
}

pub fn render_settings(context: &PageContext, service: &Service) -> Markup {
    let (name, view) = (service.name(), ServiceView::from(service.clone()));
    let ports = view.ports.iter().map(|port| {
        ("port".to_owned(), format!("{}:{}/{}", port.published, port.target, port.protocol))
    });
    let fields = leaf_fields(&view.spec)
        .unwrap_or_default()
        .into_iter()
        .map(|(field, value)| (field, format_value(Some(value))));
    let is_set = |(field, value): &(String, String)| {
        field.starts_with("container.env.") || !["", "[]", "0", "false"].contains(&value.as_str())
    };
    let routing = service.routing.clone().unwrap_or_default();
    let labels = &view.spec.labels;
    let automation = [
        ("scaling", routing.scaling.map(format_scaling)),
        ("follows", follow::describe(labels)),
        ("failed check", FollowFailure::from_labels(labels).map(|failure| failure.reason)),
    ];
    let all = [("mode".to_owned(), view.mode.to_owned())]
        .into_iter()
        .chain(automation.into_iter().filter_map(|(field, value)| Some((field.to_owned(), value?))))
        .chain(ports)
        .chain(fields)
        .filter(is_set);
    let rows: Vec<(String, String)> =
        all.filter(|(field, value)| html::matches_search(&context.url, &[field, value])).collect();
    let (rows, footer) = html::paginate(&context.url, &rows, ROWS_PER_PAGE);
    html! {
        section.card {
            header {
                (html::search_form(&context.url, "Filter settings"))
                div.buttons {
                    @if !service.image().starts_with(BUILT_REGISTRY) { (actions::button(context, "Deploy a tag", &Action::new(ActionKind::DeployTag, name, ""), false)) }
                    (actions::button(context, "Remove", &Action::new(ActionKind::RemoveService, name, ""), false))
                }
            }
            dl.facts.code { @for (field, value) in rows { dt { (format::shorten(field)) } dd { (format::shorten(value)) } } }
            (footer)
        }
        p.soft { "To change these, edit the Compose file and deploy it. That also reverts changes that were made here." }
    }
}
