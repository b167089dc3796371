//! Decides when a worker that fails its checks is lost, so that the connections to it must be aborted.
//!
//! A busy worker can miss the timeout of every handshake while it still serves its established connections. A reply
//! to a ping on an established connection, the *probe*, therefore restarts the wait for the abort.
//!
//! *Limit:* the other worker closes the probe at its idle timeout, and when its mesh hands over to a new process. Only a
//! successful handshake can replace it.

use std::time::{Duration, Instant};

use cluster_daemon::lock;
use futures::FutureExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{NodePool, WorkerConnection};
use crate::mesh::core::MeshCore;
use crate::mesh::preamble::PING;

/// Tracks how long a node has been unresponsive.
#[derive(Default)]
pub(super) struct NodeOutage {
    /// The time of the first failed check since the node last replied.
    since: Option<Instant>,
    /// Whether the node's connections have already been aborted during this outage.
    has_aborted: bool,
}

impl NodeOutage {
    /// Records a failed check. Aborts the node's connections if it has not replied since an earlier failure that is at
    /// least `timeout` old.
    pub fn record_failure(&mut self, core: &MeshCore, pool: &NodePool, timeout: Duration) {
        let mut probe = lock(&pool.probe);
        probe.read_reply();
        probe.send_ping();
        let replied_at = probe.replied_at;
        drop(probe);
        match self.since {
            Some(since) if replied_at.is_none_or(|replied_at| replied_at <= since) => {
                if !self.has_aborted && since.elapsed() >= timeout {
                    self.has_aborted = true;
                    abort_connections(core, &pool.node_id);
                }
            }
            _ => *self = Self { since: Some(Instant::now()), has_aborted: false },
        }
    }
}

fn abort_connections(core: &MeshCore, node_id: &str) {
    tracing::info!(node_id, "worker is unresponsive; aborting its connections");
    core.counters.nodes_lost.add(1);
    core.table().abort_node_connections(node_id);
}

/// An established connection that is reserved for pings during an outage. These pings have no timeout of their own.
#[derive(Default)]
pub(super) struct OutageProbe {
    connection: Option<WorkerConnection>,
    awaits_reply: bool,
    /// The time at which the latest reply was read.
    replied_at: Option<Instant>,
}

impl OutageProbe {
    /// Takes a connection from `source` if the current one is missing, closed or expired.
    pub fn renew(&mut self, source: impl FnOnce() -> Option<WorkerConnection>) {
        self.read_reply();
        if self.connection.as_ref().is_none_or(|current| current.expires <= Instant::now())
            && let Some(connection) = source()
        {
            (self.connection, self.awaits_reply) = (Some(connection), false);
        }
    }

    /// Records the reply to the last ping if it has arrived, and discards a closed connection.
    fn read_reply(&mut self) {
        match self.connection.as_mut().and_then(|probe| probe.stream.read_u8().now_or_never()) {
            None => {}
            Some(Ok(_)) => (self.awaits_reply, self.replied_at) = (false, Some(Instant::now())),
            Some(Err(_)) => self.connection = None,
        }
    }

    /// Sends a ping unless one is unanswered. The socket's buffer is empty then, so the write does not wait.
    fn send_ping(&mut self) {
        let Some(probe) = self.connection.as_mut().filter(|_| !self.awaits_reply) else { return };
        let send = async {
            probe.stream.write_all(&PING).await?;
            probe.stream.flush().await
        };
        match send.now_or_never() {
            Some(Ok(())) => self.awaits_reply = true,
            _ => self.connection = None,
        }
    }
}
