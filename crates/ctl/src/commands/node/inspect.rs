//! `node inspect NODE…`

use std::collections::BTreeMap;

use cluster_client::Error;
use cluster_client::view::{GenericView, NodeView};
use cluster_input::duration;
use cluster_model::runtime::NodeRuntimes;
use cluster_pb::control::v1::GetNodeRequest;
use cluster_wire::states::{HasState, NodeRole};

use crate::invocation::{Invocation, for_each};
use crate::output::{DockerInspectArgs, OutputArgs, OutputFormat, format_pairs};
use crate::template::docker;
use crate::text::{format_bytes, format_cores, format_rfc3339};

#[derive(Debug, clap::Args)]
pub struct NodeInspectArgs {
    /// Names, ids, or at least their first six characters
    #[arg(required = true, value_name = "NODE")]
    pub nodes: Vec<String>,

    #[command(flatten)]
    pub docker: DockerInspectArgs,

    #[command(flatten)]
    pub output_args: OutputArgs,
}

#[derive(serde::Serialize)]
struct NodeDetails {
    #[serde(flatten)]
    view: NodeView,
    /// `None` for a manager, and for a worker that has not reported its runtimes.
    runtimes: Option<NodeRuntimes>,
    pause_allowance_ms: u64,
    public_addresses: Vec<String>,
    needs_reboot: bool,
}

pub async fn run(args: &NodeInspectArgs, invocation: &mut Invocation) -> Result<(), Error> {
    for_each(invocation, &args.nodes, async |invocation, node| {
        inspect_node(node, args, invocation).await
    })
    .await
}

async fn inspect_node(
    node: &str,
    args: &NodeInspectArgs,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    let request = GetNodeRequest { node: node.to_owned(), stale: args.output_args.stale };
    let response = invocation.client()?.get_node(request).await?;
    let node = response.node.unwrap_or_default();
    let runtimes = node.description.as_ref().and_then(|description| description.runtimes.clone());
    let runtimes = runtimes.map(cluster_wire::runtimes::from_pb);
    let pause_allowance_ms = node.pause_allowance_ms;
    let (public_addresses, needs_reboot) = (node.public_addresses.clone(), node.needs_reboot);
    let view = NodeView::from(node);
    if args.output_args.quiet {
        return invocation.printer.print_line(&view.id);
    }
    if let Some(template) = args.docker.custom_format() {
        return invocation.printer.formatted_object(&docker::node_object(&view), template);
    }
    let details =
        NodeDetails { view, runtimes, pause_allowance_ms, public_addresses, needs_reboot };
    if args.output_args.output == OutputFormat::Json {
        return invocation.printer.json(&details);
    }
    invocation.printer.write_stdout(describe(details).as_bytes())
}

fn describe(details: NodeDetails) -> String {
    let NodeDetails { view, runtimes, pause_allowance_ms, public_addresses, needs_reboot } =
        details;
    let runtimes = runtimes.as_ref();
    let pause_allowance =
        (pause_allowance_ms > 0).then(|| duration::format_exact(pause_allowance_ms));
    let is_worker = view.is(NodeRole::Worker);
    let worker_only = |text: String| if is_worker { text } else { String::new() };
    let resources = |cpu: u64, memory: u64| {
        worker_only(format!("{} cores, {}", format_cores(cpu), format_bytes(memory)))
    };
    let generic_resources: Vec<String> = view.generic.iter().map(format_generic_resource).collect();
    format_pairs(&[
        ("id", view.id),
        ("name", view.name),
        ("role", view.role.clone()),
        ("state", view.state),
        ("message", view.message),
        ("manager status", view.manager_status),
        ("pause allowance", pause_allowance.unwrap_or_default()),
        ("availability", worker_only(view.availability)),
        ("drain deadline", view.drain_deadline_ms.map(format_rfc3339).unwrap_or_default()),
        ("drain waits for", view.drain_waits.join("; ")),
        ("address", view.address),
        ("public address", public_addresses.join(", ")),
        ("reboot", if needs_reboot { "needed for a system update".into() } else { String::new() }),
        ("mesh port", worker_only(view.mesh_port.to_string())),
        ("tasks", worker_only(view.tasks.to_string())),
        ("capacity", resources(view.capacity.cpu_nanos, view.capacity.memory_bytes)),
        ("reserved", resources(view.reserved.cpu_nanos, view.reserved.memory_bytes)),
        ("generic", generic_resources.join(", ")),
        ("labels", format_labels(&view.labels)),
        ("engine labels", format_labels(&view.engine_labels)),
        ("platform", worker_only(format!("{}/{}", view.os, view.arch))),
        ("agent", view.agent_version),
        ("runtime", view.runtime),
        (
            "task runtimes",
            runtimes.map(|runtimes| runtimes.describe_runtimes().join("; ")).unwrap_or_default(),
        ),
        (
            "user namespaces",
            runtimes.and_then(NodeRuntimes::describe_user_namespaces).unwrap_or_default(),
        ),
        ("notices", view.notices.join("; ")),
        ("joined", format_rfc3339(view.created_at_ms)),
    ])
}

fn format_generic_resource(resource: &GenericView) -> String {
    match resource.names.as_slice() {
        [] => format!("{} {}", resource.count, resource.kind),
        names => format!("{} {}: {}", resource.count, resource.kind, names.join(" ")),
    }
}

fn format_labels(labels: &BTreeMap<String, String>) -> String {
    let entries: Vec<String> = labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    entries.join(", ")
}
