//! Waits for restarted nodes to become ready. A node's *agent* is its manager or worker daemon.

use std::net::TcpStream;
use std::time::{Duration, Instant};

use super::Lab;
use crate::daemons::manager_address;
use crate::error::{LabError, Result};
use crate::init::format_exit_status;
use crate::readiness;
use crate::role::NodeRole;
use crate::state::{LabNode, LabState};

/// Delay between readiness probes. Each probe costs a process and a handshake.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// The exit code of a manager or worker that is no longer a member of its cluster.
const REMOVED_EXIT_CODE: i32 = 4;

/// The restarted nodes that did not become ready.
#[derive(Debug, Default)]
pub struct StartupReport {
    /// One error for each node whose agent exited, with the agent's last log line.
    pub exited: Vec<LabError>,
    /// Names of the nodes that neither became ready nor exited before the timeout.
    pub unresponsive: Vec<String>,
}

impl Lab {
    /// Waits up to `timeout` until each node is ready or its agent has exited.
    pub fn wait_for_startup(&self, nodes: &[String], timeout: Duration) -> Result<StartupReport> {
        let state = self.load()?;
        let deadline = Instant::now() + timeout;
        let mut report = StartupReport { exited: Vec::new(), unresponsive: nodes.to_vec() };
        loop {
            let mut waiting = Vec::new();
            for name in report.unresponsive {
                if let Some(status) = self.agent_exit_status(&name)? {
                    // The daemons log the reason for their exit as their last line.
                    let last_line = self.paths.log_tail(&name, 1);
                    let reason = last_line.strip_prefix("error: ").unwrap_or(&last_line).to_owned();
                    // A manager that learns of its removal while it is running shuts down gracefully, with code 0.
                    let is_manager = matches!(state.node(&name)?.role, NodeRole::Manager);
                    let is_removed = status == format_exit_status(REMOVED_EXIT_CODE)
                        || (is_manager && status == format_exit_status(0));
                    report.exited.push(LabError::AgentExited {
                        node: name,
                        status,
                        reason,
                        is_removed,
                    });
                } else if !self.is_ready(&state, state.node(&name)?)? {
                    waiting.push(name);
                }
            }
            report.unresponsive = waiting;
            if report.unresponsive.is_empty() || Instant::now() >= deadline {
                return Ok(report);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Probes the node directly instead of querying the cluster. The cluster still reports the node's state from before
    /// the power-off until the node's heartbeat lease expires.
    fn is_ready(&self, state: &LabState, node: &LabNode) -> Result<bool> {
        match node.role {
            // A manager listens once it has loaded its state.
            NodeRole::Manager => {
                let address = manager_address(node);
                self.in_netns("client", move || {
                    TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).is_ok()
                })
            }
            // Listing a worker's images requires a response from the worker itself.
            NodeRole::Worker => {
                let program = state.helper_binary.display().to_string();
                let argv = [&program, "image", "ls", "--quiet", "--node", &node.name];
                Ok(readiness::run_as_client(self, &argv).is_ok())
            }
        }
    }
}
