//! The state that all connections of the proxy share.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use tokio::sync::{Notify, Semaphore};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::counters::StatusCounters;
use crate::limits::ProxyLimits;
use crate::memory::{self, AdmissionControl};
use crate::request::auth::BasicAuthenticator;
use crate::table::RoutingTable;
use crate::{ProxyBackends, access_log, lock, tls};

/// The proxy's configuration, limits and runtime state, which every connection refers to.
pub struct Shared {
    pub backends: Arc<dyn ProxyBackends>,
    /// The node name shown on error pages.
    pub node_name: String,
    pub limits: ProxyLimits,
    pub access_log_writer: Option<access_log::AccessLogWriter>,
    pub tls: tls::TlsSettings,
    pub authenticator: BasicAuthenticator,
    /// One permit for each request that waits for a task.
    pub queue_permits: Arc<Semaphore>,
    /// Notified when the first request begins to wait for a sleeping service.
    pub wake_requested: Notify,
    pub compressor_permits: Arc<Semaphore>,
    pub upload_budget: Arc<memory::UploadBudget>,
    /// Counts the requests that matched no route.
    pub unrouted_counters: StatusCounters,
    /// The source address of connections from this node's own tasks.
    pub local_tasks_address: Option<IpAddr>,
    /// Cancelled when the proxy's graceful shutdown begins.
    pub shutdown_token: CancellationToken,
    /// Whether graceful shutdown has begun. Unlike `shutdown_token`, this flag can be read without taking a lock.
    pub is_shutting_down: AtomicBool,
    pub table: Mutex<Arc<RoutingTable>>,
    /// Serializes rebuilds of the routing table. Requests never wait for this lock.
    pub config_lock: Mutex<()>,
    pub admission: Option<Mutex<AdmissionControl>>,
    pub listener_count: AtomicUsize,
    /// Tracks the running listeners and the open connections.
    pub task_tracker: TaskTracker,
}

impl Shared {
    pub fn table(&self) -> Arc<RoutingTable> {
        lock(&self.table).clone()
    }

    /// Whether there is enough memory for more connections and streams.
    pub fn has_free_memory(&self) -> bool {
        self.admission.as_ref().is_none_or(|admission| {
            let listeners = self.listener_count.load(Ordering::Relaxed);
            lock(admission).has_capacity(self.task_tracker.len().saturating_sub(listeners))
        })
    }

    pub fn is_shutting_down(&self) -> bool {
        self.is_shutting_down.load(Ordering::Acquire)
    }
}
