//! `cluster ca info`

use cluster_client::Error;
use cluster_input::duration;
use cluster_pb::control::v1::{CaRotation, GetSecurityRequest, GetSecurityResponse};
use serde::Serialize;

use crate::invocation::Invocation;
use crate::output::{OutputArgs, OutputFormat, Table, format_pairs};
use crate::text::format_rfc3339;

#[derive(Debug, clap::Args)]
pub struct CaInfoArgs {
    #[command(flatten)]
    output_args: OutputArgs,
}

#[derive(Serialize)]
struct CaView {
    ca_digest: String,
    ca_not_after: u64,
    cert_validity_s: u64,
    autolock: bool,
    ca_rotated_at_ms: u64,
    removed_nodes: u32,
    rotation: Option<RotationView>,
}

#[derive(Serialize)]
struct RotationView {
    phase: String,
    started_at_ms: u64,
    force: bool,
    /// Number of nodes that have completed the current phase.
    done: u32,
    nodes: u32,
    missing: Vec<PendingNodeView>,
}

/// A node that has not completed the current phase of the rotation.
#[derive(Serialize)]
struct PendingNodeView {
    id: String,
    name: String,
    role: String,
    state: String,
    /// Whether the rotation waits for this node.
    waited_for: bool,
}

impl From<CaRotation> for RotationView {
    fn from(rotation: CaRotation) -> Self {
        let missing = rotation.missing.into_iter().map(|node| PendingNodeView {
            id: node.id,
            name: node.name,
            role: node.role,
            state: node.state,
            waited_for: node.waited_for,
        });
        Self {
            phase: rotation.phase,
            started_at_ms: rotation.started_at_ms,
            force: rotation.force,
            done: rotation.done,
            nodes: rotation.nodes,
            missing: missing.collect(),
        }
    }
}

impl From<GetSecurityResponse> for CaView {
    fn from(response: GetSecurityResponse) -> Self {
        Self {
            ca_digest: response.ca_digest,
            ca_not_after: response.ca_not_after,
            cert_validity_s: response.cert_validity_s,
            autolock: response.autolock,
            ca_rotated_at_ms: response.ca_rotated_at_ms,
            removed_nodes: response.revoked,
            rotation: response.rotation.map(RotationView::from),
        }
    }
}

pub async fn run(args: &CaInfoArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let request = GetSecurityRequest { stale: args.output_args.stale };
    let view = CaView::from(invocation.client()?.get_security(request).await?);
    if args.output_args.quiet {
        return invocation.printer.print_line(&view.ca_digest);
    }
    if args.output_args.output == OutputFormat::Json {
        return invocation.printer.json(&view);
    }
    let rotated_at = match view.ca_rotated_at_ms {
        0 => "never".to_owned(),
        at => format_rfc3339(at),
    };
    let progress = view.rotation.as_ref().map_or("none".to_owned(), |rotation| {
        let force = if rotation.force { ", without waiting for absent nodes" } else { "" };
        format!("{}: {} of {} nodes{force}", rotation.phase, rotation.done, rotation.nodes)
    });
    let text = format_pairs(&[
        ("digest", view.ca_digest),
        ("valid until", format_rfc3339(view.ca_not_after.saturating_mul(1000))),
        ("replaced", rotated_at),
        ("change", progress),
        (
            "certificates",
            format!(
                "live for {}",
                duration::format_exact(view.cert_validity_s.saturating_mul(1000))
            ),
        ),
        ("autolock", if view.autolock { "on" } else { "off" }.to_owned()),
        ("removed", format!("{} nodes are refused", view.removed_nodes)),
    ]);
    let missing = view.rotation.map(|rotation| rotation.missing).unwrap_or_default();
    if missing.is_empty() {
        return invocation.printer.write_stdout(text.to_string().as_bytes());
    }
    let mut table = Table::new(["MISSING", "ID", "ROLE", "STATE", "WAITED FOR"]);
    for node in missing {
        let waited_for = if node.waited_for { "yes" } else { "no" }.to_owned();
        table.row([node.name, node.id, node.role, node.state, waited_for]);
    }
    invocation.printer.write_stdout(format!("{text}\n{table}").as_bytes())
}
