//! `lab status`

use std::time::Duration;

use cluster_client::{Client, Error, contexts};
use cluster_lab::{Lab, NodeStatus};
use cluster_pb::control::v1::GetClusterRequest;
use serde::Serialize;

use super::{LabSelector, to_cli_error};
use crate::invocation::Invocation;
use crate::output::{OutputFormat, Table};

/// How long to wait for the leader's name; the rest of the status needs no manager.
const LEADER_QUERY_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
pub struct LabStatusArgs {
    #[command(flatten)]
    lab: LabSelector,

    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: OutputFormat,
}

#[derive(Serialize)]
struct NodeRow {
    name: String,
    role: String,
    leader: bool,
    address: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    public_address: Option<String>,
    pid: Option<i32>,
    state: String,
}

pub fn run(args: &LabStatusArgs, invocation: &mut Invocation) -> Result<(), Error> {
    print(&args.lab.open_with_fallback(invocation)?, args.output, invocation)
}

pub fn print(lab: &Lab, format: OutputFormat, invocation: &mut Invocation) -> Result<(), Error> {
    let nodes = lab.status().map_err(|error| to_cli_error(&error))?;
    let leader = match query_leader(lab) {
        Ok(leader) => leader,
        Err(error) => {
            invocation.printer.message(&format!("notice: the leader is unknown: {error}"));
            None
        }
    };
    let rows: Vec<NodeRow> =
        nodes.into_iter().map(|node| to_row(node, leader.as_deref())).collect();
    if format == OutputFormat::Json {
        return invocation.printer.json(&rows);
    }
    let mut table = Table::new(["NAME", "ROLE", "LEADER", "ADDRESS", "PID", "STATE"]);
    for row in rows {
        let leader = if row.leader { "*" } else { "" };
        let pid = row.pid.map(|pid| pid.to_string()).unwrap_or_default();
        let public_suffix =
            row.public_address.map(|address| format!(", {address}")).unwrap_or_default();
        let address = row.address + &public_suffix;
        table.row([row.name, row.role, leader.to_owned(), address, pid, row.state]);
    }
    invocation.printer.table(&table)
}

fn to_row(node: NodeStatus, leader: Option<&str>) -> NodeRow {
    NodeRow {
        leader: leader == Some(node.name.as_str()),
        name: node.name,
        role: node.role.to_string(),
        address: node.address.to_string(),
        public_address: node.public_address.map(|address| address.to_string()),
        pid: node.pid,
        state: node.state.to_string(),
    }
}

fn query_leader(lab: &Lab) -> Result<Option<String>, Error> {
    let context = contexts::load(&lab.context_file())?;
    let mut client = Client::new(&context, LEADER_QUERY_TIMEOUT)?;
    let request = GetClusterRequest { stale: true, ..Default::default() };
    let cluster = crate::invocation::block_on(client.get_cluster(request))?;
    let mut managers = cluster.managers.into_iter();
    Ok(managers.find(|manager| manager.leader).map(|manager| manager.name))
}
