//! Fault injection: host, agent and network failures, and the recovery from each. The *agent* is a node's manager or
//! worker daemon.

use std::time::Duration;

use nix::sys::signal::Signal;

use super::Lab;
use crate::error::Result;
use crate::netns::CLIENT;
use crate::node::NodeDriver;
use crate::state::LabState;
use crate::switch::{LinkDirection, PartitionRule};

impl Lab {
    /// Simulates a power-off. The network is disconnected first, so that peers see no connection resets. Then the
    /// agent, shims and containers are killed at once. Succeeds if the node is already off.
    pub fn kill(&self, node: &str) -> Result<()> {
        self.update(|driver, state| {
            let init = state.node(node)?.init;
            driver.power_off(&state.name, node, init)?;
            crate::loop_devices::detach(&self.data_path(node));
            state.node_mut(node)?.init = None;
            Ok(())
        })
    }

    /// Powers the node on with its existing data. Succeeds if the node is already on.
    pub fn start(&self, node: &str) -> Result<()> {
        self.update_without_network_check(|driver, state| {
            if state.node(node)?.running_init().is_some() {
                return Ok(());
            }
            self.restore_network(driver, state)?;
            self.power_on(driver, state, node)
        })
    }

    pub(super) fn power_on(
        &self,
        driver: &NodeDriver<'_>,
        state: &mut LabState,
        node: &str,
    ) -> Result<()> {
        let old_init = state.node(node)?.init;
        driver.power_off(&state.name, node, old_init)?;
        let init = driver.power_on(state, node)?;
        state.node_mut(node)?.init = Some(init);
        if state.shaping_rules.iter().any(|rule| rule.node == node) {
            self.reconcile_relay(state, node)?;
        }
        Ok(())
    }

    /// Freezes every process of the node.
    pub fn pause(&self, node: &str) -> Result<()> {
        self.require_running(node)?;
        self.cgroups.set_frozen(&self.name, node, true)
    }

    /// Undoes [`Lab::pause`].
    pub fn resume(&self, node: &str) -> Result<()> {
        self.require_running(node)?;
        self.cgroups.set_frozen(&self.name, node, false)
    }

    /// Partitions the node from all peers by silently dropping its traffic.
    pub fn partition(&self, node: &str) -> Result<()> {
        self.add_partitions(vec![
            PartitionRule::Node { node: node.to_owned(), direction: LinkDirection::In },
            PartitionRule::Node { node: node.to_owned(), direction: LinkDirection::Out },
        ])
    }

    /// Drops the node's traffic in one direction only.
    pub fn partition_one_way(&self, node: &str, direction: LinkDirection) -> Result<()> {
        self.add_partitions(vec![PartitionRule::Node { node: node.to_owned(), direction }])
    }

    /// Drops the traffic from `from` to `to`. Either endpoint may be `client`.
    pub fn partition_link(&self, from: &str, to: &str) -> Result<()> {
        self.add_partitions(vec![PartitionRule::Link { from: from.to_owned(), to: to.to_owned() }])
    }

    fn add_partitions(&self, rules: Vec<PartitionRule>) -> Result<()> {
        self.update(|driver, state| {
            for rule in rules {
                let endpoints = match &rule {
                    PartitionRule::Node { node, .. } => vec![node],
                    PartitionRule::Link { from, to } => vec![from, to],
                };
                for endpoint in endpoints {
                    if endpoint != CLIENT {
                        state.node(endpoint)?;
                    }
                }
                state.partitions.push(rule);
            }
            state.partitions.sort();
            state.partitions.dedup();
            driver.switch.set_partitions(&state.partitions)
        })
    }

    /// Removes all partitions and all link shaping that involve the node.
    pub fn heal(&self, node: &str) -> Result<()> {
        self.update(|driver, state| {
            state.node(node)?;
            state.partitions.retain(|rule| !rule.involves(node));
            driver.switch.set_partitions(&state.partitions)?;
            self.remove_shaping(state, node)
        })
    }

    /// Sends SIGSTOP to the agent only. Its containers and shims keep running, and its sockets stay open.
    pub fn pause_agent(&self, node: &str) -> Result<()> {
        self.require_running(node)?;
        self.with_driver(|driver| driver.signal_agent(&self.name, node, Signal::SIGSTOP))
    }

    /// Undoes [`Lab::pause_agent`].
    pub fn resume_agent(&self, node: &str) -> Result<()> {
        self.require_running(node)?;
        self.with_driver(|driver| driver.signal_agent(&self.name, node, Signal::SIGCONT))
    }

    /// Sends SIGKILL to the agent only. Its shims and containers keep running.
    pub fn kill_agent(&self, node: &str) -> Result<()> {
        self.require_running(node)?;
        self.with_driver(|driver| driver.kill_agent(&self.name, node))
    }

    /// Starts the agent and waits up to `timeout` for it to exit. Returns its exit status, or `None` if it is still
    /// running.
    pub fn start_agent_until_exit(&self, node: &str, timeout: Duration) -> Result<Option<String>> {
        self.require_running(node)?;
        self.with_driver(|driver| driver.start_agent_until_exit(node, timeout))
    }

    /// Starts the agent of a running node. Succeeds if the agent is already running.
    pub fn start_agent(&self, node: &str) -> Result<()> {
        self.require_running(node)?;
        self.with_driver(|driver| driver.start_agent(&self.name, node))
    }
}
