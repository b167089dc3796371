//! Replicates the most recent output of each task (its *last lines*) to another worker, the *keeper*. New output is
//! sent once a second, in one acknowledged batch called a *round*. An idle task costs one `stat` and no traffic.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use cluster_model::TaskId;
use cluster_pb::dispatcher::v1 as pb;
use cluster_runtime::logs::{
    LogFileFingerprint, LogFilePosition, LogFiles, MAX_RECORD_BYTES, parse_records,
};
use cluster_runtime::{LogLine, OutputStream};
use cluster_volume::replication::protocol::{PeerConnection, PeerDialer, PeerWorker};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufWriter};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::{ACK, LastLinesMessage, MAX_TASK_BYTES, MAX_TASKS, PEER_TIMEOUT, PREAMBLE};
use crate::assignments::AssignmentTable;

const SEND_INTERVAL: Duration = Duration::from_secs(1);
/// Delay after a failed round.
const RETRY_DELAY: Duration = Duration::from_secs(4);
/// Maximum bytes sent for one task in one round: about 16 KiB, and enough for the longest record.
const MAX_ROUND_BYTES: usize = MAX_RECORD_BYTES;
/// Maximum age of a connection. Connections pass through the worker's traffic process, and after an upgrade the old
/// traffic process cannot exit until they have closed.
const MAX_CONNECTION_AGE: Duration = Duration::from_secs(10);
/// An idle node still contacts its keeper this often, because the keeper drops a node's lines after a day without
/// contact.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3600);
const GAP_MARKER: &str =
    "[cluster] output is missing here: it came too fast to be kept on a second node";

/// The tasks whose last lines are replicated, and the keeper that receives them.
#[derive(Default)]
pub struct LastLinesConfig {
    keeper: watch::Sender<pb::Keeper>,
    pub(super) tasks: watch::Sender<Arc<BTreeSet<TaskId>>>,
}

impl LastLinesConfig {
    pub fn set_keeper(&self, keeper: pb::Keeper) {
        self.keeper
            .send_if_modified(|current| std::mem::replace(current, keeper.clone()) != keeper);
    }

    pub fn set_tasks(&self, table: &AssignmentTable) {
        // The log option `keep_off` forbids sending the task's logs to other hosts.
        let tasks = table.tasks.values().filter(|task| !task.spec.container.options.log.keep_off);
        self.tasks.send_replace(Arc::new(tasks.take(MAX_TASKS).map(|task| task.task).collect()));
    }
}

/// Replicates last lines to the current keeper. Never returns.
pub async fn run(
    config: &LastLinesConfig,
    dialer: &dyn PeerDialer,
    log_files: impl Fn(TaskId) -> Option<LogFiles>,
) {
    let mut keeper_updates = config.keeper.subscribe();
    loop {
        let pb::Keeper { node_id, address, mesh_port, .. } =
            keeper_updates.borrow_and_update().clone();
        let keeper = PeerWorker { node_id, address, mesh_port };
        let send = async {
            loop {
                let mut state = SenderState::default();
                let error = loop {
                    sleep(SEND_INTERVAL).await;
                    let tasks = config.tasks.borrow().clone();
                    let files = tasks.iter().filter_map(|task| Some((*task, log_files(*task)?)));
                    let round = state.send_round(dialer, &keeper, &tasks, files.collect());
                    if let Err(error) = timeout(PEER_TIMEOUT, round).await.unwrap_or_else(timed_out)
                    {
                        break error;
                    }
                };
                tracing::debug!(node_id = keeper.node_id, %error, "failed to send last lines");
                sleep(RETRY_DELAY).await;
            }
        };
        tokio::select! {
            // Cannot fail: the channel's sender lives as long as `config`.
            _ = keeper_updates.changed() => {}
            () = send, if !keeper.node_id.is_empty() => {}
        }
    }
}

fn timed_out(elapsed: tokio::time::error::Elapsed) -> io::Result<()> {
    Err(elapsed.into())
}

/// Tracks the data that was sent to the keeper.
#[derive(Default)]
struct SenderState {
    positions: HashMap<TaskId, SentPosition>,
    /// When the task list was last sent.
    task_list_sent_at: Option<Instant>,
    /// The open connection, and the time when it was opened.
    connection: Option<(BufWriter<Box<dyn PeerConnection>>, Instant)>,
}

