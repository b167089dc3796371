//! The list of volumes, with the data that the loss of each node would cost.

use std::collections::BTreeMap;

use cluster_client::view::LossView;
use cluster_pb::control::v1::ListTasksRequest;
use cluster_pb::types::v1::Service;
use cluster_wire::states::{CopyStatus, HasState as _};
use futures::future::join_all;
use maud::{Html, html};

use super::{Page, overview};
use crate::actions::{self, Action, ActionKind};
use crate::context::PageContext;
use crate::data_loss::{
    PartLoss, all_parts, describe_worst, is_external, losses_by_node, writes_to_bind,
};
use crate::html::{self, Icon, Status, Tone};
use crate::layout::Section;
use crate::permissions::Offer;
use crate::snapshot::part_name;
use crate::{format, status};

/// Rows have several links and a bar, so fewer of them fit into the size of a page.
const ROWS_PER_PAGE: usize = 50;
const MAX_NODES: usize = 10;
/// Maximum number of services with bind mounts whose nodes are looked up.
const MAX_BIND_SERVICES: usize = 20;

/// Returns the nodes on which a service writes to a bind mount, and whether all such services were looked up.
async fn bind_users(context: &PageContext) -> (BTreeMap<String, &Service>, bool) {
    let services: Vec<&Service> = context
        .objects
        .services
        .iter()
        .filter(|service| writes_to_bind(context, service))
        .collect();
    let requests: Vec<_> = services
        .iter()
        .take(MAX_BIND_SERVICES)
        .map(|service| {
            let request =
                ListTasksRequest { service: service.id.clone(), stale: true, ..Default::default() };
            context.request(|mut client| async move { client.list_tasks(request).await })
        })
        .collect();
    let (mut nodes, mut is_complete) = (BTreeMap::new(), services.len() <= MAX_BIND_SERVICES);
    for (service, response) in services.iter().zip(join_all(requests).await) {
        is_complete &= response.as_ref().is_ok_and(|response| response.next.is_empty());
        let tasks = response
            .unwrap_or_default()
            .tasks
            .into_iter()
            .filter(|task| status::is_current(task) && !task.node_name.is_empty());
        nodes.extend(tasks.map(|task| (task.node_name, *service)));
    }
    (nodes, is_complete)
}

pub async fn render(context: &PageContext) -> Page {
    context.cluster.monitor.get().request_disk_usage();
    let (bind_users, has_all_binds) = bind_users(context).await;
    let mut parts: Vec<PartLoss<'_>> = all_parts(context).collect();
    parts.sort_by_key(PartLoss::severity);
    let node_losses = render_node_losses(context, &bind_users, has_all_binds);
    let volumes = &context.objects.volumes;
    let count = |has: fn(&PartLoss<'_>) -> bool| {
        parts
            .iter()
            .filter(|loss| has(loss))
            .map(|loss| &loss.volume.name)
            .collect::<std::collections::HashSet<_>>()
            .len()
    };
    let unavailable = count(|loss| loss.is_unavailable());
    let problems =
        context.troubles.iter().filter(|trouble| trouble.section == Section::Volumes).count();
    let heading = match (
        count(|loss| loss.loss == LossView::Everything),
        count(|loss| loss.loss == LossView::Unknown)
            + volumes.iter().filter(|volume| is_external(volume)).count(),
    ) {
        _ if unavailable > 0 => {
            format::agree(unavailable, "volume is unavailable", "volumes are unavailable")
        }
        (0, _) if problems > 0 => format::agree(problems, "problem needs you", "problems need you"),
        _ if volumes.is_empty() => context.unless_incomplete("No volumes yet"),
        (0, 0) if parts.is_empty() => context.unless_incomplete("No volume has data yet"),
        (0, 0) => context.unless_incomplete("All volumes survive the loss of a node"),
        (0, unknown) => {
            format!("The protection of {} is unknown", format::count(unknown, "volume"))
        }
        (lost, _) => format::agree(
            lost,
            "volume would be lost with its node",
            "volumes would be lost with their nodes",
        ),
    };
    let (copied, backed_up) = (
        count(|loss| loss.part.second.is_some()),
        count(|loss| loss.part.backups.as_ref().is_some_and(|backups| backups.last.is_some())),
    );
    let details = format!(
        "{}: {copied} with a second copy, {backed_up} with a backup.",
        format::count(volumes.len(), "volume")
    );
    parts.retain(|loss| html::matches_search(&context.url, &[&loss.volume.name, &loss.part.node]));
    let (parts, footer) = html::paginate(&context.url, &parts, ROWS_PER_PAGE);
    let unused: Vec<&str> = volumes
        .iter()
        .filter(|volume| volume.parts.is_empty() && !is_external(volume))
        .map(|volume| volume.name.as_str())
        .collect();
    let content = html! {
        (html::title(&heading, &details))
        (overview::render_troubles(context, |trouble| trouble.section == Section::Volumes))
        (node_losses)
        @if volumes.is_empty() {
            (html::empty_list(context, "The volumes of a Compose file are created when you deploy it:", &["stack", "deploy"]))
        } @else {
            (html::card("Least protected first", html::search_form(&context.url, "Filter volumes"), html! { (render_table(context, parts)) (footer) }))
        }
        @if !unused.is_empty() { p.soft { "Without data on a node: " (format::names(unused)) "." } }
        @if volumes.iter().any(is_external) {
            p.soft { "On storage that the cluster does not manage: " (format::names(volumes.iter().filter(|volume| is_external(volume)).map(|volume| &volume.name))) "." }
        }
        (render_state_backup(context))
    };
    Page::new("Volumes", content)
}

