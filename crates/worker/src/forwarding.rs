//! Sending the output of this node's tasks to log targets.
//!
//! *Flow*: each target has a [`sender`] of its own. It reads a [`batch`] from the log files, hands it over
//! ([`delivery`]) through a [`link`], and notes in its [`ledger`] how far it came. The files are the only buffer: a
//! batch that fails is read again. So no target can hold up a container or another target.
//!
//! *Guarantees*: each line arrives or is counted as lost, and the target is told of the loss. A batch arrives twice if
//! its answer is lost, or this process dies before it has noted the answer.
//!
//! Addresses and headers are in memory only, so a restarted worker goes on once it has reached a manager.

mod batch;
mod delivery;
mod ended;
mod http;
mod ledger;
mod link;
mod loki;
mod otlp;
mod outcome;
mod reader;
mod sender;
mod source;
mod syslog;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use cluster_daemon::blocking;
use cluster_model::TaskId;
use cluster_pb::dispatcher::v1 as pb;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::assignments::{Assignment, Table};
use crate::node::data_dir::DataDir;
use sender::Sender;
use source::Source;

type Assigned = BTreeMap<TaskId, Arc<Assignment>>;

/// What the session, the supervisors and the senders tell each other.
pub struct Forwarding {
    data: DataDir,
    node_name: String,
    /// None until a manager has sent them.
    orders: watch::Sender<Option<pb::LogOrders>>,
    assigned: watch::Sender<Assigned>,
    pub report: watch::Sender<pb::LogReport>,
}

struct Running {
    order: watch::Sender<pb::LogOrder>,
    stop: CancellationToken,
    task: AbortOnDropHandle<()>,
}

impl Forwarding {
    pub fn new(data: &DataDir, node_name: &str) -> Self {
        Self {
            data: data.clone(),
            node_name: node_name.to_owned(),
            orders: watch::Sender::default(),
            assigned: watch::Sender::default(),
            report: watch::Sender::default(),
        }
    }

    /// The first orders of a session also have the report sent to its manager.
    pub fn follow(&self, orders: pb::LogOrders) {
        self.orders.send_replace(Some(orders));
        self.report.send_if_modified(|report| !report.targets.is_empty());
    }

    pub fn assign(&self, table: &Table) {
        self.assigned.send_replace(table.tasks.clone());
    }

    /// Before a task's container is removed: keeps its log for the targets that may not have all of it.
    pub async fn keep_log(&self, task: TaskId, assignment: Option<&Assignment>) {
        let source = assignment.and_then(|assignment| Source::of(assignment, &self.node_name));
        let data = self.data.clone();
        if let Ok(Err(error)) = blocking(move || ended::keep(&data, task, source.as_ref())).await {
            tracing::warn!(%error, "the last lines of a task may not be forwarded");
        }
    }

    /// Runs a sender for each target. `listen` is the address of this node's published ports.
    pub async fn run(self: Arc<Self>, listen: IpAddr, stop: CancellationToken) {
        let own_address = if listen.is_unspecified() { Ipv4Addr::LOCALHOST.into() } else { listen };
        let mut orders = self.orders.subscribe();
        let mut running: BTreeMap<String, Running> = BTreeMap::new();
        loop {
            let wanted = orders.borrow_and_update().clone();
            if let Some(wanted) = wanted {
                self.arrange(&mut running, wanted.targets, own_address, &stop).await;
            }
            if stop.run_until_cancelled(orders.changed()).await.is_none() {
                break;
            }
        }
        for sender in running.into_values() {
            sender.finish().await;
        }
    }

    async fn arrange(
        self: &Arc<Self>,
        running: &mut BTreeMap<String, Running>,
        orders: Vec<pb::LogOrder>,
        own_address: IpAddr,
        stop: &CancellationToken,
    ) {
        let mut earlier = std::mem::take(running);
        let ids: Vec<u64> = orders.iter().map(|order| order.id).collect();
        for order in orders {
            // After a recovery from a snapshot, ids come again.
            let name = format!("{}-{}", order.id, order.created_at_ms);
            let sender = earlier.remove(&name).unwrap_or_else(|| {
                let (order, receiver) = watch::channel(order.clone());
                let folder = self.data.log_targets().join(&name);
                let (sender, stop) = (Sender::new(self, folder, own_address), stop.child_token());
                let task = tokio::spawn(sender.run(receiver, stop.clone()));
                Running { order, stop, task: AbortOnDropHandle::new(task) }
            });
            if *sender.order.borrow() != order {
                sender.order.send_replace(order);
            }
            running.insert(name, sender);
        }
        for sender in earlier.into_values() {
            sender.finish().await;
        }
        self.report.send_if_modified(|report| {
            report.targets.extract_if(.., |target| !ids.contains(&target.id)).count() > 0
        });
        let (all, kept): (_, Vec<_>) = (self.data.log_targets(), running.keys().cloned().collect());
        let _ = blocking(move || {
            let folders = std::fs::read_dir(all).into_iter().flatten().flatten();
            for gone in folders.filter(|it| kept.iter().all(|name| it.file_name() != **name)) {
                if let Err(error) = std::fs::remove_dir_all(gone.path()) {
                    tracing::warn!(%error, "the files of a removed log target stay behind");
                }
            }
        })
        .await;
    }
}

impl Running {
    async fn finish(self) {
        self.stop.cancel();
        if let Err(error) = self.task.await {
            tracing::error!(%error, "forwarding to a log target had failed");
        }
    }
}