/// The position up to which a task's log was sent.
#[derive(Clone, Copy)]
struct SentPosition {
    fingerprint: LogFileFingerprint,
    position: LogFilePosition,
}

impl SenderState {
    async fn send_round(
        &mut self,
        dialer: &dyn PeerDialer,
        keeper: &PeerWorker,
        tasks: &BTreeSet<TaskId>,
        files: Vec<(TaskId, LogFiles)>,
    ) -> io::Result<()> {
        if let Some((mut old, _)) =
            self.connection.take_if(|conn| conn.1.elapsed() > MAX_CONNECTION_AGE)
        {
            let _ = old.shutdown().await;
        }
        let with_fingerprint =
            |(task, files): (TaskId, LogFiles)| Some((task, files.fingerprint()?, files));
        let read_fingerprints =
            move || files.into_iter().filter_map(with_fingerprint).collect::<Vec<_>>();
        let mut changed = cluster_daemon::run_blocking(read_fingerprints).await?;
        changed.retain(|(task, fingerprint, _)| match self.positions.get(task) {
            Some(sent) => sent.fingerprint != *fingerprint,
            None => !fingerprint.is_file_empty(),
        });
        let tracked_count = self.positions.len();
        self.positions.retain(|task, _| tasks.contains(task));
        let keepalive_due = tracked_count > 0
            && self.task_list_sent_at.is_some_and(|at| at.elapsed() > KEEPALIVE_INTERVAL);
        let must_send_task_list = keepalive_due || self.positions.len() < tracked_count;
        if changed.is_empty() && !must_send_task_list {
            return Ok(());
        }
        let (stream, _) = match &mut self.connection {
            Some(open) => open,
            None => {
                let mut stream = BufWriter::new(dialer.connect(keeper).await?);
                stream.write_all(PREAMBLE.as_bytes()).await?;
                self.connection.insert((stream, Instant::now()))
            }
        };
        if must_send_task_list || self.task_list_sent_at.is_none() {
            LastLinesMessage::Tasks(tasks.iter().map(ToString::to_string).collect())
                .write(stream)
                .await?;
            self.task_list_sent_at = Some(Instant::now());
        }
        for (task, fingerprint, files) in changed {
            let after = self.positions.get(&task).map(|sent| sent.position);
            // An unreadable log must not block the logs of other tasks.
            let Ok((records, position)) =
                cluster_daemon::run_blocking(move || read_new_records(&files, after)).await?
            else {
                continue;
            };
            let (fresh, bytes) = (after.is_none(), records.len());
            LastLinesMessage::Records { task: task.to_string(), replace: fresh, bytes }
                .write(stream)
                .await?;
            stream.write_all(&records).await?;
            self.positions.insert(task, SentPosition { fingerprint, position });
        }
        LastLinesMessage::Done.write(stream).await?;
        stream.flush().await?;
        match stream.read_u8().await? {
            ACK => Ok(()),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }
}

/// Returns the newest records after a position, and their end position. Prepends a gap marker if records were skipped.
fn read_new_records(
    files: &LogFiles,
    after: Option<LogFilePosition>,
) -> io::Result<(Vec<u8>, LogFilePosition)> {
    let mut reader = files.open()?;
    let is_found = after.map(|after| reader.seek(after)).transpose()?;
    let limit = if after.is_some() { MAX_ROUND_BYTES } else { MAX_TASK_BYTES };
    let skipped = reader.seek_to_last_bytes(limit as u64)?;
    let mut bytes = Vec::new();
    while let Some(chunk) = reader.read()? {
        bytes.extend(chunk);
    }
    let mut records = Vec::new();
    if is_found.is_some_and(|is_found| !is_found || skipped > 0)
        && let Some(first) = parse_records(&bytes).next()
    {
        let (unix_nanos, stream) = (first.unix_nanos, OutputStream::Stderr);
        LogLine { unix_nanos, stream, text: GAP_MARKER.into(), partial: false }
            .encode(&mut records);
    }
    records.append(&mut bytes);
    Ok((records, reader.position()?))
}
