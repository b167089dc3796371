use std::io::Write as _;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use cluster_daemon::lock;
use cluster_model::TaskId;
use cluster_pb::dispatcher::v1 as pb;
use cluster_runtime::logs::{LogFiles, records};
use cluster_runtime::{LogLine, OutputStream};
use cluster_volume::replication::protocol::{Connection, Dialer, Peer};
use tokio::io::BufReader;
use tokio::task::AbortHandle;
use tokio::time::sleep;

use super::keeping::{BYTES_MAX, KEPT_FOR, Kept};
use super::sending::{self, Orders};
use super::*;

const TASK: TaskId = TaskId(7);
/// More than one round.
const A_WHILE: Duration = Duration::from_millis(1500);

/// The node `a` with one task, and its keepers `0` and `1`.
struct Nodes {
    folder: tempfile::TempDir,
    orders: Orders,
    keepers: [Arc<Kept>; 2],
    is_cut: AtomicBool,
    connections: AtomicUsize,
    open: Mutex<Option<AbortHandle>>,
}

#[async_trait]
impl Dialer for Nodes {
    async fn connect(&self, peer: &Peer) -> io::Result<Box<dyn Connection>> {
        if self.is_cut.load(Relaxed) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        self.connections.fetch_add(1, Relaxed);
        let kept = self.keepers[peer.node_id.parse::<usize>().unwrap()].clone();
        let (ours, theirs) = tokio::io::duplex(4096);
        let serving = tokio::spawn(async move {
            let (mut stream, mut opening) = (BufReader::new(theirs), String::new());
            stream.read_line(&mut opening).await.unwrap();
            assert_eq!(opening, OPENING);
            kept.receive("a", &mut stream).await
        });
        *lock(&self.open) = Some(serving.abort_handle());
        Ok(Box::new(ours))
    }
}

impl Nodes {
    fn start() -> Arc<Self> {
        let nodes = Arc::new(Self {
            folder: tempfile::tempdir().unwrap(),
            orders: Orders::default(),
            keepers: Default::default(),
            is_cut: false.into(),
            connections: 0.into(),
            open: Mutex::default(),
        });
        nodes.orders.tasks.send_replace(Arc::new([TASK].into()));
        nodes.choose(0);
        let it = nodes.clone();
        tokio::spawn(async move {
            let files = |_| Some(LogFiles::new(it.folder.path()));
            tokio::join!(sending::run(&it.orders, &*it, files), it.keepers[0].expire())
        });
        nodes
    }

    fn choose(&self, keeper: usize) {
        self.orders.set_keeper(pb::Keeper { node_id: keeper.to_string(), ..Default::default() });
    }

    /// Records of 100 bytes.
    async fn write(&self, numbers: std::ops::Range<u64>) {
        let mut bytes = Vec::new();
        for unix_nanos in numbers {
            let text = format!("{unix_nanos:<59}").into_bytes();
            LogLine { unix_nanos, stream: OutputStream::Stdout, text, partial: false }
                .encode(&mut bytes);
        }
        let path = self.folder.path().join("log");
        let file = std::fs::File::options().append(true).create(true).open(path);
        file.unwrap().write_all(&bytes).unwrap();
        sleep(A_WHILE).await;
    }

    fn kept(&self, keeper: usize) -> Vec<String> {
        let bytes = self.keepers[keeper].of("a", &TASK.to_string()).unwrap_or_default();
        records(&bytes).map(|it| String::from_utf8_lossy(it.text).trim().to_owned()).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn each_line_is_kept_once_also_after_a_failure_and_by_the_next_keeper() {
    let nodes = Nodes::start();
    nodes.write(1..3).await;
    std::fs::rename(nodes.folder.path().join("log"), nodes.folder.path().join("log.1")).unwrap();
    nodes.write(3..4).await;
    assert_eq!(nodes.kept(0), ["1", "2", "3"]);
    nodes.is_cut.store(true, Relaxed);
    lock(&nodes.open).take().unwrap().abort();
    nodes.write(4..5).await;
    assert_eq!(nodes.kept(0).len(), 3);
    nodes.is_cut.store(false, Relaxed);
    sleep(4 * A_WHILE).await;
    assert_eq!(nodes.kept(0), ["1", "2", "3", "4"]);
    nodes.choose(1);
    sleep(A_WHILE).await;
    assert_eq!(nodes.kept(1), ["1", "2", "3", "4"]);
    nodes.orders.tasks.send_replace(Arc::default());
    sleep(A_WHILE).await;
    assert!(nodes.kept(1).is_empty(), "lines go with their task");
}

#[tokio::test(start_paused = true)]
async fn a_loud_task_keeps_its_newest_lines_and_gaps_are_marked() {
    let nodes = Nodes::start();
    nodes.write(0..1000).await;
    assert_eq!((nodes.kept(0).len(), nodes.kept(0)[654].as_str()), (655, "999"));
    nodes.write(1000..2000).await;
    let kept = nodes.kept(0);
    let gap = kept.iter().position(|line| line.contains("output is missing here")).unwrap();
    assert_eq!([&kept[gap - 1], &kept[gap + 1], &kept[gap + 164]], ["999", "1836", "1999"]);
    assert_eq!(kept.len(), 655);
}

#[tokio::test(start_paused = true)]
async fn a_quiet_node_calls_once_an_hour_and_one_that_is_away_is_kept_for_a_day() {
    let nodes = Nodes::start();
    nodes.write(0..0).await;
    assert_eq!(nodes.connections.load(Relaxed), 0);
    nodes.write(1..2).await;
    sleep(Duration::from_secs(3700)).await;
    assert_eq!(nodes.connections.load(Relaxed), 2);
    nodes.orders.set_keeper(pb::Keeper::default());
    sleep(KEPT_FOR - Duration::from_secs(200)).await;
    assert_eq!(nodes.kept(0), ["1"]);
    sleep(Duration::from_secs(200)).await;
    assert!(nodes.kept(0).is_empty());
}

#[tokio::test]
async fn a_sender_neither_speaks_for_another_nor_pushes_it_out() {
    let kept = Kept::default();
    kept.add("a", TASK, true, b"true\n");
    let full = vec![b'\n'; TASK_BYTES_MAX];
    let tasks = || (0..600).map(TaskId);
    tasks().for_each(|task| kept.add("b", task, true, &full));
    assert_eq!(kept.of("a", &TASK.to_string()).as_deref(), Some(&b"true\n"[..]));
    let left = tasks().filter_map(|task| kept.of("b", &task.to_string())).count();
    assert!((500..BYTES_MAX / TASK_BYTES_MAX).contains(&left), "{left}");
}

#[tokio::test]
async fn notes_keep_their_words_and_are_bounded() {
    let kept = Kept::default();
    let receive = async |text: String| {
        let mut answers = Vec::new();
        let mut stream = BufReader::new(tokio::io::join(text.as_bytes(), &mut answers));
        kept.receive("a", &mut stream).await.map(|()| answers)
    };
    let records = |bytes: usize| {
        format!("{{\"records\":{{\"task\":\"{TASK}\",\"fresh\":true,\"bytes\":{bytes}}}}}\n")
    };
    let round = format!("{{\"tasks\":[]}}\n{}ab\n\"done\"\n", records(3));
    assert_eq!(receive(round).await.unwrap(), [1]);
    for bad in [records(usize::MAX), records(4) + "ab", "[".repeat(1 << 20)] {
        receive(bad).await.unwrap_err();
    }
    assert_eq!(kept.of("a", &TASK.to_string()).as_deref(), Some(&b"ab\n"[..]));
}