fn render_node_losses(
    context: &PageContext,
    bind_users: &BTreeMap<String, &Service>,
    has_all_binds: bool,
) -> Html {
    let mut losses: Vec<_> = losses_by_node(context).collect();
    losses.sort_by_key(|(_, loss)| loss.severity());
    let mut worst: BTreeMap<&str, Option<&PartLoss<'_>>> =
        bind_users.keys().map(|node| (node.as_str(), None)).collect();
    for (node, loss) in &losses {
        worst.entry(node).or_default().get_or_insert(loss);
    }
    let describe = |(node, loss): (&&str, &Option<&PartLoss<'_>>)| {
        Some(((*node).to_owned(), describe_worst(*loss, bind_users.get(*node).copied())?))
    };
    let mut nodes: Vec<(String, (Status, String))> = worst.iter().filter_map(describe).collect();
    if nodes.len() > MAX_NODES {
        nodes.sort_by_key(|(_, (status, _))| status.tone);
    }
    let note = match (nodes.len() > MAX_NODES, has_all_binds) {
        (_, false) => "Bind mounts are not all included; their loss is unknown",
        (true, _) => "The nodes with the worst case",
        _ => "The worst case among the data of each node",
    };
    html! {
        @if !nodes.is_empty() {
            (html::card("If a node dies now, you lose", html! { small { (note) } }, html! {
                ul.losses {
                    @for (node, (status, text)) in nodes.iter().take(MAX_NODES) {
                        li.(status.tone.class()) { a.state href=(context.link(&["nodes", node])) { (status.icon) (node) } b { (status.label) } small { (text) } }
                    }
                }
            }))
        }
    }
}

