//! Checks which nodes have joined the cluster, by running `clusterctl` in the client namespace.

use std::process::Output;

use serde_json::Value;

use crate::lab::Lab;
use crate::role::NodeRole;
use crate::state::LabState;

/// Runs a command in the client namespace. Returns its stdout, or the reason for its failure.
pub(crate) fn run_as_client(lab: &Lab, argv: &[&str]) -> Result<String, String> {
    let Output { status, stdout, stderr } =
        lab.exec_output("client", argv).map_err(|error| error.to_string())?;
    if status.success() {
        return Ok(String::from_utf8_lossy(&stdout).into_owned());
    }
    Err(format!("{status}: {}", String::from_utf8_lossy(&stderr).trim()))
}

/// Returns one line for each node that is not ready. The list is empty once the whole lab is ready.
pub(crate) fn unready_nodes(lab: &Lab, state: &LabState) -> Vec<String> {
    let program = state.helper_binary.display().to_string();
    let workers = run_as_client(lab, &[&program, "node", "ls", "--output", "json"]);
    let managers = run_as_client(lab, &[&program, "cluster", "info", "--output", "json"]);
    let mut unready = unready_of_role(state, NodeRole::Worker, &workers, worker_is_ready);
    unready.extend(unready_of_role(state, NodeRole::Manager, &managers, manager_is_ready));
    unready
}

fn unready_of_role(
    state: &LabState,
    role: NodeRole,
    response: &Result<String, String>,
    is_ready: fn(&Value, &str) -> bool,
) -> Vec<String> {
    let nodes = state.nodes.iter().filter(|node| node.role == role);
    let parsed: Result<Value, String> = match response {
        Ok(text) => serde_json::from_str(text)
            .map_err(|error| format!("clusterctl printed no JSON: {error}")),
        Err(reason) => Err(reason.clone()),
    };
    match parsed {
        Err(reason) => nodes.map(|node| format!("{} unknown: {reason}", node.name)).collect(),
        Ok(value) => nodes
            .filter(|node| !is_ready(&value, &node.name))
            .map(|node| format!("{} has not joined", node.name))
            .collect(),
    }
}

fn worker_is_ready(nodes: &Value, name: &str) -> bool {
    rows(nodes).any(|row| row["name"] == name && row["state"] == "ready")
}

/// A manager is ready once it is a voter. A manager that is still catching up does not count.
fn manager_is_ready(info: &Value, name: &str) -> bool {
    rows(&info["managers"]).any(|row| row["name"] == name && row["voter"] == true)
}

fn rows(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
