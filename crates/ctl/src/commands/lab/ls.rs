//! `lab ls`

use cluster_client::Error;
use cluster_lab::{Lab, NodeState, NodeStatus, Role, default_base};
use serde::Serialize;

use super::{explain, which};
use crate::invocation::Invocation;
use crate::output::{Format, Table};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: Format,

    /// Print names only
    #[arg(long, short)]
    quiet: bool,
}

#[derive(Serialize)]
struct Row {
    name: String,
    /// Whether commands are about this one when they name none.
    current: bool,
    managers: usize,
    workers: usize,
    nodes_on: usize,
    /// `running`, `partly-stopped`, `stopped`, `incomplete` or `unreadable`
    state: &'static str,
}

pub fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let meant = which::of_context(&which::known()?, invocation.global.selection().find());
    let current = meant.ok().map(|meant| meant.name);
    let labs = Lab::all_in(&default_base()).map_err(|error| explain(&error))?;
    if args.quiet {
        return labs.iter().try_for_each(|lab| invocation.printer.data(lab.name()));
    }
    let rows: Vec<Row> =
        labs.iter().map(|lab| row(lab, current.as_deref() == Some(lab.name()))).collect();
    if args.output == Format::Json {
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

fn row(lab: &Lab, current: bool) -> Row {
    let status = lab.is_complete().and_then(|complete| Ok((complete, lab.status()?)));
    // A lab of a newer release must not hide the others.
    let (state, nodes) = match status {
        Ok((complete, nodes)) => (state(complete, &nodes), nodes),
        Err(_) => ("unreadable", Vec::new()),
    };
    let count = |role| nodes.iter().filter(|node| node.role == role).count();
    Row {
        name: lab.name().to_owned(),
        current,
        managers: count(Role::Manager),
        workers: count(Role::Worker),
        nodes_on: nodes.iter().filter(|node| is_on(node)).count(),
        state,
    }
}

fn is_on(node: &NodeStatus) -> bool {
    node.state != NodeState::Stopped
}

fn state(complete: bool, nodes: &[NodeStatus]) -> &'static str {
    if !complete {
        return "incomplete";
    }
    match nodes.iter().filter(|node| is_on(node)).count() {
        0 => "stopped",
        on if on == nodes.len() => "running",
        _ => "partly-stopped",
    }
}
