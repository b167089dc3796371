//! Tracks the containers that run on this host.

use std::collections::HashSet;
use std::net::{Ipv4Addr, SocketAddr};

use tokio_util::sync::CancellationToken;

use super::BackendTable;

#[derive(Debug, Clone)]
pub(super) struct LocalTask {
    pub ip: Ipv4Addr,
    /// The port to use when an HTTP route specifies port 0.
    default_port: Option<u16>,
    pub abort: CancellationToken,
    /// Number of connections that the container closed without replying to the client's last bytes.
    unanswered: usize,
}

impl BackendTable {
    pub fn register_container(&mut self, task_id: &str, ip: Ipv4Addr) {
        let is_unchanged = self.local_tasks.get(task_id).is_some_and(|task| task.ip == ip);
        if !is_unchanged {
            self.unregister_container(task_id);
            let abort = self.stop.child_token();
            let task = LocalTask { ip, default_port: None, abort, unanswered: 0 };
            self.local_tasks.insert(task_id.to_owned(), task);
        }
    }

    pub fn set_default_port(&mut self, task_id: &str, port: u16) {
        if let Some(task) = self.local_tasks.get_mut(task_id) {
            task.default_port = Some(port);
        }
    }

    /// Returns the address of a local container's port. Port 0 means its default port.
    pub fn local_addr(&self, task_id: &str, port: u16) -> Option<SocketAddr> {
        let task = self.local_tasks.get(task_id)?;
        Some((task.ip, if port == 0 { task.default_port? } else { port }).into())
    }

    /// Unregisters a container and aborts its remaining connections.
    pub fn unregister_container(&mut self, task_id: &str) {
        if let Some(task) = self.local_tasks.remove(task_id) {
            task.abort.cancel();
        }
    }

    pub fn retain_containers(&mut self, tasks: &HashSet<String>) {
        let removed = self.local_tasks.keys().filter(|task| !tasks.contains(*task));
        for task in removed.cloned().collect::<Vec<_>>() {
            self.unregister_container(&task);
        }
    }

    /// Records that the container closed a connection without replying to a request.
    pub fn record_unanswered(&mut self, task_id: &str) {
        if let Some(task) = self.local_tasks.get_mut(task_id) {
            task.unanswered += 1;
        }
    }

    pub fn unanswered_connections(&self, task_id: &str) -> usize {
        self.local_tasks.get(task_id).map_or(0, |task| task.unanswered)
    }

    pub fn local_ip(&self, task_id: &str) -> Option<Ipv4Addr> {
        self.local_tasks.get(task_id).map(|task| task.ip)
    }
}
