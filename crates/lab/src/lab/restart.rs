//! Restarts a whole lab after its nodes were powered off or the host was rebooted.
//!
//! A reboot destroys processes, namespaces and cgroups, and with them all partitions and link shaping. The nodes'
//! directories survive. The restart is idempotent, so it can be retried after a partial failure, such as a port that
//! another process has taken.

use std::time::Duration;

use super::Lab;
use crate::error::{LabError, Result};
use crate::mount_table::is_mount_point;
use crate::netns::CLIENT;
use crate::node::NodeDriver;
use crate::port_forward;
use crate::state::{LabNode, LabState};
use crate::teardown;

impl Lab {
    /// Powers on every stopped node with its existing data, and restarts the agents (manager and worker daemons) that
    /// have exited. Returns the names of the affected nodes.
    pub fn start_all(&self) -> Result<Vec<String>> {
        self.update_without_network_check(|driver, state| {
            self.restore_network(driver, state)?;
            let names: Vec<String> = state.nodes.iter().map(|node| node.name.clone()).collect();
            let mut started = Vec::new();
            for name in names {
                if state.node(&name)?.running_init().is_none() {
                    self.power_on(driver, state, &name)?;
                } else if !restart_if_exited(driver, &name)? {
                    continue;
                }
                started.push(name);
            }
            port_forward::restart_dead_port_forwarders(driver, state)?;
            Ok(started)
        })
    }

    /// Restarts the agent of a running node if it has exited, without waiting for it.
    pub fn restart_exited_agent(&self, node: &str) -> Result<()> {
        self.require_running(node)?;
        self.with_driver(|driver| restart_if_exited(driver, node)).map(|_| ())
    }

    /// Ensures that the lab's switch exists and that the managers' ports are forwarded to the host.
    pub(super) fn restore_network(
        &self,
        driver: &NodeDriver<'_>,
        state: &mut LabState,
    ) -> Result<()> {
        if !driver.switch.exists() {
            self.recreate_network(driver, state)?;
        }
        port_forward::restore_manager_forwarder(driver, state)
    }

    /// Recreates the lab's network after a host reboot.
    fn recreate_network(&self, driver: &NodeDriver<'_>, state: &mut LabState) -> Result<()> {
        if !state.complete {
            return Err(LabError::Incomplete { name: self.name.clone() });
        }
        let has_lost_disk = |node: &LabNode| {
            state.disk_size(node.role).is_some()
                && !is_mount_point(&driver.paths.data_dir(&node.name))
        };
        if state.nodes.iter().any(has_lost_disk) {
            return Err(LabError::DisksLost { name: self.name.clone() });
        }
        teardown::stop_processes_and_network(self, Some(state))?;
        state.nodes.iter_mut().for_each(|node| node.init = None);
        state.forwarders.clear();
        // The reboot removed all network partitions and link shaping.
        state.partitions.clear();
        state.shaping_rules.clear();
        state.relays.clear();
        driver.switch.create()?;
        driver.switch.attach(CLIENT, state.client, &state.client_interfaces())
    }
}

/// Restarts the node's daemon if it has exited. Returns whether it was restarted.
fn restart_if_exited(driver: &NodeDriver<'_>, node: &str) -> Result<bool> {
    let exited = driver.agent_exit_status(node).is_some();
    if exited {
        driver.start_agent_until_exit(node, Duration::ZERO)?;
    }
    Ok(exited)
}
