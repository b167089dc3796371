//! Forwards the output of this node's tasks to log targets: Loki, OTLP or syslog servers. A `pb::LogOrder` is the
//! configuration of one target.
//!
//! *Flow*: each target has its own [`sender`]. The sender reads a [`batch`] from the log files, delivers it
//! ([`delivery`]) through a [`client`], and records its progress in a [`checkpoint`]. The log files are the only
//! buffer: a failed batch is read again. A target therefore cannot block a container or another target.
//!
//! *Guarantees*: each line is either delivered or counted as lost, and the target is notified of the loss. A batch is
//! delivered twice if its response is lost, or if this process dies before it has recorded the response.
//!
//! Target addresses and headers are kept only in memory, so a restarted worker resumes once it has reached a manager.

mod batch;
mod checkpoint;
mod client;
mod delivery;
mod http;
mod loki;
mod otlp;
mod outcome;
mod reader;
mod retained;
mod sender;
mod source;
mod syslog;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use cluster_daemon::run_blocking;
use cluster_model::TaskId;
use cluster_pb::dispatcher::v1 as pb;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::assignments::{Assignment, AssignmentTable};
use crate::node::data_dir::DataDir;
use sender::TargetSender;
use source::SourceLabels;

type AssignedTasks = BTreeMap<TaskId, Arc<Assignment>>;

/// The log forwarding state that the session, the task supervisors and the senders share.
pub struct LogForwarder {
    data: DataDir,
    node_name: String,
    /// The configuration of all log targets, or `None` until a manager has sent it.
    configs: watch::Sender<Option<pb::LogOrders>>,
    assigned_tasks: watch::Sender<AssignedTasks>,
    /// The forwarding progress of each target, which the session sends to the managers.
    pub report: watch::Sender<pb::LogReport>,
}

struct SenderHandle {
    config: watch::Sender<pb::LogOrder>,
    stop: CancellationToken,
    task: AbortOnDropHandle<()>,
}

impl LogForwarder {
    pub fn new(data: &DataDir, node_name: &str) -> Self {
        Self {
            data: data.clone(),
            node_name: node_name.to_owned(),
            configs: watch::Sender::default(),
            assigned_tasks: watch::Sender::default(),
            report: watch::Sender::default(),
        }
    }

    /// Sets the log targets. Also triggers sending the current report, so that the manager of a new session receives
    /// it.
    pub fn set_targets(&self, configs: pb::LogOrders) {
        self.configs.send_replace(Some(configs));
        self.report.send_if_modified(|report| !report.targets.is_empty());
    }

    pub fn set_assignments(&self, table: &AssignmentTable) {
        self.assigned_tasks.send_replace(table.tasks.clone());
    }

    /// Retains a task's log for targets that may not have received all of it. Call this before removing the container.
    pub async fn retain_log(&self, task: TaskId, assignment: Option<&Assignment>) {
        let source = assignment
            .and_then(|assignment| SourceLabels::from_assignment(assignment, &self.node_name));
        let data = self.data.clone();
        if let Ok(Err(error)) =
            run_blocking(move || retained::retain_log(&data, task, source.as_ref())).await
        {
            tracing::warn!(%error, "failed to retain a task's log; its last lines may not be forwarded");
        }
    }

    /// Runs a sender for each target. `listen_ip` is the address of this node's published ports.
    pub async fn run(self: Arc<Self>, listen_ip: IpAddr, stop: CancellationToken) {
        let own_address =
            if listen_ip.is_unspecified() { Ipv4Addr::LOCALHOST.into() } else { listen_ip };
        let mut configs = self.configs.subscribe();
        let mut running: BTreeMap<String, SenderHandle> = BTreeMap::new();
        loop {
            let desired = configs.borrow_and_update().clone();
            if let Some(desired) = desired {
                self.reconcile_senders(&mut running, desired.targets, own_address, &stop).await;
            }
            if stop.run_until_cancelled(configs.changed()).await.is_none() {
                break;
            }
        }
        for sender in running.into_values() {
            sender.shut_down().await;
        }
    }

    async fn reconcile_senders(
        self: &Arc<Self>,
        running: &mut BTreeMap<String, SenderHandle>,
        configs: Vec<pb::LogOrder>,
        own_address: IpAddr,
        stop: &CancellationToken,
    ) {
        let mut previous = std::mem::take(running);
        let ids: Vec<u64> = configs.iter().map(|config| config.id).collect();
        for config in configs {
            // The directory name includes the target's creation time, because target IDs are reused after the cluster
            // is recovered from a snapshot.
            let dir_name = format!("{}-{}", config.id, config.created_at_ms);
            let sender = previous.remove(&dir_name).unwrap_or_else(|| {
                let (config, receiver) = watch::channel(config.clone());
                let dir = self.data.log_targets_dir().join(&dir_name);
                let (sender, stop) =
                    (TargetSender::new(self, dir, own_address), stop.child_token());
                let task = tokio::spawn(sender.run(receiver, stop.clone()));
                SenderHandle { config, stop, task: AbortOnDropHandle::new(task) }
            });
            if *sender.config.borrow() != config {
                sender.config.send_replace(config);
            }
            running.insert(dir_name, sender);
        }
        for sender in previous.into_values() {
            sender.shut_down().await;
        }
        self.report.send_if_modified(|report| {
            report.targets.extract_if(.., |target| !ids.contains(&target.id)).count() > 0
        });
        let (root, active): (_, Vec<_>) =
            (self.data.log_targets_dir(), running.keys().cloned().collect());
        let _ = run_blocking(move || {
            let dirs = std::fs::read_dir(root).into_iter().flatten().flatten();
            for stale in dirs.filter(|dir| active.iter().all(|name| dir.file_name() != **name)) {
                if let Err(error) = std::fs::remove_dir_all(stale.path()) {
                    tracing::warn!(%error, "failed to delete the files of a removed log target");
                }
            }
        })
        .await;
    }
}

impl SenderHandle {
    async fn shut_down(self) {
        self.stop.cancel();
        if let Err(error) = self.task.await {
            tracing::error!(%error, "the sender of a log target failed");
        }
    }
}
