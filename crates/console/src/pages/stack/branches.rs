//! The table of branches, on the page of their origin and on their own.

use cluster_pb::control::v1::Branch;
use cluster_pb::control::v1::branch::Data;
use maud::{Html, html};

use crate::actions::{self, Action, ActionKind};
use crate::context::PageContext;
use crate::{format, html};

const MAX_LINKS: usize = 3;

pub fn render(context: &PageContext, stack: &str) -> Html {
    let branches = context.objects.branches.iter();
    let branches =
        Vec::from_iter(branches.filter(|branch| branch.origin == stack || branch.stack == stack));
    let Some(first) = branches.first() else { return html! {} };
    let title = if first.stack == stack {
        format!("A branch of {}", first.origin)
    } else {
        "Branches".to_owned()
    };
    let rows = html! { @for branch in branches { (render_row(context, branch)) } };
    html::card(&title, html! {}, html::table(&["Branch", "Data", "Expires", ""], rows))
}

fn render_row(context: &PageContext, branch: &Branch) -> Html {
    let button =
        |label, kind| actions::button(context, label, &Action::new(kind, &branch.stack, ""), false);
    let data = html! {
        @for data in branch.data.iter().take(MAX_LINKS) { (describe_state(data)) small { (data.source_volume) ", backed up " (context.ago(data.backup_at_ms)) } }
        @if branch.data.is_empty() { span.soft { "None copied" } }
    };
    let remaining =
        format::duration_rounded_up(branch.expires_at_ms.saturating_sub(context.now_ms));
    html! {
        tr {
            th scope="row" {
                a href=(context.link(&["stacks", &branch.stack])) { (branch.name) }
                @for url in branch.urls.iter().take(MAX_LINKS) { small { a href=(url) target="_blank" rel="noopener noreferrer" { (format::shorten(url)) } } }
            }
            (html::cell("Data", data))
            (html::cell("Expires", if branch.removing { "Being removed".to_owned() } else { format!("in {remaining}") }))
            td.end { @if !branch.removing { div.buttons { (button("Extend", ActionKind::ExtendBranch)) (button("Remove", ActionKind::RemoveBranch)) } } }
        }
    }
}

fn describe_state(data: &Data) -> String {
    match (data.ready, data.has_mask) {
        (false, _) if !data.error.is_empty() => {
            format!("Not ready: {}", format::shorten(&data.error))
        }
        (false, _) => "Being copied".to_owned(),
        (true, true) => "Masked".to_owned(),
        (true, false) => "Not masked".to_owned(),
    }
}
