//! The list of workers and managers, and the page of one worker.

use cluster_pb::control::v1::{GetNodeRequest, ListTasksRequest, ManagerStatus};
use cluster_pb::types::v1::{Node, Task};
use cluster_wire::states::{HasState as _, NodeAvailability, NodeState};
use maud::{Html, html};

use super::{Page, map, overview};
use crate::actions::{self, Action, ActionKind};
use crate::context::PageContext;
use crate::data_loss;
use crate::graph::{self, Graph};
use crate::html::{self, Status, Tone};
use crate::layout::Section;
use crate::{format, status};

/// Rows have several bars, so fewer of them fit into the size of a page.
const ROWS_PER_PAGE: usize = 50;
const MAX_TASKS: usize = 200;
const MAX_DRAIN_WAITS: usize = 10;

pub fn render_list(context: &PageContext) -> Page {
    let is_selected =
        |node: &&Node| html::matches_search(&context.url, &[&node.name, map::zone(node)]);
    let mut workers: Vec<(&Node, Status)> = context
        .objects
        .workers
        .iter()
        .filter(is_selected)
        .map(|node| (node, status::of_node(node)))
        .collect();
    workers.sort_by_key(|(_, status)| status.tone);
    let (workers, footer) = html::paginate(&context.url, &workers, ROWS_PER_PAGE);
    let worker_rows = html! {
        @for (node, status) in workers {
            tr {
                th scope="row" {
                    a href=(context.link(&["nodes", &node.name])) { (node.name) }
                    small { (node.description.as_ref().map_or("", |description| description.address.as_str())) }
                }
                td { (status) small { (format::count(node.tasks, "task")) } }
                (html::cell("Size", size(node)))
                (html::cell("Load", map::render_load(context, &[node])))
            }
        }
    };
    let manager_rows =
        html! { @for manager in &context.objects.cluster.managers { (render_manager(manager)) } };
    let heading =
        match context.troubles.iter().filter(|trouble| trouble.section == Section::Nodes).count() {
            0 if context.has_leader() => context.unless_incomplete("No node has a problem"),
            0 => "Nodes".to_owned(),
            count => format::agree(count, "problem needs you", "problems need you"),
        };
    let content = html! {
        (html::title(&heading, &overview::machines_summary(context)))
        (overview::render_troubles(context, |trouble| trouble.section == Section::Nodes))
        @if let Some(work) = context.objects.cluster.maintenance.as_ref().filter(|work| work.is_valid) {
            (html::card("Maintenance", html! {}, html! {
                div.body { p { (work.user) " is running " code { "clusterctl " (work.command) } ", which works on " (work.server) "." } }
            }))
        }
        (html::card("Workers", html::search_form(&context.url, "Filter workers"), html! {
            (html::table(&["Worker", "State", "Size", "Used and reserved"], worker_rows))
            (footer)
        }))
        (html::card("Managers", html! {}, html::table(&["Manager", "State", "Role", "Version"], manager_rows)))
        @if context.is_admin() { (render_commands(context.objects.cluster.rebalances)) }
    };
    Page::new("Nodes", content)
}

/// The console cannot run these commands, because most of them need SSH.
fn render_commands(rebalances: bool) -> Html {
    html::card(
        "Commands for servers",
        html! {},
        html! {
            div.body { dl.facts {
                dt { "Replace one" } dd { code { "clusterctl node replace NODE USER@HOST" } }
                dt { "Update and reboot" } dd { code { "clusterctl node reboot --all --system-updates --if-needed" } }
                dt { "Install a new release" } dd { code { "clusterctl cluster upgrade" } }
                dt { "Spread the tasks" } dd {
                    code { "clusterctl cluster rebalance" } " (automatic rebalancing is " @if rebalances { "on" } @else { "off" } ")"
                }
            } }
        },
    )
}

fn size(node: &Node) -> String {
    let capacity =
        node.description.as_ref().and_then(|description| description.capacity).unwrap_or_default();
    format!(
        "{}, {}",
        format::count(format::cores(capacity.cpu_nanos / 1000), "core"),
        format::bytes(capacity.memory_bytes)
    )
}

fn render_manager(manager: &ManagerStatus) -> Html {
    let status = match (manager.heard, manager.busy) {
        (false, _) => Status::new(Tone::Bad, "Unreachable"),
        (true, true) => Status::new(Tone::Warn, "Overloaded"),
        (true, false) => Status::new(Tone::Good, "Up"),
    };
    html! {
        tr {
            th scope="row" { b { (manager.name) } small { (manager.address) } }
            td { (status) }
            (html::cell("Role", format::capitalize(&manager.role)))
            (html::cell("Version", &manager.version))
        }
    }
}

