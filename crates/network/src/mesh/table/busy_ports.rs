//! Tracks the published ports that have clients. In a large cluster, a worker receives all backends only for these ports.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::BackendTable;
use crate::mesh::ports::ProtocolPort;

/// Time for which a port stays busy after its last new client.
const BUSY_PERIOD: Duration = Duration::from_secs(600);

impl BackendTable {
    /// Records a new client. Returns whether the port has just become busy.
    pub fn record_client(&mut self, port: ProtocolPort, now: Instant) -> bool {
        self.ports.get_mut(&port).is_some_and(|entry| entry.last_client_at.replace(now).is_none())
    }

    /// Ends the busy period of the ports without recent clients and open connections. Returns the ids of the services
    /// whose ports are still busy.
    pub fn update_busy_services(&mut self, now: Instant) -> BTreeSet<String> {
        let mut busy = BTreeSet::new();
        for entry in self.ports.values_mut() {
            let Some(last_client_at) = entry.last_client_at else { continue };
            let mut tasks = entry.backends.iter().map(|backend| &backend.task_id);
            if now < last_client_at + BUSY_PERIOD
                || tasks.any(|task| self.task_connections.contains_key(task))
            {
                busy.insert(entry.service_id.clone());
            } else {
                entry.last_client_at = None;
            }
        }
        busy
    }
}
