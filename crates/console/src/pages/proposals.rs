//! The list of proposals, and the page on which one is approved or rejected.

use cluster_client::describe::settings::is_sensitive;
use cluster_model::proposal::ProposalStatus;
use cluster_pb::control::v1::{GetProposalRequest, GetProposalResponse, Proposal};
use maud::{Html, html};

use super::Page;
use super::service::settings::sensitive_value;
use crate::actions::{self, Action, ActionKind};
use crate::context::PageContext;
use crate::format;
use crate::html::{self, Status, Tone};
use crate::setting_text::readable;

const ROWS_PER_PAGE: usize = 50;

fn is_open(proposal: &Proposal) -> bool {
    proposal.status == ProposalStatus::Open.name()
}

fn status(proposal: &Proposal) -> Status {
    let label = format::capitalize(&proposal.status);
    match proposal.decided_by.as_str() {
        _ if is_open(proposal) => Status::new(Tone::Info, "Waits for approval"),
        "" => Status::new(Tone::Plain, label),
        user if proposal.status == ProposalStatus::Approved.name() => {
            Status::new(Tone::Good, format!("{label} by {user}"))
        }
        user => Status::new(Tone::Plain, format!("{label} by {user}")),
    }
}

pub fn render_list(context: &PageContext) -> Page {
    let mut proposals: Vec<&Proposal> = context.objects.proposals.iter().rev().collect();
    proposals.sort_by_key(|proposal| !is_open(proposal));
    let heading = match proposals.iter().filter(|proposal| is_open(proposal)).count() {
        0 => context.unless_incomplete("No proposal waits"),
        count => format::agree(count, "proposal waits", "proposals wait"),
    };
    let (page, footer) = html::paginate(&context.url, &proposals, ROWS_PER_PAGE);
    let rows = html! {
        @for proposal in page {
            tr {
                th scope="row" {
                    a href=(context.link(&["proposals", &proposal.number.to_string()])) { "Proposal " (proposal.number) }
                    small { (format::names(&proposal.summary)) }
                }
                (html::cell("Author", html! { (proposal.author) small { (context.ago(proposal.created_at_ms)) } }))
                (html::cell("State", status(proposal)))
            }
        }
    };
    let content = html! {
        (html::title(&heading, "A proposal is a change that waits until another user approves it."))
        @if proposals.is_empty() {
            (html::empty_list(context, "To propose a change, add --propose and a reason to its command:", &["service", "restart", "--propose", "it has a leak", "web"]))
        } @else {
            section.card { (html::table(&["Proposal", "Author", "State"], rows)) (footer) }
        }
    };
    Page::new("Proposals", content)
}

pub async fn render_proposal(context: &PageContext, number: &str) -> Page {
    let Ok(parsed) = number.parse() else { return Page::not_found("proposal", number) };
    let request = GetProposalRequest { number: parsed };
    let title = format!("Proposal {parsed}");
    let content =
        match context.request(|mut client| async move { client.get_proposal(request).await }).await
        {
            Ok(response) => render_details(context, &title, &response),
            Err(error) => html! { h1 { (title) } (html::failed_region("the proposal", &error)) },
        };
    Page::new(&title, content)
}

fn render_details(context: &PageContext, title: &str, response: &GetProposalResponse) -> Html {
    let proposal = response.proposal.clone().unwrap_or_default();
    let button = |label, kind, is_primary| {
        actions::button(
            context,
            label,
            &Action::new(kind, &proposal.number.to_string(), ""),
            is_primary,
        )
    };
    let buttons = html! {
        @if is_open(&proposal) {
            (button("Reject", ActionKind::Reject, false))
            @if response.obstacle.is_empty() { (button("Approve", ActionKind::Approve, true)) }
        }
    };
    let path = html! { a href=(context.link(&["proposals"])) { "Proposals" } };
    let details = html! { "By " (proposal.author) ", " (context.ago(proposal.created_at_ms)) ": " (proposal.summary.join(", ")) };
    let value = |field: &str, value: &str| match value {
        "" => html! { span.soft { "–" } },
        _ if is_sensitive(field) => sensitive_value(context, html! { code { (value) } }),
        _ => html! { code { (readable(field, value).1) } },
    };
    let rows = html! {
        @for difference in &response.differences {
            tr {
                th scope="row" { (difference.object) small { (readable(&difference.field, "").0) } }
                (html::cell("Now", value(&difference.field, &difference.from)))
                (html::cell("Proposed", value(&difference.field, &difference.to)))
            }
        }
    };
    html! {
        (html::object_title(path, title, Some(&status(&proposal)), details, buttons))
        @if !response.obstacle.is_empty() { (html::message(Tone::Info, "You cannot approve it", html::prose(&format::sentence(&response.obstacle)))) }
        @if !response.new_reaches.is_empty() {
            (html::message(Tone::Warn, "It gives access beyond the stack", html! { (response.new_reaches.join("; ")) }))
        }
        (html::card("Reason", html! { small { "In the author’s own words" } }, html! { div.body { p.reason { (proposal.reason) } } }))
        (html::card("Changes", html! {}, html! { div.changes { (html::table(&["Object and field", "Now", "Proposed"], rows)) } }))
    }
}
