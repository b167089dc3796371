//! The files of a running task.

use cluster_copy::{DirectoryEntry, EntryKind, LISTED_ENTRIES_MAX};
use cluster_pb::types::v1::Service;
use cluster_pb::types::v1::mount::Kind;
use maud::{Html, html};

use super::Page;
use crate::context::PageContext;
use crate::files::{self, PathContent};
use crate::format;
use crate::html::{self, Icon, Tone};
use crate::location::Url;
use crate::snapshot::ServiceExt as _;

/// Rows have two links with a path, so fewer of them fit into the size of a page.
const ROWS_PER_PAGE: usize = 50;
const MAX_MOUNTS: usize = 6;

/// Renders the buttons for the shell and the files of a task, or of a service's first task, if the user may use them.
pub fn access_buttons(context: &PageContext, service: &Service, target: &str) -> Html {
    let options = service.container().and_then(|container| container.options.as_ref());
    let is_sandboxed =
        options.is_some_and(|options| cluster_model::runtime::is_sandbox(&options.runtime));
    let files =
        context.link(&["files", target]).with("path", mounts(service).next().unwrap_or_default());
    html! {
        @if context.objects.caller.may_access_data(service.stack()) {
            a.button href=(context.link(&["shell", target])) { (Icon::Shell) "Shell" }
            @if !is_sandboxed { a.button href=(files) { (Icon::Folder) "Files" } }
        }
    }
}

/// Returns the paths at which the service mounts volumes.
fn mounts(service: &Service) -> impl Iterator<Item = &str> {
    let all = service.container().into_iter().flat_map(|container| &container.mounts);
    all.filter(|mount| mount.kind() == Kind::Volume).map(|mount| mount.target.as_str())
}

pub async fn render(context: &PageContext, target: &str) -> Page {
    let components =
        Vec::from_iter(context.url.get("path").split('/').filter(|name| !["", "."].contains(name)));
    let path = format!("/{}", components.join("/"));
    let page = |path: &str| context.link(&["files", target]).with("path", path);
    let service = context.objects.service(target);
    let breadcrumbs = html! {
        a href=(context.link(&["services"])) { "Services" } " / "
        a href=(context.link(&[if service.is_some() { "services" } else { "tasks" }, target])) { (target) }
    };
    let details = html! {
        @if service.is_some_and(|service| service.desired > 1) { "These are the files of its first task; the page of another task leads to that one. " }
        "Only the files in volumes outlast the task."
    };
    let shortcuts = html! {
        @for mount in service.into_iter().flat_map(mounts).filter(|mount| *mount != path).take(MAX_MOUNTS) {
            a.button href=(page(mount)) { (Icon::Disk) (format::shorten(mount)) }
        }
    };
    let listing = match files::look_up(context, target, &path).await {
        Ok(PathContent::Directory(entries)) if entries.is_empty() => {
            let text = html! { "An earlier release started this task. Restart it, or use " code { "clusterctl cp" } "." };
            html::message(Tone::Info, "This task cannot list its files", text)
        }
        Ok(PathContent::Directory(entries)) => render_entries(context, target, &path, entries),
        Ok(PathContent::Other { .. }) => html::message(
            Tone::Info,
            "The task has no such directory",
            html! { code { (format::shorten(&path)) } },
        ),
        Err(error) => html::failed_region("the directory", &error),
    };
    let title = format!("Files of {target}");
    let content = html! {
        (html::object_title(breadcrumbs, &title, None, details, shortcuts))
        nav.directory aria-label="Directory" {
            a href=(page("/")) aria-label="Root directory" { (Icon::Folder) }
            @for (index, name) in components.iter().enumerate() {
                span aria-hidden="true" { "/" } a href=(page(&format!("/{}", components[..=index].join("/")))) { (name) }
            }
        }
        (listing)
    };
    Page::new(&title, content)
}

fn render_entries(
    context: &PageContext,
    target: &str,
    path: &str,
    mut entries: Vec<DirectoryEntry>,
) -> Html {
    // The first entry is the directory itself.
    entries.remove(0);
    let (is_empty, is_cut) = (entries.is_empty(), entries.len() >= LISTED_ENTRIES_MAX);
    entries.retain(|entry| html::matches_search(&context.url, &[&entry.name]));
    entries.sort_by_cached_key(|entry| (entry.kind != EntryKind::Directory, entry.name.clone()));
    let (entries, footer) = html::paginate(&context.url, &entries, ROWS_PER_PAGE);
    let address =
        |action: &str, path: &str| context.link(&["files", target, action]).with("path", path);
    let rows = html! { @for entry in entries { (render_entry(context, entry, |action| address(action, &files::join(path, &entry.name)))) } };
    html! {
        div.banner #upload-status role="status" hidden {}
        @if is_cut { p.banner.warn { b { "This list is incomplete." } " It has the first " (LISTED_ENTRIES_MAX) " entries that were read. The download has all." } }
        section.card {
            header {
                (html::search_form(&context.url, "Filter files"))
                div.buttons {
                    a.button href=(address("download", path).with("archive", 1)) { "Download all" }
                    button.button type="button" data-upload=(address("upload", path)) { "Upload…" }
                }
            }
            @if is_empty { footer { span { "This directory is empty." } } } @else {
                div.compact { (html::table(&["Name", "Size", "Modified", ""], rows)) } (footer)
            }
        }
    }
}

fn render_entry(
    context: &PageContext,
    entry: &DirectoryEntry,
    address: impl Fn(&str) -> Url,
) -> Html {
    // A name that is not UTF-8 cannot be requested again. The archive of its directory has the file.
    let kind = if entry.name.contains(char::REPLACEMENT_CHARACTER) {
        EntryKind::Other
    } else {
        entry.kind
    };
    let modified_ms = u64::try_from(entry.modified_s).unwrap_or(0).saturating_mul(1000);
    html! {
        tr {
            th.file scope="row" {
                @if kind == EntryKind::Directory { a href=(address("")) { (Icon::Folder) (entry.name) } } @else { span { (Icon::File) (entry.name) } }
            }
            td.soft { @if entry.kind == EntryKind::File { (format::bytes(entry.size_bytes)) } }
            td.minor { (context.time(modified_ms)) }
            td.end { @if kind == EntryKind::File { a.button href=(address("download")) { "Download" } } }
        }
    }
}
