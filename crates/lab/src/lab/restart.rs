//! Bringing a whole lab back, after its nodes were switched off or the machine was.
//!
//! A reboot takes processes, namespaces and cgroups, and with them whatever was done to links; the nodes'
//! folders stay. What is there is left alone, so this may be asked for again when a part of it failed,
//! such as a port that somebody else has taken.

use std::time::Duration;

use super::Lab;
use crate::doors;
use crate::error::{Error, Result};
use crate::netns::CLIENT;
use crate::node::{Hall, is_mount_point};
use crate::state::{Node, State};
use crate::teardown;

impl Lab {
    /// Switches on every node that is off, with the data it had; returns their names.
    pub fn start_all(&self) -> Result<Vec<String>> {
        self.change_off(|hall, state| {
            self.restore_network(hall, state)?;
            let names: Vec<String> = state.nodes.iter().map(|node| node.name.clone()).collect();
            let mut started = Vec::new();
            for name in names {
                if state.node(&name)?.running().is_none() {
                    self.power_on(hall, state, &name)?;
                } else if !revive(hall, &name)? {
                    continue;
                }
                started.push(name);
            }
            doors::reexpose(hall, state)?;
            Ok(started)
        })
    }

    /// Starts the agent of a node that is on if it has ended, and does not wait for it.
    pub fn revive_agent(&self, node: &str) -> Result<()> {
        self.require_running(node)?;
        self.hall(|hall| revive(hall, node)).map(|_| ())
    }

    /// Sees to it that nodes have a network to be plugged into, and the machine a way to the managers.
    pub(super) fn restore_network(&self, hall: &Hall<'_>, state: &mut State) -> Result<()> {
        if !hall.switch.exists() {
            self.rewire(hall, state)?;
        }
        doors::reopen_managers(hall, state)
    }

    /// Lays the network anew after the machine has lost it.
    fn rewire(&self, hall: &Hall<'_>, state: &mut State) -> Result<()> {
        if !state.complete {
            return Err(Error::HalfBuilt { name: self.name.clone() });
        }
        let lost = |node: &Node| {
            state.own_disk(node.role).is_some() && !is_mount_point(&hall.folder.data(&node.name))
        };
        if state.nodes.iter().any(lost) {
            return Err(Error::DisksLost { name: self.name.clone() });
        }
        teardown::power_off(self, Some(state))?;
        state.nodes.iter_mut().for_each(|node| node.init = None);
        state.forwarders.clear();
        state.cuts.clear();
        state.shapes.clear();
        state.relays.clear();
        hall.switch.create()?;
        hall.switch.plug(CLIENT, state.client, &state.client_cards())
    }
}

/// Starts the agent if it has ended; returns whether it had.
fn revive(hall: &Hall<'_>, node: &str) -> Result<bool> {
    let ended = hall.agent_exit(node).is_some();
    if ended {
        hall.try_agent(node, Duration::ZERO)?;
    }
    Ok(ended)
}
