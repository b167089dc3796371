//! The page of a stack: its services, its deploys, and their Compose files.

mod branches;
mod source;

use cluster_client::describe::stack::{describe_commit, describe_deployer, describe_isolation};
use cluster_model::runtime::USERNS_AUTO;
use cluster_pb::control::v1::{GetStackRequest, GetStackResponse};
use maud::{Html, html};

use super::{Page, overview, services};
use crate::actions::{self, Action, ActionKind};
use crate::context::PageContext;
use crate::html::{self, ROWS_PER_PAGE, Tone};
use crate::snapshot::ServiceExt as _;
use crate::{format, status};

const MAX_DRIFTED_SERVICES: usize = 10;

pub async fn render(context: &PageContext, name: &str, tab: &str) -> Page {
    let members =
        Vec::from_iter(context.objects.services.iter().filter(|service| service.stack() == name));
    // A user may have the branches of a stack without the stack itself, and a new branch has no services yet.
    if members.is_empty()
        && context
            .objects
            .branches
            .iter()
            .any(|branch| branch.origin == name || branch.stack == name)
    {
        return Page::new(
            name,
            html! { (html::title(name, "")) (branches::render(context, name)) },
        );
    }
    if members.is_empty() {
        return Page::not_found("stack", name);
    }
    let request = GetStackRequest { stack: name.to_owned(), stale: true };
    let record = context.request(|mut client| async move {
        if client.records_deploys() {
            client.get_stack(request).await
        } else {
            Ok(Default::default())
        }
    });
    let (record, error) = record
        .await
        .map_or_else(|error| (Default::default(), Some(error)), |record| (record, None));
    let may_read = context.objects.caller.rights.sees_values();
    let content = match tab {
        "" => {
            let mut rows = Vec::from_iter(
                members.iter().map(|service| (*service, status::of_service(context, service))),
            );
            rows.sort_by_key(|(_, status)| status.tone.min(Tone::Info));
            let (rows, footer) = html::paginate(&context.url, &rows, ROWS_PER_PAGE);
            let rows = html! { @for (service, status) in rows { (services::render_row(context, service, status)) } };
            html! {
                (overview::render_troubles(context, |trouble| trouble.service.as_ref().is_some_and(|service| context.objects.stack_of_service(service) == name)))
                (render_drift(context, &record))
                section.card { (html::table(&services::HEADINGS, rows)) (footer) }
                (branches::render(context, name))
                @if error.is_none() { (render_deploys(context, name, &record, may_read)) }
            }
        }
        "source" if !may_read => {
            return Page::refused(
                "Compose files can contain passwords, so they need the role deployer.",
            );
        }
        "source" if error.is_some() => html! {},
        "source" => Box::pin(source::render(context, name, &record)).await,
        _ => return Page::not_found("page", tab),
    };
    let isolation = record.isolation.clone().unwrap_or_default();
    let details = html! {
        (format::count(members.len(), "service"))
        @if let Some(latest) = record.deploys.first() { " · deployed " (context.ago(latest.at_ms)) ", " (describe_deployer(latest)) }
        @if let Some(required) = describe_isolation(&isolation) { " · requires " (required) }
    };
    let require = Action::new(ActionKind::RequireIsolation, name, &isolation.runtime)
        .with_extra(if isolation.user_namespace { USERNS_AUTO } else { "" });
    let buttons = html! {
        a.button href=(context.link(&["logs"]).with("stack", name)) { "Logs" }
        a.button href=(context.link(&["events"]).with("stack", name)) { "Events" }
        @if error.is_none() { (actions::button(context, "Require isolation", &require, false)) }
    };
    let tabs = [("", "Now"), ("source", "Compose file")]
        .map(|(path, label)| (context.link(&["stacks", name, path]), label));
    let content = html! {
        (html::object_title(html! { a href=(context.link(&["services"])) { "Services" } }, name, None, details, buttons))
        @if may_read { (html::tabs(context, "This stack", tabs)) }
        @if let Some(error) = &error { (html::failed_region("the deploys", error)) }
        (content)
    };
    Page::new(name, content)
}

fn render_drift(context: &PageContext, record: &GetStackResponse) -> Html {
    let text = html! {
        @for drift in record.drift.iter().take(MAX_DRIFTED_SERVICES) {
            @if drift.removed { (drift.service) } @else { a href=(context.link(&["services", &drift.service, "settings"])) { (drift.service) } }
            " " (format::shorten(&cluster_client::describe::stack::describe_drift(drift))) ". "
        }
        @if let more @ 1.. = record.drift.len().saturating_sub(MAX_DRIFTED_SERVICES) { (format::agree(more, "more service has", "more services have")) " changed too. " }
        "The next deploy applies the Compose file again."
    };
    html! { @if !record.drift.is_empty() { (html::message(Tone::Info, "The services differ from the latest deploy", text)) } }
}

fn render_deploys(
    context: &PageContext,
    name: &str,
    record: &GetStackResponse,
    may_read: bool,
) -> Html {
    if record.deploys.is_empty() {
        return html::empty_list(
            context,
            "No deploy of this stack is recorded. The next one stores its Compose file:",
            &["stack", "deploy", name],
        );
    }
    let rows = html! {
        @for deploy in &record.deploys {
            tr {
                th scope="row" { b { "Deploy " (deploy.number) } small { (describe_deployer(deploy)) } }
                (html::cell("Time", html! { (context.format_time(deploy.at_ms, "%Y-%m-%d %H:%M")) small { (context.ago(deploy.at_ms)) } }))
                (html::cell("Git", html! { @match deploy.source.as_ref().and_then(describe_commit) { Some(commit) => (commit), None => span.soft { "–" } } }))
                td.end { @if may_read { a.button href=(context.link(&["stacks", name, "source"]).with("deploy", deploy.number)) { "See changes" } } }
            }
        }
    };
    html::card("Deploys", html! {}, html::table(&["Deploy", "Time", "Git", ""], rows))
}
