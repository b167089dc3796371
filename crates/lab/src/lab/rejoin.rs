//! Wipes a removed node and joins it to the cluster as a new node.

use std::fs;
use std::io;

use serde_json::Value;

use super::Lab;
use crate::daemons::manager_address;
use crate::error::{LabError, Result};
use crate::readiness;
use crate::role::NodeRole;
use crate::state::LabState;
use crate::teardown;

impl Lab {
    /// Wipes the disk of a node that was removed from the cluster, and powers the node on so that it joins as a new
    /// member. Fails if the node is still a member, because its disk may hold the only copy of some data.
    pub fn wipe_and_rejoin(&self, node: &str) -> Result<()> {
        self.update_without_network_check(|driver, state| {
            self.restore_network(driver, state)?;
            let role = state.node(node)?.role;
            if self.member_names(state)?.iter().any(|member| member == node) {
                let remove_command = match role {
                    NodeRole::Manager => format!("clusterctl manager rm {node}"),
                    NodeRole::Worker => format!("clusterctl node rm --force {node}"),
                };
                return Err(LabError::StillMember { node: node.to_owned(), remove_command });
            }
            let program = state.helper_binary.display().to_string();
            let token = readiness::run_as_client(
                self,
                &[&program, "cluster", "token", "--role", &role.to_string(), "--quiet"],
            );
            let token = token.map_err(|reason| self.query_error("a join token", reason))?;
            driver.power_off(&state.name, node, state.node(node)?.init)?;
            state.node_mut(node)?.init = None;
            let data_dir = driver.paths.data_dir(node);
            teardown::unmount_below(&data_dir)?;
            match fs::remove_dir_all(&data_dir) {
                Err(source) if source.kind() != io::ErrorKind::NotFound => {
                    return Err(LabError::file("emptying", data_dir, source));
                }
                _ => {}
            }
            state.node_mut(node)?.argv = rejoin_argv(state, node, token.trim())?;
            self.power_on(driver, state, node)
        })
    }

    fn member_names(&self, state: &LabState) -> Result<Vec<String>> {
        let program = state.helper_binary.display().to_string();
        let output = readiness::run_as_client(self, &[&program, "node", "ls", "--output", "json"]);
        let output = output.map_err(|reason| self.query_error("the list of nodes", reason))?;
        let rows: Vec<Value> = serde_json::from_str(&output)
            .map_err(|error| self.query_error("the list of nodes", error.to_string()))?;
        Ok(rows.iter().filter_map(|row| Some(row["name"].as_str()?.to_owned())).collect())
    }

    fn query_error(&self, subject: &str, reason: String) -> LabError {
        LabError::QueryFailed { lab: self.name.clone(), subject: subject.to_owned(), reason }
    }
}

/// Returns the agent's command line, with its trailing `--bootstrap` or `--join` arguments replaced by new join
/// arguments.
fn rejoin_argv(state: &LabState, node: &str, token: &str) -> Result<Vec<String>> {
    let is_before_join_args = |arg: &&String| !["--bootstrap", "--join"].contains(&arg.as_str());
    let mut argv: Vec<String> =
        state.node(node)?.argv.iter().take_while(is_before_join_args).cloned().collect();
    let managers =
        state.nodes.iter().filter(|other| other.role == NodeRole::Manager && other.name != node);
    let managers: Vec<String> = managers.map(|other| manager_address(other).to_string()).collect();
    argv.extend(["--join", &managers.join(","), "--token", token].map(str::to_owned));
    Ok(argv)
}
