//! Tests a database under load while its service, its volume and its node are changed.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use crate::machine::TestMachine;

/// A web server that responds to a POST with the ID of a newly committed row, and to a GET with all IDs.
const FRONTEND_SCRIPT: &str = r#"
import http.server, psycopg
DATABASE = "host=db user=postgres password=open connect_timeout=2 tcp_user_timeout=1000"
class Web(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        self.answer(self.ask("INSERT INTO rows DEFAULT VALUES RETURNING id"))
    def do_GET(self):
        self.answer("" if self.path == "/healthz" else self.ask("SELECT id FROM rows"))
    def ask(self, query):
        with psycopg.connect(DATABASE) as database:
            database.execute("CREATE TABLE IF NOT EXISTS rows (id serial)")
            numbers = database.execute(query).fetchall()
        # The change is committed.
        return " ".join(str(number) for number, in numbers)
    def answer(self, text):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(text.encode())
http.server.ThreadingHTTPServer(("", 8000), Web).serve_forever()
"#;
const DATA_DIR: &str = "/var/lib/postgresql/data";
/// The longest outage that users are assumed to tolerate.
const MAX_OUTAGE: Duration = Duration::from_secs(5);

fn parse_ids(text: &str) -> BTreeSet<u64> {
    text.split_whitespace().filter_map(|number| number.parse().ok()).collect()
}

/// Inserts rows continuously through the web server, and records the longest time without a successful request.
#[derive(Default)]
struct HttpWriter {
    stop_flag: AtomicBool,
    count: AtomicUsize,
    outage_ms: AtomicU64,
}

impl HttpWriter {
    fn run(&self, machine: &TestMachine) -> BTreeSet<u64> {
        let (mut written, mut last) = (BTreeSet::new(), Instant::now());
        while !self.stop_flag.load(Ordering::Relaxed) {
            if let Ok(number) = machine.curl(80, &["--data", "x", "--max-time", "1"], "/") {
                written.extend(parse_ids(&number));
                let outage_ms =
                    u64::try_from(last.elapsed().as_millis()).expect("the outage fits in a u64");
                self.outage_ms.fetch_max(outage_ms, Ordering::Relaxed);
                self.count.store(written.len(), Ordering::Relaxed);
                last = Instant::now();
            }
        }
        written
    }

    /// Waits for 20 more rows, and returns the longest outage since the previous call.
    fn wait_for_progress(&self, machine: &TestMachine) -> Duration {
        let initial = self.count.load(Ordering::Relaxed);
        machine.wait_until("writes succeed again", || match self.count.load(Ordering::Relaxed) {
            now if now >= initial + 20 => Ok(()),
            now => Err(format!("{now} rows after {initial}")),
        });
        Duration::from_millis(self.outage_ms.swap(0, Ordering::Relaxed))
    }
}

/// Every acknowledged row must exist at the end, and no outage may exceed [`MAX_OUTAGE`].
#[test]
fn postgres_loses_no_rows_during_node_and_volume_operations() {
    let machine = TestMachine::with_workers("moves", 3, &["postgres", "guestbook"]);
    let cluster = &machine.cluster;
    let mount = format!("source=rows,target={DATA_DIR},size=300M");
    let password = ["--env", "POSTGRES_PASSWORD=open"];
    let db_args = ["--mount", &mount, "--constraint", "node.hostname!=worker-1"];
    machine.create_service("db", &[&db_args[..], &password, &["postgres:15"]].concat());
    let front = ["--publish", "80:8000", "--constraint", "node.hostname==worker-1"];
    let program = ["--stop-grace-period", "1s", "guestbook:1", "python3", "-c", FRONTEND_SCRIPT];
    machine.create_service("front", &[&front[..], &program].concat());
    let node = || cluster.running("db").into_iter().next().map(|task| task.node);
    let wait_for_node = |expected: &str| {
        machine.wait_until(&format!("the database runs on {expected}"), || match node() {
            Some(node) if node == expected => Ok(()),
            node => Err(format!("{node:?}")),
        });
    };
    let volume_size_mib = || {
        let args = ["exec", "db", "--", "df", "--output=size", "--block-size=1M", DATA_DIR];
        let output = cluster.ctl_ok(&args);
        output.lines().last().and_then(|size| size.trim().parse::<u64>().ok()).expect("a size")
    };
    let writer = HttpWriter::default();
    let (written, outages) = std::thread::scope(|scope| {
        let writer_thread = scope.spawn(|| writer.run(&machine));
        let mut outages = Vec::new();
        let mut record_outage =
            |operation: &'static str| outages.push((operation, writer.wait_for_progress(&machine)));
        record_outage("the start");
        let home = node().expect("a task");
        let other = if home == "worker-2" { "worker-3" } else { "worker-2" };
        cluster.ctl_ok(&["service", "update", "--env-add", "ROUND=2", "db"]);
        record_outage("an update");
        cluster.ctl_ok(&["volume", "update", "--size", "400M", "rows"]);
        record_outage("a resize, online if the kernel supports it");
        cluster.ctl_ok(&["service", "restart", "db"]);
        record_outage("a restart");
        assert!(volume_size_mib() > 300, "{} MiB", volume_size_mib());
        cluster.ctl_ok(&["volume", "move", "rows/1", other]);
        wait_for_node(other);
        record_outage("a move");
        cluster.ctl_ok(&["node", "drain", other]);
        wait_for_node(&home);
        record_outage("a drain");
        cluster.lab().kill(&home).expect("power-off");
        cluster.lab().start(&home).expect("the node starts again");
        record_outage("a reboot");
        writer.stop_flag.store(true, Ordering::Relaxed);
        (writer_thread.join().expect("the writer exits"), outages)
    });
    let stored = parse_ids(&machine.curl(80, &[], "/").expect("all rows"));
    let lost: Vec<&u64> = written.difference(&stored).collect();
    assert!(lost.is_empty() && written.len() > 100, "of {} rows: {lost:?}", written.len());
    eprintln!("{} rows; the longest outages: {outages:?}", written.len());
    let too_long = outages.iter().skip(1).find(|(_, outage)| *outage > MAX_OUTAGE);
    assert!(too_long.is_none(), "{outages:?}");
}
