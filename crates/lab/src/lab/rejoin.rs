//! A node that begins anew: an empty disk, and a place in the cluster to join.

use std::fs;
use std::io;

use serde_json::Value;

use super::Lab;
use crate::daemons::manager_address;
use crate::error::{Error, Result};
use crate::ready;
use crate::role::Role;
use crate::state::State;
use crate::teardown;

impl Lab {
    /// Empties the disk of a node that the cluster has removed, and switches it on: it joins as a new
    /// node. One that is still a member is refused, since its data may be all there is.
    pub fn start_anew(&self, node: &str) -> Result<()> {
        self.change_off(|hall, state| {
            self.restore_network(hall, state)?;
            let role = state.node(node)?.role;
            if self.members(state)?.iter().any(|member| member == node) {
                let removal = match role {
                    Role::Manager => format!("clusterctl manager rm {node}"),
                    Role::Worker => format!("clusterctl node rm --force {node}"),
                };
                return Err(Error::StillMember { node: node.to_owned(), removal });
            }
            let program = state.helper.display().to_string();
            let token = ready::ask(
                self,
                &[&program, "cluster", "token", "--role", &role.to_string(), "--quiet"],
            );
            let token = token.map_err(|reason| self.unanswered("a join token", reason))?;
            hall.switch_off(&state.name, node, state.node(node)?.init)?;
            state.node_mut(node)?.init = None;
            let data = hall.folder.data(node);
            teardown::unmount_below(&data)?;
            match fs::remove_dir_all(&data) {
                Err(source) if source.kind() != io::ErrorKind::NotFound => {
                    return Err(Error::file("emptying", data, source));
                }
                _ => {}
            }
            state.node_mut(node)?.argv = joining(state, node, token.trim())?;
            self.power_on(hall, state, node)
        })
    }

    fn members(&self, state: &State) -> Result<Vec<String>> {
        let program = state.helper.display().to_string();
        let listed = ready::ask(self, &[&program, "node", "ls", "--output", "json"]);
        let listed = listed.map_err(|reason| self.unanswered("the list of nodes", reason))?;
        let rows: Vec<Value> = serde_json::from_str(&listed)
            .map_err(|error| self.unanswered("the list of nodes", error.to_string()))?;
        Ok(rows.iter().filter_map(|row| Some(row["name"].as_str()?.to_owned())).collect())
    }

    fn unanswered(&self, what: &str, reason: String) -> Error {
        Error::Unanswered { lab: self.name.clone(), what: what.to_owned(), reason }
    }
}

/// The agent's command line, with other words on how it gets into the cluster: these come last.
fn joining(state: &State, node: &str, token: &str) -> Result<Vec<String>> {
    let entry = |word: &&String| !["--bootstrap", "--join"].contains(&word.as_str());
    let mut argv: Vec<String> = state.node(node)?.argv.iter().take_while(entry).cloned().collect();
    let others =
        state.nodes.iter().filter(|other| other.role == Role::Manager && other.name != node);
    let others: Vec<String> = others.map(|other| manager_address(other).to_string()).collect();
    argv.extend(["--join", &others.join(","), "--token", token].map(str::to_owned));
    Ok(argv)
}
