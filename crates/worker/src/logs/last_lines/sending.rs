//! Sends this node's keeper, each second, what its tasks wrote. A quiet task costs one `stat`, and nothing is sent.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use cluster_model::TaskId;
use cluster_pb::dispatcher::v1 as pb;
use cluster_runtime::logs::{LogFiles, MAX_RECORD, Position, Stamp, records};
use cluster_runtime::{LogLine, OutputStream};
use cluster_volume::replication::protocol::{Connection, Dialer, Peer};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufWriter};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::{CONFIRMED, Note, OPENING, PATIENCE, TASK_BYTES_MAX, TASKS_MAX};
use crate::assignments::Table;

const PERIOD: Duration = Duration::from_secs(1);
/// After a round that failed.
const RETRY: Duration = Duration::from_secs(4);
/// Of one task in one round: 16 KiB, and room for the longest record.
const ROUND_BYTES_MAX: usize = MAX_RECORD;
/// A traffic process that is replaced waits for its connections.
const CONNECTION_LIFE: Duration = Duration::from_secs(10);
/// The keeper forgets a node that it has not heard for a day.
const SIGN_OF_LIFE: Duration = Duration::from_secs(3600);
const GAP: &str = "[cluster] output is missing here: it came too fast to be kept on a second node";

/// What is to be sent, and where.
#[derive(Default)]
pub struct Orders {
    keeper: watch::Sender<pb::Keeper>,
    pub(super) tasks: watch::Sender<Arc<BTreeSet<TaskId>>>,
}

impl Orders {
    pub fn set_keeper(&self, keeper: pb::Keeper) {
        self.keeper.send_if_modified(|known| std::mem::replace(known, keeper.clone()) != keeper);
    }

    pub fn follow(&self, table: &Table) {
        let tasks = table.tasks.values().filter(|task| !task.spec.container.options.log.keep_off);
        self.tasks.send_replace(Arc::new(tasks.take(TASKS_MAX).map(|task| task.task).collect()));
    }
}

/// Does not end.
pub async fn run(
    orders: &Orders,
    dialer: &dyn Dialer,
    files_of: impl Fn(TaskId) -> Option<LogFiles>,
) {
    let mut keepers = orders.keeper.subscribe();
    loop {
        let pb::Keeper { node_id, address, mesh_port, .. } = keepers.borrow_and_update().clone();
        let keeper = Peer { node_id, address, mesh_port };
        let send = async {
            loop {
                let mut sent = Sent::default();
                let error = loop {
                    sleep(PERIOD).await;
                    let tasks = orders.tasks.borrow().clone();
                    let files = tasks.iter().filter_map(|task| Some((*task, files_of(*task)?)));
                    let round = sent.round(dialer, &keeper, &tasks, files.collect());
                    if let Err(error) = timeout(PATIENCE, round).await.unwrap_or_else(late) {
                        break error;
                    }
                };
                tracing::debug!(node_id = keeper.node_id, %error, "last lines were not sent");
                sleep(RETRY).await;
            }
        };
        tokio::select! {
            // The sender lives as long as `orders`.
            _ = keepers.changed() => {}
            () = send, if !keeper.node_id.is_empty() => {}
        }
    }
}

fn late(elapsed: tokio::time::error::Elapsed) -> io::Result<()> {
    Err(elapsed.into())
}

/// What the keeper has.
#[derive(Default)]
struct Sent {
    places: HashMap<TaskId, Place>,
    /// When it was last told which tasks there are.
    listed: Option<Instant>,
    /// With the moment when it was opened.
    connection: Option<(BufWriter<Box<dyn Connection>>, Instant)>,
}

/// How far a task's log was sent.
#[derive(Clone, Copy)]
struct Place {
    stamp: Stamp,
    position: Position,
}

impl Sent {
    async fn round(
        &mut self,
        dialer: &dyn Dialer,
        keeper: &Peer,
        tasks: &BTreeSet<TaskId>,
        files: Vec<(TaskId, LogFiles)>,
    ) -> io::Result<()> {
        if let Some((mut old, _)) = self.connection.take_if(|it| it.1.elapsed() > CONNECTION_LIFE) {
            let _ = old.shutdown().await;
        }
        let stamp = |(task, files): (TaskId, LogFiles)| Some((task, files.stamp()?, files));
        let stamps = move || files.into_iter().filter_map(stamp).collect::<Vec<_>>();
        let mut written = cluster_daemon::blocking(stamps).await?;
        written.retain(|(task, stamp, _)| match self.places.get(task) {
            Some(place) => place.stamp != *stamp,
            None => !stamp.is_of_empty_file(),
        });
        let known = self.places.len();
        self.places.retain(|task, _| tasks.contains(task));
        let is_due = known > 0 && self.listed.is_some_and(|at| at.elapsed() > SIGN_OF_LIFE);
        let must_list = is_due || self.places.len() < known;
        if written.is_empty() && !must_list {
            return Ok(());
        }
        let (stream, _) = match &mut self.connection {
            Some(open) => open,
            None => {
                let mut stream = BufWriter::new(dialer.connect(keeper).await?);
                stream.write_all(OPENING.as_bytes()).await?;
                self.connection.insert((stream, Instant::now()))
            }
        };
        if must_list || self.listed.is_none() {
            Note::Tasks(tasks.iter().map(ToString::to_string).collect()).write(stream).await?;
            self.listed = Some(Instant::now());
        }
        for (task, stamp, files) in written {
            let after = self.places.get(&task).map(|place| place.position);
            // A log that cannot be read must not hold up the others.
            let Ok((records, position)) =
                cluster_daemon::blocking(move || news(&files, after)).await?
            else {
                continue;
            };
            let (fresh, bytes) = (after.is_none(), records.len());
            Note::Records { task: task.to_string(), fresh, bytes }.write(stream).await?;
            stream.write_all(&records).await?;
            self.places.insert(task, Place { stamp, position });
        }
        Note::Done.write(stream).await?;
        stream.flush().await?;
        match stream.read_u8().await? {
            CONFIRMED => Ok(()),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }
}

/// The newest records behind a position, and where they end. A line says so if others lie between.
fn news(files: &LogFiles, after: Option<Position>) -> io::Result<(Vec<u8>, Position)> {
    let mut reader = files.open()?;
    let is_found = after.map(|after| reader.seek(after)).transpose()?;
    let most = if after.is_some() { ROUND_BYTES_MAX } else { TASK_BYTES_MAX };
    let passed = reader.keep_last(most as u64)?;
    let mut bytes = Vec::new();
    while let Some(chunk) = reader.read()? {
        bytes.extend(chunk);
    }
    let mut marked = Vec::new();
    if is_found.is_some_and(|is_found| !is_found || passed > 0)
        && let Some(first) = records(&bytes).next()
    {
        let (unix_nanos, stream) = (first.unix_nanos, OutputStream::Stderr);
        LogLine { unix_nanos, stream, text: GAP.into(), partial: false }.encode(&mut marked);
    }
    marked.append(&mut bytes);
    Ok((marked, reader.position()?))
}
