//! The revisions of a service with their differences.

use cluster_client::Error;
use cluster_client::describe::diff::{
    has_incomparable_values, revision_differences, table_rows, task_spec,
};
use cluster_client::describe::short_image_name;
use cluster_input::quote::truncate_with_ellipsis;
use cluster_pb::control::v1::ListRevisionsRequest;
use cluster_pb::types::v1::{Revision, Service};
use maud::{Html, html};

use crate::actions::{self, Action, ActionKind};
use crate::context::PageContext;
use crate::format;
use crate::html::{self, Status, Tone};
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

pub async fn render(context: &PageContext, service: &Service) -> Html {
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
                        Some(older) => { figcaption { "Changes since revision " (older.number) } (render_differences(context, older, revision)) }
                        None => { figcaption { "The oldest revision that is kept" } dl { dt { "image" } dd { (task_spec(revision).container.image) } } }
                    }
                } }
            }
        }
    }
}

/// Renders the differences between two revisions, or nothing if one of them is no longer kept.
pub async fn render_changes(context: &PageContext, service: &Service, from: u32, to: u32) -> Html {
    let revisions = list(context, service).await.unwrap_or_default();
    let find = |number| revisions.iter().find(|revision| revision.number == number);
    html! {
        @if let Some((older, newer)) = find(from).zip(find(to)) {
            figure.excerpt {
                figcaption { "What changed since revision " (from) a href=(context.link(&["services", service.name(), "revisions"])) { "All revisions" } }
                (render_differences(context, older, newer))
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

fn render_differences(context: &PageContext, from: &Revision, to: &Revision) -> Html {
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
                @let change = html! { @if from != "-" { del { (value(from)) } " → " } @if to == "-" { "removed" } @else { ins { (value(to)) } } };
                dd {
                    @if field.starts_with("container.env.") {
                        span.verb { @match (from.as_str(), to.as_str()) { ("-", _) => "added", (_, "-") => "removed", _ => "changed" } }
                        @if context.objects.caller.rights.sees_values() { (html::concealed(change)) }
                    } @else { (change) }
                }
            }
            @if rows.len() > MAX_DIFFERENCES { dt { "…" } dd { "and " (rows.len() - MAX_DIFFERENCES) " more" } }
            @if has_incomparable_values(to) {
                dt { "variables" } dd { "Your role cannot read their values, so they are not compared." }
            } @else if rows.is_empty() { dt { "nothing" } dd { "Both revisions run the same." } }
        }
    }
}
