//! `lab ls`
//!
//! A *lab* is a test cluster on this host.

use cluster_client::Error;
use cluster_lab::{Lab, NodeRole, NodeState, NodeStatus, default_labs_dir};
use serde::Serialize;

use super::{selector, to_cli_error};
use crate::invocation::Invocation;
use crate::output::{OutputFormat, Table};

#[derive(Debug, clap::Args)]
pub struct LabLsArgs {
    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: OutputFormat,

    /// Print names only
    #[arg(long, short)]
    quiet: bool,
}

#[derive(Serialize)]
struct LabRow {
    name: String,
    /// Whether commands use this lab when `--name` is not given.
    current: bool,
    managers: usize,
    workers: usize,
    /// Number of nodes that are powered on.
    nodes_on: usize,
    /// `running`, `partly-stopped`, `stopped`, `incomplete` or `unreadable`
    state: &'static str,
}

pub fn run(args: &LabLsArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let selected = selector::select_by_context(
        &selector::local_labs()?,
        invocation.global.context_selection().find(),
    );
    let current = selected.ok().map(|selected| selected.name);
    let labs = Lab::all_in(&default_labs_dir()).map_err(|error| to_cli_error(&error))?;
    if args.quiet {
        return labs.iter().try_for_each(|lab| invocation.printer.print_line(lab.name()));
    }
    let rows: Vec<LabRow> =
        labs.iter().map(|lab| to_row(lab, current.as_deref() == Some(lab.name()))).collect();
    if args.output == OutputFormat::Json {
        return invocation.printer.json(&rows);
    }
    let mut table = Table::new(["NAME", "CURRENT", "MANAGERS", "WORKERS", "ON", "STATE"]);
    for row in rows {
        let mark = if row.current { "*" } else { "" };
        table.row([
            row.name,
            mark.to_owned(),
            row.managers.to_string(),
            row.workers.to_string(),
            row.nodes_on.to_string(),
            row.state.to_owned(),
        ]);
    }
    invocation.printer.table(&table)
}

fn to_row(lab: &Lab, current: bool) -> LabRow {
    let status = lab.is_fully_created().and_then(|complete| Ok((complete, lab.status()?)));
    // A lab that cannot be read, such as one created by a newer release, must not fail the whole list.
    let (state, nodes) = match status {
        Ok((complete, nodes)) => (lab_state(complete, &nodes), nodes),
        Err(_) => ("unreadable", Vec::new()),
    };
    let count = |role| nodes.iter().filter(|node| node.role == role).count();
    LabRow {
        name: lab.name().to_owned(),
        current,
        managers: count(NodeRole::Manager),
        workers: count(NodeRole::Worker),
        nodes_on: nodes.iter().filter(|node| is_powered_on(node)).count(),
        state,
    }
}

fn is_powered_on(node: &NodeStatus) -> bool {
    node.state != NodeState::Stopped
}

fn lab_state(is_fully_created: bool, nodes: &[NodeStatus]) -> &'static str {
    if !is_fully_created {
        return "incomplete";
    }
    match nodes.iter().filter(|node| is_powered_on(node)).count() {
        0 => "stopped",
        count if count == nodes.len() => "running",
        _ => "partly-stopped",
    }
}
