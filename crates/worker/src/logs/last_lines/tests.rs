use std::io::Write as _;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use cluster_daemon::lock;
use cluster_model::TaskId;
use cluster_pb::dispatcher::v1 as pb;
use cluster_runtime::logs::{LogFiles, parse_records};
use cluster_runtime::{LogLine, OutputStream};
use cluster_volume::replication::protocol::{PeerConnection, PeerDialer, PeerWorker};
use tokio::io::BufReader;
use tokio::task::AbortHandle;
use tokio::time::sleep;

use super::keeper::{LastLinesStore, MAX_STORE_BYTES, RETENTION};
use super::sender::{self, LastLinesConfig};
use super::*;

const TASK: TaskId = TaskId(7);
/// Long enough for one round, in which the sender replicates new output to the worker that stores it (the keeper).
const ROUND_WAIT: Duration = Duration::from_millis(1500);

/// A sender node `a` with one task, and two keepers named `0` and `1`.
struct TestCluster {
    dir: tempfile::TempDir,
    config: LastLinesConfig,
    keepers: [Arc<LastLinesStore>; 2],
    is_partitioned: AtomicBool,
    connections: AtomicUsize,
    server_task: Mutex<Option<AbortHandle>>,
}

#[async_trait]
impl PeerDialer for TestCluster {
    async fn connect(&self, peer: &PeerWorker) -> io::Result<Box<dyn PeerConnection>> {
        if self.is_partitioned.load(Relaxed) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        self.connections.fetch_add(1, Relaxed);
        let store = self.keepers[peer.node_id.parse::<usize>().unwrap()].clone();
        let (client, server) = tokio::io::duplex(4096);
        let serving = tokio::spawn(async move {
            let (mut stream, mut preamble) = (BufReader::new(server), String::new());
            stream.read_line(&mut preamble).await.unwrap();
            assert_eq!(preamble, PREAMBLE);
            store.receive("a", &mut stream).await
        });
        *lock(&self.server_task) = Some(serving.abort_handle());
        Ok(Box::new(client))
    }
}

impl TestCluster {
    fn start() -> Arc<Self> {
        let cluster = Arc::new(Self {
            dir: tempfile::tempdir().unwrap(),
            config: LastLinesConfig::default(),
            keepers: Default::default(),
            is_partitioned: false.into(),
            connections: 0.into(),
            server_task: Mutex::default(),
        });
        cluster.config.tasks.send_replace(Arc::new([TASK].into()));
        cluster.set_keeper(0);
        let this = cluster.clone();
        tokio::spawn(async move {
            let files = |_| Some(LogFiles::new(this.dir.path()));
            tokio::join!(sender::run(&this.config, &*this, files), this.keepers[0].run_expiry())
        });
        cluster
    }

    fn set_keeper(&self, keeper: usize) {
        self.config.set_keeper(pb::Keeper { node_id: keeper.to_string(), ..Default::default() });
    }

    /// Appends a 100-byte record for each number, and waits for a round.
    async fn write(&self, numbers: std::ops::Range<u64>) {
        let mut bytes = Vec::new();
        for unix_nanos in numbers {
            let text = format!("{unix_nanos:<59}").into_bytes();
            LogLine { unix_nanos, stream: OutputStream::Stdout, text, partial: false }
                .encode(&mut bytes);
        }
        let path = self.dir.path().join("log");
        let file = std::fs::File::options().append(true).create(true).open(path);
        file.unwrap().write_all(&bytes).unwrap();
        sleep(ROUND_WAIT).await;
    }

    fn stored_lines(&self, keeper: usize) -> Vec<String> {
        let bytes = self.keepers[keeper].get("a", &TASK.to_string()).unwrap_or_default();
        parse_records(&bytes)
            .map(|record| String::from_utf8_lossy(record.text).trim().to_owned())
            .collect()
    }
}

