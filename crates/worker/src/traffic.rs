//! Serves published ports and DNS for tasks from a separate process, so that connections and name resolution continue
//! while the worker restarts, is upgraded, or crashes.
//!
//! ```text
//! worker ── socket in its run directory ── traffic process ── clients, other workers, DNS queries of tasks
//! ```
//!
//! [`TrafficHandle`] is the worker's side. [`process`] is the traffic process, which knows nothing about specs or
//! managers. See [`crate::companion`] for how the process is started, supervised and replaced.

mod messages;
pub mod process;

use std::collections::{BTreeSet, HashSet};
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use cluster_network::Endpoints;
use cluster_network::dns::DnsDirectory;
use cluster_network::mesh::{HostPort, HostPortError};

use crate::companion::{self, Companion};
use crate::node::{ContainerDns, LoadBalancers};
pub use messages::TrafficSettings;
use messages::{TrafficKind, TrafficReply, TrafficRequest};

/// The worker's handle to the traffic process. Clones share the same connection.
#[derive(Clone)]
pub struct TrafficHandle(Arc<Companion<TrafficKind>>);

impl TrafficHandle {
    /// Connects to the running traffic process, or starts one.
    pub async fn start(run_dir: &Path, settings: TrafficSettings) -> anyhow::Result<Self> {
        Ok(Self(Arc::new(Companion::start(run_dir, settings).await?)))
    }

    /// Restarts the process whenever it exits. Never returns.
    pub async fn supervise(&self) {
        self.0.supervise().await;
    }
}

#[async_trait]
impl LoadBalancers for TrafficHandle {
    async fn apply(&self, endpoints: Arc<Endpoints>) -> u64 {
        let version = endpoints.version;
        match self.0.apply(TrafficRequest::SetEndpoints(endpoints)).await {
            Some(TrafficReply::Version(applied)) => applied,
            _ => version,
        }
    }

    async fn next_busy_services(&self, known: &BTreeSet<String>) -> BTreeSet<String> {
        let request = TrafficRequest::WaitBusyServices { known: known.clone() };
        loop {
            match self.0.request_with_retry(&request).await {
                Some(TrafficReply::Services(busy)) => return busy,
                // The process is of another release, and has yet to be replaced.
                _ => self.0.exited().await,
            }
        }
    }

    async fn register_local_task(&self, task: &str, ip: Ipv4Addr, default_port: u16) {
        let default_port = Some(default_port);
        self.0.apply(TrafficRequest::SetLocal { task: task.to_owned(), ip, default_port }).await;
    }

    async fn unregister_local_task(&self, task: &str) {
        self.0.apply(TrafficRequest::RemoveLocal { task: task.to_owned() }).await;
    }

    async fn retain_local_tasks(&self, tasks: &HashSet<String>) {
        self.0.apply(TrafficRequest::KeepLocal { tasks: tasks.clone() }).await;
    }

    async fn unanswered_connections(&self, task: &str) -> usize {
        let replies =
            self.0.broadcast(&TrafficRequest::CountUnanswered { task: task.to_owned() }).await;
        let count = |reply| if let TrafficReply::Count(count) = reply { count } else { 0 };
        replies.into_iter().map(count).sum()
    }

    async fn open_host_ports(
        &self,
        task: &str,
        ports: &[HostPort],
        keep_retrying: bool,
    ) -> Result<(), HostPortError> {
        let request = TrafficRequest::OpenHost {
            task: task.to_owned(),
            ports: ports.to_vec(),
            keep_retrying,
        };
        if let Some(TrafficReply::PortTaken(error)) = self.0.request_with_retry(&request).await {
            return Err(error);
        }
        self.0.record(&request);
        Ok(())
    }

    async fn close_host_ports(&self, task: &str) {
        // This also closes ports that a previous worker process opened.
        self.0.apply(TrafficRequest::CloseHost { task: task.to_owned() }).await;
    }

    async fn wait_drained(&self, task: &str) {
        self.0.broadcast(&TrafficRequest::WaitDrained { task: task.to_owned() }).await;
    }

    async fn wait_requests_drained(&self, task: &str) {
        self.0.broadcast(&TrafficRequest::WaitRequestsDrained { task: task.to_owned() }).await;
    }

    async fn remove_nodes(&self, nodes: &HashSet<String>) {
        self.0.apply(TrafficRequest::SetRemovedNodes { nodes: nodes.clone() }).await;
    }
}

#[async_trait]
impl ContainerDns for TrafficHandle {
    async fn set_records(&self, directory: DnsDirectory) {
        let names = Arc::new(directory);
        let is_unchanged = self.0.with_desired(|desired| desired.names.as_ref() == Some(&names));
        if !is_unchanged {
            self.0.apply(TrafficRequest::SetNames(names)).await;
        }
    }
}

/// Stops the traffic processes of a stopped worker, which closes their connections. Returns how many processes it
/// stopped.
pub async fn stop(run_dir: &Path) -> usize {
    companion::stop_all::<TrafficKind>(run_dir).await
}

/// Returns the metrics of the current traffic process in Prometheus text format. A new process starts its counters at
/// zero.
pub async fn metrics(run_dir: &Path) -> anyhow::Result<String> {
    match companion::request::<TrafficKind>(run_dir, &TrafficRequest::Metrics).await? {
        TrafficReply::Metrics(text) => Ok(text),
        other => anyhow::bail!("the process replied with {other:?}"),
    }
}