pub async fn render_node(context: &PageContext, name: &str) -> Page {
    let Some(node) = context.objects.worker(name) else { return Page::not_found("worker", name) };
    let request = ListTasksRequest { node: node.id.clone(), stale: true, ..Default::default() };
    let tasks = context.request(|mut client| async move { client.list_tasks(request).await });
    let (tasks, history, drain_waits) =
        futures::join!(tasks, graph::fetch(context, "", &node.id), drain_waits(context, node));
    let description = node.description.clone().unwrap_or_default();
    let (capacity, reserved) =
        (description.capacity.unwrap_or_default(), node.reserved.unwrap_or_default());
    let (label, kind) = if node.is(NodeAvailability::Active) {
        ("Drain", ActionKind::Drain)
    } else {
        ("Undrain", ActionKind::Undrain)
    };
    let path = html! { a href=(context.link(&["nodes"])) { "Nodes" } };
    let buttons = html! {
        a.button href=(context.link(&["events"]).with("node", name)) { "Events" }
        (actions::button(context, label, &Action::new(kind, name, ""), false))
    };
    let details = html! { (description.address) " · " (size(node)) " · " (description.os) "/" (description.arch) };
    let graphs = |history: &_| {
        vec![Graph::cpu(capacity.cpu_nanos / 1000), Graph::memory(history, capacity.memory_bytes)]
    };
    let labels = description
        .labels
        .iter()
        .chain(&node.labels)
        .map(|(key, value)| format!("{key}={value}"))
        .collect::<Vec<_>>();
    let current: Vec<&Task> = tasks
        .iter()
        .flat_map(|response| &response.tasks)
        .filter(|task| status::is_current(task))
        .collect();
    let bind_user = current.iter().find_map(|task| {
        context
            .objects
            .service(&task.service_name)
            .filter(|service| data_loss::writes_to_bind(context, service))
    });
    let loss = data_loss::worst_loss(context, name, bind_user);
    let content = html! {
        (html::object_title(path, name, Some(&status::of_node(node)), details, buttons))
        (overview::render_troubles(context, |trouble| trouble.section == Section::Nodes && trouble.object == name))
        @if !drain_waits.is_empty() {
            (html::card("The drain waits for these tasks", html! {}, html! {
                div.body { @for wait in drain_waits.iter().take(MAX_DRAIN_WAITS) { p { (format::sentence(wait)) } } }
            }))
        }
        (graph::timeline(context, "Timeline", history, graphs, |event| event.node == name))
        div.split {
            @match &tasks {
                Ok(_) => (render_tasks(context, current)),
                Err(error) => (html::failed_region("the tasks", error)),
            }
            section.card { dl.facts.stacked {
                @if !node.is(NodeState::Down) && tasks.is_ok() && context.objects.errors.is_empty() {
                    dt { "If it dies now, you lose" }
                    dd { @if let Some((status, text)) = &loss { (status) small { (text) } } @else { "Nothing" } }
                }
                dt { "Reserved" } dd { (format::cores(reserved.cpu_nanos / 1000)) " cores, " (format::bytes(reserved.memory_bytes)) }
                dt { "Version" } dd { (description.agent_version) }
                @if !node.public_addresses.is_empty() { dt { "Public address" } dd { (node.public_addresses.join(", ")) } }
                @if node.needs_reboot { dt { "A system update needs a reboot" } dd { code { "clusterctl node reboot " (name) } } }
                @if let Some(runtimes) = description.runtimes.clone().map(cluster_wire::runtimes::from_pb) {
                    dt { "Runtimes" } dd { (runtimes.describe_runtimes().join("; ")) }
                    @if let Some(status) = runtimes.describe_user_namespaces() { dt { "User namespaces" } dd { (status) } }
                }
                @if !labels.is_empty() { dt { "Labels" } dd { (format::shorten(&labels.join(", "))) } }
                @for notice in &description.notices { dt { "Notice" } dd { (format::sentence(notice)) } }
            } }
        }
    };
    Page::new(name, content)
}

/// Returns the tasks that block the node's drain, each with the reason. The list of nodes lacks them.
async fn drain_waits(context: &PageContext, node: &Node) -> Vec<String> {
    if !node.is(NodeAvailability::Drain) {
        return Vec::new();
    }
    let request = GetNodeRequest { node: node.id.clone(), stale: true };
    let response =
        context.request(|mut client| async move { client.get_node(request).await }).await;
    response.map_or_else(
        |error| vec![error.message],
        |response| response.node.unwrap_or_default().drain_waits,
    )
}

fn render_tasks(context: &PageContext, mut tasks: Vec<&Task>) -> Html {
    tasks.sort_by_cached_key(|task| {
        (status::of_task(context, task).tone.min(Tone::Info), &task.service_name, task.slot)
    });
    let content = html! {
        div.body {
            div.tasks { @for task in tasks.iter().take(MAX_TASKS) { (map::render_task(context, task)) } }
            @if tasks.is_empty() { p.soft { "No task runs here." } }
            @if tasks.len() > MAX_TASKS { p.soft { "More tasks run here than are shown." } }
        }
    };
    html::card("Tasks", html! {}, content)
}
