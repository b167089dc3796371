//! The page of one volume, and the list of a part's backups.

use cluster_client::describe::protection::ProtectionView;
use cluster_input::duration::format_exact;
use cluster_pb::control::v1::{Backup, Volume, VolumePart};
use cluster_wire::backups::is_dump;
use cluster_wire::states::{CopyStatus, HasState as _, NodeAvailability, NodeState};
use maud::{Html, html};

use super::volumes;
use super::{Page, overview};
use crate::actions::{self, Action, ActionKind};
use crate::backups::list_backups;
use crate::context::PageContext;
use crate::data_loss::{self, PartLoss};
use crate::format;
use crate::html;
use crate::layout::Section;
use crate::snapshot::part_name;

const PARTS_PER_PAGE: usize = 10;
const BACKUPS_PER_PAGE: usize = 50;

pub fn render(context: &PageContext, name: &str) -> Page {
    let Some(volume) = context.objects.volumes.iter().find(|volume| volume.name == name) else {
        return Page::not_found("volume", name);
    };
    context.cluster.monitor.get().request_disk_usage();
    let protection = ProtectionView::from_spec(volume.spec.as_ref());
    let details = html! {
        @if protection.copies > 1 { "Second copy, at most " (format_exact(protection.max_loss_ms)) " behind" } @else { "One copy" }
        " · " @if let Some(every_ms) = protection.backup_every_ms { "backup every " (format_exact(every_ms)) } @else { "no scheduled backups" }
        @for service in volume.services.iter().take(5) { " · " a href=(context.link(&["services", service])) { (service) } }
    };
    let missing = if protection.copies == 1 {
        Some("copy")
    } else {
        protection.backup_every_ms.is_none().then_some("backups")
    };
    let buttons = html! {
        @if let Some(value) = missing.filter(|_| !volume.plain && !data_loss::is_external(volume)) { (actions::button(context, "Protect", &Action::new(ActionKind::Protect, name, value), false)) }
    };
    let (parts, footer) = html::paginate(&context.url, &volume.parts, PARTS_PER_PAGE);
    let losses: Vec<PartLoss<'_>> =
        parts.iter().map(|part| PartLoss::new(context, volume, part)).collect();
    let content = html! {
        (html::object_title(html! { a href=(context.link(&["volumes"])) { "Volumes" } }, name, None, details, buttons))
        (overview::render_troubles(context, |trouble| trouble.section == Section::Volumes && trouble.object == name))
        @if parts.is_empty() {
            section.card.empty { p { "The cluster stores no data of this volume: no task has used it yet, or it mounts other storage." } }
        } @else {
            section.card { (volumes::render_table(context, &losses)) (footer) }
        }
        @for part in parts.iter().filter(|_| !volume.plain) { (render_part(context, volume, part)) }
    };
    Page::new(name, content)
}

