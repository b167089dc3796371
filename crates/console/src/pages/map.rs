//! The map of the overview. It shows tasks by name in a small cluster, one cell for each node in a larger one, and one
//! row for each zone in the largest.

use std::collections::BTreeMap;

use cluster_client::view::task_name;
use cluster_pb::control::v1::ListTasksRequest;
use cluster_pb::types::v1::mount::Kind;
use cluster_pb::types::v1::{Node, Task};
use maud::{Html, html};

use crate::context::PageContext;
use crate::html::{self, Icon, Tone, percent};
use crate::snapshot::ServiceExt as _;
use crate::{format, status};

const MAX_NODES_WITH_TASKS: usize = 25;
const MAX_NAMED_TASKS: u32 = 300;
/// The request for tasks also returns finished ones, so their number has a limit too.
const MAX_LISTED_TASKS: u32 = 1_000;
const MAX_NODE_CELLS: usize = 300;
const MAX_ZONES: usize = 50;

pub async fn render(context: &PageContext) -> Html {
    let workers = &context.objects.workers;
    let is_small = workers.len() <= MAX_NODES_WITH_TASKS
        && workers.iter().map(|node| node.tasks).sum::<u32>() <= MAX_NAMED_TASKS
        && context.objects.cluster.tasks <= MAX_LISTED_TASKS;
    let content = if workers.is_empty() {
        html! { div.body { p.soft { "The cluster has no worker yet. Add one with " code { "clusterctl node add" } "." } } }
    } else if is_small {
        let request =
            ListTasksRequest { stale: true, limit: MAX_LISTED_TASKS, ..Default::default() };
        match context.request(|mut client| async move { client.list_tasks(request).await }).await {
            Ok(response) => render_tasks(context, response.tasks),
            Err(error) => return html::failed_region("the tasks", &error),
        }
    } else if workers.len() <= MAX_NODE_CELLS {
        render_cells(context)
    } else {
        render_zones(context)
    };
    let key = html! {
        @if is_small {
            ul.key {
                li { (html::meter(89, 0)) "used" }
                li { (html::meter(0, 100)) "reserved" }
                li { span.state { (Icon::Disk) } "has data" }
            }
        } @else {
            a href=(context.link(&["nodes"])) { "All nodes" }
        }
    };
    html::card("What runs where", key, content)
}

pub fn zone(node: &Node) -> &str {
    let own_labels = node.description.as_ref().map(|description| &description.labels);
    node.labels.get("zone").or_else(|| own_labels?.get("zone")).map_or("", String::as_str)
}

/// Renders the used and the reserved share of the nodes' CPU and memory.
pub fn render_load(context: &PageContext, nodes: &[&Node]) -> Html {
    let sum = |value: &dyn Fn(&Node) -> Option<[u64; 2]>| {
        nodes
            .iter()
            .filter_map(|node| value(node))
            .fold([0, 0], |sum, value| [sum[0] + value[0], sum[1] + value[1]])
    };
    let capacity = sum(&|node| {
        node.description
            .as_ref()?
            .capacity
            .map(|total| [total.cpu_nanos / 1000, total.memory_bytes])
    });
    let reserved = sum(&|node| {
        node.reserved.map(|reserved| [reserved.cpu_nanos / 1000, reserved.memory_bytes])
    });
    let used = sum(&|node| {
        context.snapshot.usage.get(&node.id).map(|used| [used.cpu_microcores, used.memory_bytes])
    });
    let [cpu, memory] =
        [0, 1].map(|index| [used, reserved].map(|amount| percent(amount[index], capacity[index])));
    let label = format!(
        "CPU {} % used, {} % reserved; memory {} % used, {} % reserved",
        cpu[0], cpu[1], memory[0], memory[1]
    );
    html! { div.load role="img" aria-label=(label) { "CPU" (html::meter(cpu[0], cpu[1])) "Memory" (html::meter(memory[0], memory[1])) } }
}

/// Renders a task as a small link.
pub fn render_task(context: &PageContext, task: &Task) -> Html {
    let status = status::of_task(context, task);
    let container =
        context.objects.service(&task.service_name).and_then(|service| service.container());
    let icon = match status.tone {
        Tone::Good
            if container.is_some_and(|container| {
                container.mounts.iter().any(|mount| mount.kind() == Kind::Volume)
            }) =>
        {
            Icon::Disk
        }
        Tone::Good => Icon::Tick,
        Tone::Bad => Icon::Cross,
        _ => status.icon,
    };
    html! {
        a.task.(status.tone.class()) href=(context.link(&["tasks", &task.id])) {
            (icon) span { (task_name(task)) @if status.tone != Tone::Good { " · " (status.label.to_lowercase()) } }
        }
    }
}

fn render_tasks(context: &PageContext, mut tasks: Vec<Task>) -> Html {
    tasks.retain(status::is_current);
    tasks.sort_by(|a, b| (&a.service_name, a.slot).cmp(&(&b.service_name, b.slot)));
    let on_node = |id: &str| {
        let tasks = tasks.iter().filter(|task| task.node_id == id).take(MAX_NAMED_TASKS as usize);
        html! { div.tasks { @for task in tasks { (render_task(context, task)) } } }
    };
    html! {
        ul.map {
            @for node in &context.objects.workers {
                @let status = status::of_node(node);
                li {
                    a.name href=(context.link(&["nodes", &node.name])) {
                        (node.name)
                        @if status.tone != Tone::Good { small { (status) } } @else if !zone(node).is_empty() { small { "zone " (zone(node)) } }
                    }
                    (render_load(context, &[node]))
                    (on_node(&node.id))
                }
            }
            @if tasks.iter().any(|task| task.node_id.is_empty()) { li { span.name { "No node" } span {} (on_node("")) } }
        }
    }
}

fn render_cells(context: &PageContext) -> Html {
    html! {
        div.cells {
            @for node in &context.objects.workers {
                @let status = status::of_node(node);
                a.(status.tone.class()) href=(context.link(&["nodes", &node.name])) title={ (node.name) ": " (status.label) ", " (format::count(node.tasks, "task")) } {
                    @if status.tone == Tone::Good { (node.tasks) } @else { (status.icon) }
                }
            }
        }
    }
}

fn render_zones(context: &PageContext) -> Html {
    let mut zones: BTreeMap<&str, Vec<&Node>> = BTreeMap::new();
    context.objects.workers.iter().for_each(|node| zones.entry(zone(node)).or_default().push(node));
    html! {
        ul.map {
            @for (zone, nodes) in zones.iter().take(MAX_ZONES) {
                @let troubled = nodes.iter().filter(|node| status::of_node(node).tone == Tone::Bad).count();
                li {
                    a.name href=(context.link(&["nodes"]).with("q", zone)) { @if zone.is_empty() { "No zone" } @else { "Zone " (zone) } }
                    (render_load(context, nodes))
                    p {
                        (format::count(nodes.len(), "node")) ", " (format::count(nodes.iter().map(|node| node.tasks).sum::<u32>(), "task"))
                        @if troubled > 0 { span.toned.bad { ", " (troubled) " down or unhealthy" } }
                    }
                }
            }
        }
        @if zones.len() > MAX_ZONES { footer { span { "and " (zones.len() - MAX_ZONES) " more zones" } } }
    }
}
