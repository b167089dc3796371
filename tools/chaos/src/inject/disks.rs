//! Reverts a full-disk fault and checks how the daemon handled it.

use std::time::Duration;

use cluster_lab::{NodeRole, NodeState};

use super::FaultInjector;
use crate::error::Result;

/// Number of log lines that are searched for the reason why a daemon stopped.
const LOG_TAIL_LINES: usize = 40;
const MIN_UPTIME: Duration = Duration::from_secs(2);

impl FaultInjector<'_> {
    /// Frees the disk space. A manager is allowed to have stopped, provided that it logged the reason.
    pub(super) fn free_disk(&mut self, node: &str) -> Result<String> {
        let status = self.lab.status()?.into_iter().find(|row| row.name == node);
        let stopped = status.is_some_and(|row| row.state == NodeState::AgentDown);
        self.lab.restore_disk_size(node)?;
        if !stopped {
            return Ok("disk space is freed; its daemon kept running".to_owned());
        }
        let tail = self.log_tail(node, LOG_TAIL_LINES).to_lowercase();
        if !tail.contains("no space") {
            self.add_violation(
                "silent-stop",
                format!("{node} stopped on a full disk without saying so"),
            );
        }
        if self.role(node) == NodeRole::Worker {
            self.add_violation("stopped", format!("{node}: a worker ends where its disk is full"));
        }
        if let Some(exit_status) = self.lab.start_agent_until_exit(node, MIN_UPTIME)? {
            let detail = format!("{node} does not start although its disk has room: {exit_status}");
            self.add_violation("stopped", detail);
        }
        Ok("disk space is freed; its daemon had stopped and is restarted".to_owned())
    }
}
