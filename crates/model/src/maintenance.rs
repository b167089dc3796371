//! The *maintenance record*, which names the one server that a command is replacing, upgrading or rebooting.
//!
//! The command runs in `clusterctl`, and renews the record. While the record is valid, no other such command can begin, and
//! the server's absence raises no alert. An expired record shows that the command was interrupted, and lets it resume.

use serde::{Deserialize, Serialize};

use crate::id::NodeId;
use crate::node::NodeAvailability;

/// Time for which a record is valid without a renewal.
pub const VALIDITY_MS: u64 = 20_000;
/// Time for which a worker may be silent while it is upgraded.
pub const UPGRADE_ALLOWANCE_MS: u64 = 60_000;
/// Time for which an installation may go on after its command was killed. It waits up to 15 minutes for the lock of dpkg.
const INSTALLATION_PERIOD_MS: u64 = 20 * 60_000;
/// Time after which a repeated command begins again instead of resuming.
const RESUME_PERIOD_MS: u64 = 24 * 3_600_000;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MaintenanceRecord {
    /// A random id of the process that holds the record.
    pub holder: u64,
    pub user: String,
    pub target: MaintenanceTarget,
    /// The availability of the worker before the command drained it.
    pub earlier_availability: NodeAvailability,
    /// The time at which the first run of the command began.
    pub started_at_ms: u64,
    pub deadline_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MaintenanceTarget {
    /// The command line that identifies the work, such as `node reboot --all`.
    pub command: String,
    pub server: String,
    pub worker: Option<NodeId>,
    pub manager: Option<NodeId>,
    /// Whether the worker restarts while its containers run on. It then has [`UPGRADE_ALLOWANCE_MS`].
    pub extends_lease: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MaintenanceChange {
    pub holder: u64,
    pub step: MaintenanceStep,
    pub at_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum MaintenanceStep {
    /// Creates the record, moves it to another server, or takes over an expired one.
    Hold(MaintenanceTarget),
    Renew,
    /// Removes the holder's own record, or an expired one.
    End,
}

impl MaintenanceRecord {
    pub fn is_valid(&self, now_ms: u64) -> bool {
        now_ms < self.deadline_ms
    }

    pub fn is_resumable(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.deadline_ms) < RESUME_PERIOD_MS
    }
}

impl crate::State {
    pub fn maintenance(&self) -> Option<&MaintenanceRecord> {
        self.tables.maintenance.as_deref()
    }

    /// Whether an upgrade may restart this worker now. An installation outlives an interrupted command.
    pub fn is_worker_being_upgraded(&self, node: NodeId, now_ms: u64) -> bool {
        self.maintenance().is_some_and(|MaintenanceRecord { target, deadline_ms, .. }| {
            target.extends_lease
                && target.worker == Some(node)
                && now_ms.saturating_sub(*deadline_ms) < INSTALLATION_PERIOD_MS
        })
    }

    /// Returns the server that a running command works on.
    pub fn server_in_maintenance(&self, now_ms: u64) -> Option<&MaintenanceTarget> {
        self.maintenance().filter(|record| record.is_valid(now_ms)).map(|record| &record.target)
    }
}