fn render_part(context: &PageContext, volume: &Volume, part: &VolumePart) -> Html {
    let name = part_name(volume, part);
    let button = |label, kind, value: &str| {
        actions::button(context, label, &Action::new(kind, &name, value), false)
    };
    let has_backups = !part.of_node
        && context
            .objects
            .data_settings
            .settings
            .as_ref()
            .is_some_and(|settings| !settings.backup_to.is_empty());
    let mut workers = context.objects.workers.iter();
    let destination = workers.find(|node| {
        node.name != part.node && node.is(NodeState::Ready) && node.is(NodeAvailability::Active)
    });
    let is_available = !part.node_down && !part.lost;
    let buttons = html! {
        div.buttons {
            @if has_backups && context.objects.caller.rights.covers_stack(Some(context.objects.stack_of_volume(&name))) { a.button href=(context.link(&["volumes", &volume.name, "backups", &part.name])) { "Backups" } }
            @if has_backups && is_available { (button("Back up", ActionKind::BackUp, "")) }
            @if let Some(node) = destination.filter(|_| is_available && !part.of_node) { (button("Move", ActionKind::MoveVolume, &node.name)) }
            @if part.second.as_ref().is_some_and(|copy| copy.is(CopyStatus::Late)) { (button("Fail over", ActionKind::TakeOver, "")) }
        }
    };
    let backups = part.backups.clone().unwrap_or_default();
    let outcomes = [
        ("Last backup attempt", &backups.backed_up),
        ("Last check", &backups.checked),
        ("Last restore", &part.restored),
    ];
    let copy_error = part.second.as_ref().map_or("", |copy| copy.trouble.as_str());
    let problems = [
        ("Transfer", part.trouble.as_str()),
        ("Second copy", copy_error),
        ("Second copy", &part.lacks_second),
        ("Size", &part.lacks_room),
    ];
    let facts = html! {
        dl.facts {
            dt { "Stored as" } dd { (part.stored_as) ", used by " (format::count(part.tasks, "task")) }
            @for (label, problem) in problems.iter().filter(|(_, problem)| !problem.is_empty()) { dt { (label) } dd.warn.toned { (html::prose(&format::sentence(problem))) } }
            @for (label, outcome) in outcomes.iter().filter_map(|(label, outcome)| Some((label, outcome.as_ref()?))) {
                dt { (label) }
                dd { (context.ago(outcome.at_ms)) @if outcome.error.is_empty() { ", successful" } @else { ": " span.warn.toned { (format::shorten(&outcome.error)) } } }
            }
            @for snapshot in &part.snapshots {
                dt { "Snapshot " (snapshot.number) } dd { (context.ago(snapshot.at_ms)) ", before revision " (snapshot.before_revision) }
            }
            @for aside in &part.set_aside {
                dt { (name) "~" (aside.number) }
                dd { "Set aside by a " (cluster_client::describe::recovery::describe_set_aside_cause(&aside.cause)) " on " (aside.node) ", and kept until " (context.time(aside.until_ms)) }
            }
        }
    };
    html::card(&name, buttons, facts)
}

pub async fn render_backups(context: &PageContext, volume: &str, part: &str) -> Page {
    let name = format!("{volume}/{part}");
    let listing = async { list_backups(context.client()?, volume, part).await }.await;
    let path = html! { a href=(context.link(&["volumes"])) { "Volumes" } " / " a href=(context.link(&["volumes", volume])) { (volume) } };
    let repository = listing.as_ref().map_or("", |listing| listing.repository.as_str());
    let newest_first: Vec<_> =
        listing.iter().flat_map(|listing| listing.backups.iter().rev()).collect();
    let (backups, footer) = html::paginate(&context.url, &newest_first, BACKUPS_PER_PAGE);
    let may_download = |id: &String| {
        let is_foreign = listing.iter().any(|listing| listing.foreign_ids.contains(id));
        context.is_admin()
            || !is_foreign
                && context.objects.caller.may_access_data(context.objects.stack_of_volume(volume))
    };
    let download_url = |backup: &Backup| {
        let (time, suffix) = (
            context.format_time(backup.at_ms, "%Y-%m-%d-%H%M"),
            if is_dump(&backup.method) { "dump" } else { "tar" },
        );
        let url =
            context.link(&["volumes", volume, "backups", part, "download"]).with("id", &backup.id);
        url.with("name", format!("{volume}-{part}-{time}.{suffix}"))
    };
    let rows = html! {
        @for backup in backups {
            tr {
                th scope="row" { b { (context.format_time(backup.at_ms, "%Y-%m-%d %H:%M %Z")) } small { (context.ago(backup.at_ms)) } }
                td { (format::bytes(backup.bytes)) small { (backup.method) } }
                (html::cell("Id", html! { code { (backup.id.get(..8).unwrap_or(&backup.id)) } }))
                td.end { div.buttons {
                    @if may_download(&backup.id) { a.button href=(download_url(backup)) { "Download" } }
                    (actions::button(context, "Restore", &Action::new(ActionKind::Restore, &name, &backup.id), false))
                } }
            }
        }
    };
    let title = format!("Backups of {name}");
    let content = html! {
        (html::object_title(path, &title, None, html! { (repository) }, html! {}))
        @match &listing {
            Ok(_) if backups.is_empty() => section.card.empty { p { "This part has no backup yet." } }
            Ok(_) => section.card { (html::table(&["Time", "Size", "Id", ""], rows)) (footer) }
            Err(error) => (html::failed_region("the backups", error)),
        }
    };
    Page::new(&title, content)
}