pub fn render_table(context: &PageContext, parts: &[PartLoss<'_>]) -> Html {
    let rows = html! { @for loss in parts { (render_row(context, loss)) } };
    html::table(
        &["Part and service", "Used", "Primary and second copy", "Last backup", "Would lose", ""],
        rows,
    )
}

fn render_row(context: &PageContext, loss: &PartLoss<'_>) -> Html {
    let (volume, part, name) = (loss.volume, loss.part, part_name(loss.volume, loss.part));
    let used = context.snapshot.used_bytes.get(&name).copied();
    let size = volume.spec.as_ref().map_or(0, |spec| spec.size_bytes);
    let node = |name: &str, is_down: bool| html! { a.node.bad[is_down] href=(context.link(&["nodes", name])) { (name) @if is_down { " is down" } } };
    let copies = html! {
        div.copies {
            @if part.lost { span.node.bad { "removed" } } @else { (node(&part.node, part.node_down)) }
            (Icon::Arrow)
            @if let Some(copy) = &part.second { (node(&copy.node, copy.node_down)) } @else { span.node.none { "no copy" } }
        }
        @if part.restoring { small { "is being restored" } }
        @else if !part.moves_to.is_empty() { small { "moves to " (part.moves_to) } }
        @else if let Some(copy) = part.second.as_ref().filter(|copy| !copy.is(CopyStatus::Current) && !copy.node_down) { small { "the copy is " (copy.state) } }
    };
    let backups = part.backups.clone().unwrap_or_default();
    let backup = html! {
        @if let Some(last) = &backups.last { (context.ago(last.at_ms)) } @else { span.soft { "None" } }
        @if !backups.running.is_empty() { small { "a " (backups.running) " is running" } }
        @else if loss.has_backup_problem() { small { span.warn.toned { "failed or overdue" } } }
    };
    let (status, recovery) = match loss.describe() {
        // The age of the copy keeps growing although nothing is written, so it is not shown.
        _ if loss.is_unavailable() && loss.takes_over_by_itself() => {
            (Status::new(Tone::Bad, "Unavailable"), "its second copy takes over by itself")
        }
        (_, recovery) if loss.is_unavailable() => (Status::new(Tone::Bad, "Unavailable"), recovery),
        description => description,
    };
    let action = match loss.loss {
        _ if loss.is_unavailable() || volume.plain => None,
        _ if loss.has_backup_problem() => {
            Some(("Back up", Action::new(ActionKind::BackUp, &name, "")))
        }
        LossView::Everything if part.second.is_none() => {
            Some(("Protect", Action::new(ActionKind::Protect, &volume.name, "copy")))
        }
        _ => None,
    };
    html! {
        tr {
            th scope="row" { a href=(context.link(&["volumes", &volume.name])) { (name) } small { (format::names(&volume.services)) } }
            td {
                (used.map_or("–".to_owned(), format::bytes))
                @if size > 0 { span.soft { " of " (format::bytes(size)) } (html::meter(html::percent(used.unwrap_or(0), size), 0)) }
            }
            (html::cell("Copies", copies))
            (html::cell("Last backup", backup))
            (html::cell("Would lose", html! { (status) small { (recovery) } }))
            td.end {
                @if let Some((label, action)) = action { (actions::button(context, label, &action, false)) }
                @if loss.is_unavailable() { div.buttons { (recovery_buttons(context, loss)) } }
            }
        }
    }
}

/// Renders the ways to recover an unavailable part that the user may take.
pub fn recovery_buttons(context: &PageContext, loss: &PartLoss<'_>) -> Html {
    let (volume, part, name) = (loss.volume, loss.part, part_name(loss.volume, loss.part));
    let can_take_over =
        part.second.as_ref().is_some_and(|copy| !copy.takes_over && !copy.is(CopyStatus::Filling));
    let value = if loss.waits_for_home { actions::HOME_IS_OFF } else { "" };
    let may_restore =
        context.objects.offer(&Action::new(ActionKind::Restore, &name, "")) == Offer::Direct;
    html! {
        @if can_take_over {
            (actions::button(context, "Fail over", &Action::new(ActionKind::TakeOver, &name, value), false))
        } @else if may_restore && part.backups.as_ref().is_some_and(|backups| backups.last.is_some()) {
            a.button href=(context.link(&["volumes", &volume.name, "backups", &part.name])) { "Restore " (name) }
        }
    }
}

fn render_state_backup(context: &PageContext) -> Html {
    let data = &context.objects.data_settings;
    let target = data.settings.as_ref().map_or("", |settings| settings.backup_to.as_str());
    let (tone, heading, text) = match data.state_backup_at_ms {
        _ if target.is_empty() => (
            Tone::Plain,
            "Backups are off".to_owned(),
            "Name a place for them with `clusterctl cluster update --backup-to`.".to_owned(),
        ),
        _ if !data.state_backup_error.is_empty() => (
            Tone::Warn,
            "The backup of the cluster's own state failed".to_owned(),
            format::sentence(&data.state_backup_error),
        ),
        0 => (
            Tone::Info,
            "The cluster's own state has no backup yet".to_owned(),
            format!("Backups go to {target}."),
        ),
        at_ms => (
            Tone::Good,
            format!("The cluster's own state was backed up {}", context.ago(at_ms)),
            format!("Backups go to {target}."),
        ),
    };
    html::message(tone, &heading, html::prose(&text))
}
