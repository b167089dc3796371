//! The Compose files of one deploy, and their differences from the deploy before.

use std::time::Duration;

use cluster_client::Error;
use cluster_client::describe::stack::{describe_commit, describe_deployer};
use cluster_pb::control::v1::stack_source::File;
use cluster_pb::control::v1::{GetStackResponse, ReadStackSourceRequest};
use maud::{Html, html};
use similar::{ChangeTag, TextDiff};

use crate::context::PageContext;
use crate::html::{self, Tone};

/// After this time, the comparison settles for a longer list of differences.
const DIFF_TIMEOUT: Duration = Duration::from_millis(100);
const CONTEXT_LINES: usize = 3;
const MAX_DIFF_LINES: usize = 400;

async fn read_files(context: &PageContext, stack: &str, deploy: u32) -> Result<Vec<File>, Error> {
    let request = ReadStackSourceRequest { stack: stack.to_owned(), deploy, stale: true };
    let response = context
        .request(|mut client| async move { client.read_stack_source(request).await })
        .await?;
    Ok(response.deploy.and_then(|deploy| deploy.source).unwrap_or_default().files)
}

pub async fn render(context: &PageContext, stack: &str, record: &GetStackResponse) -> Html {
    let requested = context.url.get("deploy");
    let position = record
        .deploys
        .iter()
        .position(|deploy| requested.is_empty() || deploy.number.to_string() == requested);
    let Some(position) = position else {
        let text = "This deploy is not stored. The cluster keeps the latest ten, and the next one stores its files:";
        return html::empty_list(context, text, &["stack", "deploy", stack]);
    };
    let (deploy, earlier) = (&record.deploys[position], record.deploys.get(position + 1));
    let read_earlier =
        async { Some((earlier?.number, read_files(context, stack, earlier?.number).await)) };
    let (files, earlier) = futures::join!(read_files(context, stack, deploy.number), read_earlier);
    let files = match files {
        Ok(files) => files,
        Err(error) => return html::failed_region("the Compose files", &error),
    };
    let number = deploy.number.to_string();
    let mut arguments = vec!["stack", "source", stack];
    arguments.extend((position > 0).then_some(["--deploy", &number]).into_iter().flatten());
    arguments.extend((files.len() > 1).then_some(["--to", stack]).into_iter().flatten());
    let numbers = Vec::from_iter(record.deploys.iter().map(|deploy| deploy.number.to_string()));
    let choices =
        Vec::from_iter(numbers.iter().enumerate().map(|(index, number)| {
            (if index == 0 { "" } else { number.as_str() }, number.as_str())
        }));
    let url = context.url.clone().with("deploy", if position == 0 { "" } else { &number });
    let summary = html! {
        div.body {
            p.soft {
                (crate::format::capitalize(&describe_deployer(deploy))) " on " (context.format_time(deploy.at_ms, "%Y-%m-%d at %H:%M"))
                @if let Some(commit) = deploy.source.as_ref().and_then(describe_commit) { ", from " (commit) } "."
                @if !deploy.proposed_by.is_empty() { " The approver saw the changes of the services, but not these files." }
            }
            @match &earlier {
                _ if files.is_empty() => {}
                Some((number, Ok(old))) if !old.is_empty() => (render_changes(*number, old, &files)),
                Some((_, Err(error))) => p.soft { (html::error_text(error)) }
                _ => {}
            }
            @if !files.is_empty() { (html::command(&context.command_line(&arguments))) }
        }
    };
    html! {
        (html::card(&format!("Deploy {number}"), html! { @if choices.len() > 1 { (html::choices(&url, "Deploy", "deploy", &choices)) } }, summary))
        @if files.is_empty() { (html::message(Tone::Info, "Its files were too large to be stored", html! { "The limit is 256 KiB in 100 files." })) }
        @for file in &files {
            (html::card(&file.name, html! { small { "As written, before interpolation" } }, html! { pre.source { "\n" (file.text.replace("\r\n", "\n")) } }))
        }
    }
}

fn render_changes(old_number: u32, old: &[File], new: &[File]) -> Html {
    fn text_of<'a>(files: &'a [File], name: &str) -> &'a str {
        files.iter().find(|file| file.name == name).map_or("", |file| &file.text)
    }
    let removed = old.iter().filter(|file| new.iter().all(|other| other.name != file.name));
    let mut lines = Vec::new();
    for name in new.iter().chain(removed).map(|file| &file.name) {
        let diff = TextDiff::configure()
            .timeout(DIFF_TIMEOUT)
            .diff_lines(text_of(old, name), text_of(new, name));
        for group in diff.grouped_ops(CONTEXT_LINES) {
            lines.push(html! { div.notice { (name) ", line " (group.first().map_or(0, |first| first.new_range().start) + 1) } });
            lines.extend(group.iter().flat_map(|operation| diff.iter_changes(operation)).map(
                |change| {
                    let text = change.value().trim_end_matches(['\r', '\n']);
                    match change.tag() {
                        ChangeTag::Equal => html! { div { "  " (text) } },
                        ChangeTag::Delete => html! { div.bad { "- " (text) } },
                        ChangeTag::Insert => html! { div.good { "+ " (text) } },
                    }
                },
            ));
        }
    }
    html! {
        figure.excerpt {
            figcaption { "Changes since deploy " (old_number) }
            div.output.diff {
                @for line in lines.iter().take(MAX_DIFF_LINES) { (line) }
                @if let more @ 1.. = lines.len().saturating_sub(MAX_DIFF_LINES) { div.notice { (more) " more lines are not shown." } }
                @if lines.is_empty() { div.notice { "The files are the same. Their variables, the images or the commit may differ." } }
            }
        }
    }
}
