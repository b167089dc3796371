//! The *keeper* is the worker that holds a replica of the most recent output (the *last lines*) of another node's
//! tasks. This module stores these lines in memory.
//!
//! Lines are indexed by the node id in the sender's certificate, and managers query by node and task. A node therefore
//! cannot forge lines for another node's tasks.

use std::collections::HashMap;
use std::io;
use std::sync::Mutex;
use std::time::Duration;

use cluster_daemon::lock;
use cluster_model::TaskId;
use tokio::io::{AsyncBufRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::{Instant, timeout};

use super::{ACK, LastLinesMessage, MAX_TASK_BYTES, PEER_TIMEOUT};

/// How long a node's lines are retained after its last message.
pub(super) const RETENTION: Duration = Duration::from_secs(24 * 3600);
/// Maximum size of the store, summed over all nodes.
pub(super) const MAX_STORE_BYTES: usize = 32 << 20;
/// Bytes charged for each task in addition to its records, so that the number of tasks is bounded too.
const TASK_OVERHEAD: usize = 1 << 10;

#[derive(Default)]
pub struct LastLinesStore(Mutex<HashMap<String, NodeLines>>);

struct NodeLines {
    last_seen: Instant,
    tasks: HashMap<TaskId, TaskLines>,
    bytes: usize,
}

struct TaskLines {
    updated_at: Instant,
    records: Box<[u8]>,
}

impl LastLinesStore {
    /// Returns the stored records of a task, in the log file format.
    pub fn get(&self, node_id: &str, task_id: &str) -> Option<Box<[u8]>> {
        let nodes = lock(&self.0);
        Some(nodes.get(node_id)?.tasks.get(&task_id.parse().ok()?)?.records.clone())
    }

    /// Serves a connection whose preamble has been read. `sender_id` is the node id that the mesh has authenticated.
    pub async fn receive(
        &self,
        sender_id: &str,
        stream: &mut (impl AsyncBufRead + AsyncWrite + Unpin),
    ) -> io::Result<()> {
        while let Some(message) = timeout(PEER_TIMEOUT, LastLinesMessage::read(stream)).await?? {
            match message {
                LastLinesMessage::Tasks(tasks) => self.retain_tasks(sender_id, &tasks),
                LastLinesMessage::Records { task, replace: fresh, bytes } => {
                    let task = task.parse().ok().filter(|_| bytes <= MAX_TASK_BYTES);
                    let task = task.ok_or(io::ErrorKind::InvalidData)?;
                    let mut records = vec![0; bytes];
                    timeout(PEER_TIMEOUT, stream.read_exact(&mut records)).await??;
                    self.add_records(sender_id, task, fresh, &records);
                }
                LastLinesMessage::Done => {
                    timeout(PEER_TIMEOUT, stream.write_u8(ACK)).await??;
                    stream.flush().await?;
                }
            }
        }
        Ok(())
    }

    /// Periodically drops the lines of nodes that have sent nothing for a day. Never returns.
    pub async fn run_expiry(&self) {
        loop {
            tokio::time::sleep(Duration::from_secs(60)).await;
            lock(&self.0).retain(|_, node| node.last_seen.elapsed() < RETENTION);
        }
    }

    fn retain_tasks(&self, sender_id: &str, tasks: &[String]) {
        let mut nodes = lock(&self.0);
        let Some(node) = nodes.get_mut(sender_id) else { return };
        let mut previous = std::mem::take(&mut node.tasks);
        let listed = tasks.iter().filter_map(|task| previous.remove_entry(&task.parse().ok()?));
        node.tasks = listed.collect();
        node.bytes = node.tasks.values().map(TaskLines::bytes).sum();
        node.last_seen = Instant::now();
    }

    pub(super) fn add_records(
        &self,
        sender_id: &str,
        task: TaskId,
        replace: bool,
        new_records: &[u8],
    ) {
        let (mut nodes, now) = (lock(&self.0), Instant::now());
        let empty = || NodeLines { last_seen: now, tasks: HashMap::new(), bytes: 0 };
        let node = nodes.entry(sender_id.to_owned()).or_insert_with(empty);
        let old = node.remove(task).filter(|_| !replace).map(|old| old.records).unwrap_or_default();
        let entry = TaskLines {
            updated_at: now,
            records: newest_records(&[&old, new_records].concat()).into(),
        };
        node.bytes += entry.bytes();
        node.tasks.insert(task, entry);
        node.last_seen = now;
        // Evict from the node that uses the most memory, so that a noisy node cannot displace the others.
        while nodes.values().map(|node| node.bytes).sum::<usize>() > MAX_STORE_BYTES
            && let Some(largest) = nodes.values_mut().max_by_key(|node| node.bytes)
            && let Some((&oldest, _)) = largest.tasks.iter().min_by_key(|(_, task)| task.updated_at)
        {
            largest.remove(oldest);
        }
    }
}

impl NodeLines {
    fn remove(&mut self, task: TaskId) -> Option<TaskLines> {
        self.tasks.remove(&task).inspect(|task| self.bytes -= task.bytes())
    }
}

impl TaskLines {
    fn bytes(&self) -> usize {
        self.records.len() + TASK_OVERHEAD
    }
}

/// Returns the newest complete records that fit into the per-task limit.
fn newest_records(records: &[u8]) -> &[u8] {
    let Some(start) = records.len().checked_sub(MAX_TASK_BYTES + 1) else { return records };
    records[start..].splitn(2, |byte| *byte == b'\n').nth(1).unwrap_or_default()
}