#[tokio::test(start_paused = true)]
async fn lines_are_stored_once_across_failures_and_keeper_changes() {
    let cluster = TestCluster::start();
    cluster.write(1..3).await;
    std::fs::rename(cluster.dir.path().join("log"), cluster.dir.path().join("log.1")).unwrap();
    cluster.write(3..4).await;
    assert_eq!(cluster.stored_lines(0), ["1", "2", "3"]);
    cluster.is_partitioned.store(true, Relaxed);
    lock(&cluster.server_task).take().unwrap().abort();
    cluster.write(4..5).await;
    assert_eq!(cluster.stored_lines(0).len(), 3);
    cluster.is_partitioned.store(false, Relaxed);
    sleep(4 * ROUND_WAIT).await;
    assert_eq!(cluster.stored_lines(0), ["1", "2", "3", "4"]);
    cluster.set_keeper(1);
    sleep(ROUND_WAIT).await;
    assert_eq!(cluster.stored_lines(1), ["1", "2", "3", "4"]);
    cluster.config.tasks.send_replace(Arc::default());
    sleep(ROUND_WAIT).await;
    assert!(cluster.stored_lines(1).is_empty(), "lines are dropped with their task");
}

#[tokio::test(start_paused = true)]
async fn noisy_task_keeps_newest_lines_with_gap_marker() {
    let cluster = TestCluster::start();
    cluster.write(0..1000).await;
    assert_eq!(
        (cluster.stored_lines(0).len(), cluster.stored_lines(0)[654].as_str()),
        (655, "999")
    );
    cluster.write(1000..2000).await;
    let lines = cluster.stored_lines(0);
    let gap = lines.iter().position(|line| line.contains("output is missing here")).unwrap();
    assert_eq!([&lines[gap - 1], &lines[gap + 1], &lines[gap + 164]], ["999", "1836", "1999"]);
    assert_eq!(lines.len(), 655);
}

#[tokio::test(start_paused = true)]
async fn idle_node_sends_keepalives_and_absent_node_expires() {
    let cluster = TestCluster::start();
    cluster.write(0..0).await;
    assert_eq!(cluster.connections.load(Relaxed), 0);
    cluster.write(1..2).await;
    sleep(Duration::from_secs(3700)).await;
    assert_eq!(cluster.connections.load(Relaxed), 2);
    cluster.config.set_keeper(pb::Keeper::default());
    sleep(RETENTION - Duration::from_secs(200)).await;
    assert_eq!(cluster.stored_lines(0), ["1"]);
    sleep(Duration::from_secs(200)).await;
    assert!(cluster.stored_lines(0).is_empty());
}

#[tokio::test]
async fn sender_cannot_overwrite_or_evict_another_nodes_lines() {
    let store = LastLinesStore::default();
    store.add_records("a", TASK, true, b"true\n");
    let full = vec![b'\n'; MAX_TASK_BYTES];
    let tasks = || (0..600).map(TaskId);
    tasks().for_each(|task| store.add_records("b", task, true, &full));
    assert_eq!(store.get("a", &TASK.to_string()).as_deref(), Some(&b"true\n"[..]));
    let remaining = tasks().filter_map(|task| store.get("b", &task.to_string())).count();
    assert!((500..MAX_STORE_BYTES / MAX_TASK_BYTES).contains(&remaining), "{remaining}");
}

#[tokio::test]
async fn message_format_is_stable_and_bounded() {
    let store = LastLinesStore::default();
    let receive = async |text: String| {
        let mut acks = Vec::new();
        let mut stream = BufReader::new(tokio::io::join(text.as_bytes(), &mut acks));
        store.receive("a", &mut stream).await.map(|()| acks)
    };
    let records = |bytes: usize| {
        format!("{{\"records\":{{\"task\":\"{TASK}\",\"fresh\":true,\"bytes\":{bytes}}}}}\n")
    };
    let round = format!("{{\"tasks\":[]}}\n{}ab\n\"done\"\n", records(3));
    assert_eq!(receive(round).await.unwrap(), [1]);
    for bad in [records(usize::MAX), records(4) + "ab", "[".repeat(1 << 20)] {
        receive(bad).await.unwrap_err();
    }
    assert_eq!(store.get("a", &TASK.to_string()).as_deref(), Some(&b"ab\n"[..]));
}
