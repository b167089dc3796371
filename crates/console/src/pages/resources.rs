//! The plain lists of secrets, configs, images and alert targets.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster_client::describe::short_image_name;
use cluster_client::{Client, Error};
use cluster_pb::control::v1 as pb;
use cluster_pb::types::v1::FileKind;
use maud::{Html, html};

use super::Page;
use crate::context::PageContext;
use crate::format;
use crate::html::{self, ROWS_PER_PAGE, Status, Tone};

/// The managers wait for every worker's list of images.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
const SHORT_DIGEST_BYTES: usize = "sha256:".len() + 12;

struct List {
    headings: [&'static str; 3],
    /// Each row has its name and the cells that follow.
    rows: Vec<(String, [Html; 2])>,
    /// A problem that makes the list incomplete.
    warning: Option<String>,
}

pub async fn render(context: &PageContext, kind: &str) -> Page {
    let (noun, details, example): (_, _, &[&str]) = match kind {
        "" => (
            "secret",
            "The cluster never shows the content of a secret.",
            &["secret", "create", "NAME", "FILE"],
        ),
        "configs" => (
            "config",
            "A config is a file that tasks can mount.",
            &["config", "create", "NAME", "FILE"],
        ),
        "images" => ("image", "These images are on the workers now.", &["stack", "deploy"]),
        "alerts" if !context.is_admin() => {
            return Page::refused("Only admins see the alert targets.");
        }
        "alerts" => (
            "alert target",
            "The managers notify these targets of problems.",
            &["alert", "create", "me", "--mail", "me@example.com"],
        ),
        _ => return Page::not_found("page", kind),
    };
    let read = async {
        let client = context.client()?;
        match kind {
            "" => list_files(context, client, FileKind::Secret).await,
            "configs" => list_files(context, client, FileKind::Config).await,
            "images" => list_images(client).await,
            _ => list_alert_targets(context, client).await,
        }
    };
    let list = tokio::time::timeout(READ_TIMEOUT, Box::pin(read)).await;
    let list = list.unwrap_or_else(|_| Err(Error::timed_out("the manager did not answer in time")));
    let tabs = [
        ("", "Secrets"),
        ("configs", "Configs"),
        ("images", "Images"),
        ("alerts", "Alert targets"),
    ];
    let tabs = tabs.into_iter().filter(|(path, _)| *path != "alerts" || context.is_admin());
    let title = format::capitalize(&format!("{noun}s"));
    let heading =
        list.as_ref().map_or_else(|_| title.clone(), |list| format::count(list.rows.len(), noun));
    let content = html! {
        (html::title(&heading, details))
        (html::tabs(context, "Resources", tabs.map(|(path, label)| (context.link(&["resources", path]), label))))
        @match &list {
            Ok(list) => {
                @if let Some(warning) = &list.warning { p.banner.warn { (warning) } }
                @if list.rows.is_empty() { (html::empty_list(context, "This command adds one:", example)) } @else { (render_list(context, list)) }
            }
            Err(error) => (html::failed_region(&format!("the {noun}s"), error)),
        }
    };
    Page::new(&title, content)
}

fn render_list(context: &PageContext, list: &List) -> Html {
    let rows = Vec::from_iter(
        list.rows.iter().filter(|(name, _)| html::matches_search(&context.url, &[name])),
    );
    let (rows, footer) = html::paginate(&context.url, &rows, ROWS_PER_PAGE);
    let rows = html! {
        @for (name, cells) in rows {
            tr {
                th scope="row" { b { (format::shorten(name)) } }
                @for (heading, cell) in list.headings[1..].iter().zip(cells) { (html::cell(heading, cell)) }
            }
        }
    };
    html! { section.card { header { (html::search_form(&context.url, "Filter by name")) } (html::table(&list.headings, rows)) (footer) } }
}

async fn list_files(
    context: &PageContext,
    mut client: Client,
    kind: FileKind,
) -> Result<List, Error> {
    let request = pb::ListFilesRequest { stale: !context.has_leader(), kind: kind.into() };
    let rows = client.list_files(request).await?.files.into_iter().map(|file| {
        let newest = file.versions.last().copied().unwrap_or_default();
        let users = file.users.iter().map(|user| match user.version {
            version if version == newest => user.service.clone(),
            version => format!("{} (version {version})", user.service),
        });
        let users = html! { @if file.users.is_empty() { span.soft { "No service" } } @else { (format::names(users)) } };
        (file.name.clone(), [html! { (newest) small { (context.ago(file.updated_at_ms)) } }, users])
    });
    Ok(List { headings: ["Name", "Version", "Used by"], rows: rows.collect(), warning: None })
}

async fn list_images(client: Client) -> Result<List, Error> {
    let nodes = client
        .with_timeout(READ_TIMEOUT)
        .list_images(pb::ListImagesRequest::default())
        .await?
        .nodes;
    let mut images: BTreeMap<(&str, &str), (u64, Vec<&str>)> = BTreeMap::new();
    for node in &nodes {
        for image in &node.images {
            let name = short_image_name(&image.name).split('@').next().unwrap_or_default();
            let (size, holders) = images.entry((name, &image.digest)).or_default();
            *size = image.size_bytes;
            holders.extend(
                (holders.last() != Some(&node.node_name.as_str()))
                    .then_some(node.node_name.as_str()),
            );
        }
    }
    let rows = images.into_iter().map(|((name, digest), (size, holders))| {
        let size = html! { (format::bytes(size)) small { (digest.get(..SHORT_DIGEST_BYTES).unwrap_or(digest)) } };
        (name.to_owned(), [size, html! { (format::names(holders)) }])
    });
    let silent = format::names(
        nodes.iter().filter(|node| !node.error.is_empty()).map(|node| &node.node_name),
    );
    let warning =
        (!silent.is_empty()).then(|| format!("The images of {silent} could not be read."));
    Ok(List { headings: ["Name", "Size", "Workers"], rows: rows.collect(), warning })
}

async fn list_alert_targets(context: &PageContext, mut client: Client) -> Result<List, Error> {
    let request = pb::ListAlertsRequest { stale: !context.has_leader(), instant: false };
    let rows = client.list_alerts(request).await?.targets.into_iter().map(|status| {
        let target = status.target.unwrap_or_default();
        let address = if target.recipients.is_empty() { target.url } else { format::names(&target.recipients) };
        let only = (!target.only.is_empty()).then(|| format!(", only for {}", format::names(&target.only)));
        let state = match status.delivered_at_ms {
            _ if !status.failure.is_empty() => html! { (Status::new(Tone::Bad, "Fails")) small { (html::prose(&format::sentence(&status.failure))) } },
            0 => html! { (Status::new(Tone::Plain, "No failure")) },
            at_ms => html! { (Status::new(Tone::Good, "Delivered")) small { (context.ago(at_ms)) } },
        };
        (target.name, [html! { (address) small { (target.kind) (only.unwrap_or_default()) } }, state])
    });
    Ok(List { headings: ["Name", "Address", "State"], rows: rows.collect(), warning: None })
}
