//! The fixture of the durability tests: a lab with databases, and helpers that run and check an operator's commands.

use std::time::{Duration, Instant};

use cluster_lab::Lab;
use cluster_tests::data::{AckedRow, DatabaseKind, RowWriter, S3Server, TestDatabase};
use cluster_tests::{Cluster, install, until};
use serde_json::Value;

use crate::machine::TestMachine;

/// Timeout of every wait. It is longer than a lease plus a takeover on a busy host.
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
/// Delay after each row, which gives about 50 rows per second for each database.
const WRITE_INTERVAL: Duration = Duration::from_millis(15);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub struct DataTestEnv {
    pub cluster: Cluster,
    started: Instant,
}

impl DataTestEnv {
    pub fn up(name: &str, workers: usize, images: &[&str]) -> Self {
        let started = Instant::now();
        Self { cluster: TestMachine::with_workers(name, workers, images).cluster, started }
    }

    pub fn from_cluster(cluster: Cluster) -> Self {
        Self { cluster, started: Instant::now() }
    }

    pub fn lab(&self) -> &Lab {
        self.cluster.lab()
    }

    /// Logs a progress message with a timestamp, to help diagnose a failed test.
    pub fn log(&self, text: &str) {
        eprintln!("{:6.1} s  {text}", self.started.elapsed().as_secs_f64());
    }

    /// Runs `clusterctl` with the whitespace-separated arguments in `line`, and asserts that it succeeds.
    pub fn ctl_ok(&self, line: &str) -> String {
        self.ctl_ok_with(line, &[])
    }

    /// Like [`Self::ctl_ok`], followed by arguments that may contain spaces.
    pub fn ctl_ok_with(&self, line: &str, extra_args: &[&str]) -> String {
        self.log(line);
        self.cluster.ctl_ok(&[&split_args(line), extra_args].concat())
    }

    pub fn ctl_json(&self, line: &str) -> Value {
        self.log(line);
        self.cluster.json(&split_args(line))
    }

    /// Runs a shell command in the service's task.
    pub fn shell(&self, service: &str, line: &str) -> String {
        self.ctl_ok_with(&format!("exec {service} -- sh -ec"), &[line])
    }

    pub fn wait<T>(&self, description: &str, mut check: impl FnMut() -> Result<T, String>) -> T {
        let (value, _) = until(description, WAIT_TIMEOUT, || {
            check().inspect_err(|_| std::thread::sleep(POLL_INTERVAL))
        });
        self.log(description);
        value
    }

    /// Drains all other workers while `create` runs, so that new volumes get their home on worker-1.
    pub fn on_first_worker<T>(&self, create: impl FnOnce() -> T) -> T {
        let others = self.cluster.workers().into_iter().skip(1).map(|(name, _)| name);
        let others: Vec<String> = others.collect();
        others.iter().for_each(|node| drop(self.ctl_ok(&format!("node drain {node}"))));
        let created = create();
        others.iter().for_each(|node| drop(self.ctl_ok(&format!("node undrain {node}"))));
        created
    }

    /// Creates a database with a volume of the same name. `volume` is appended to the mount options, as in
    /// `,size=200M`.
    pub fn create_database(
        &self,
        kind: DatabaseKind,
        name: &str,
        port: u16,
        volume: &str,
    ) -> TestDatabase {
        let mount = format!("source={name},target={}{volume}", kind.data_dir());
        self.create_database_with(kind, name, port, &["--mount", &mount])
    }

    pub fn create_database_with(
        &self,
        kind: DatabaseKind,
        name: &str,
        port: u16,
        options: &[&str],
    ) -> TestDatabase {
        let database = TestDatabase::new(self.lab(), kind, name, port);
        let line = database.create_args(options);
        self.cluster.ctl_ok(&line.iter().map(String::as_str).collect::<Vec<_>>());
        self.wait(&format!("{name} has its table"), || database.create_table());
        database
    }

    /// Starts a writer, and waits until its first rows are acknowledged.
    pub fn start_writer(&self, database: &TestDatabase) -> RowWriter {
        let writer = RowWriter::start(database, WRITE_INTERVAL);
        self.wait_for_writes(&writer);
        writer
    }

    /// Waits until the database has acknowledged 20 rows that were sent after this call, and returns the first of them.
    pub fn wait_for_writes(&self, writer: &RowWriter) -> AckedRow {
        let now = Instant::now();
        self.wait(&format!("{} accepts writes", writer.database.name), || {
            writer.first_row_since(now, 20)
        })
    }

    /// Waits until the database accepts writes again, and returns the acknowledged rows that it has lost.
    pub fn missing_rows(&self, writer: &RowWriter) -> Vec<AckedRow> {
        self.wait_for_writes(writer);
        self.wait(&format!("{} is read", writer.database.name), || writer.missing_rows())
    }

    #[track_caller]
    pub fn assert_no_rows_lost(&self, writer: &RowWriter) {
        let (missing, name) = (self.missing_rows(writer), &writer.database.name);
        let total = writer.rows().len();
        assert!(missing.is_empty(), "{name} lacks {} of {total}: {:?}…", missing.len(), missing[0]);
    }

    /// Returns the first part of a volume, as `volume inspect` shows it.
    pub fn part(&self, volume: &str) -> Value {
        self.cluster.json(&["volume", "inspect", volume])["parts"][0].take()
    }

    pub fn wait_part(
        &self,
        volume: &str,
        description: &str,
        predicate: impl Fn(&Value) -> bool,
    ) -> Value {
        self.wait(&format!("{volume} {description}"), || match self.part(volume) {
            part if predicate(&part) => Ok(part),
            part => Err(part.to_string()),
        })
    }

    /// Waits until the volume has a current second copy. Returns the names of the home and of the second copy's node.
    pub fn wait_protected(&self, volume: &str) -> (String, String) {
        let part = self.wait_part(volume, "has a current second copy", |part| {
            part["second_copy"]["state"] == "current" && part["second_copy"]["node_down"] == false
        });
        (as_string(&part["node"]), as_string(&part["second_copy"]["node"]))
    }

    /// Waits until the second copy has all data that was written before this call.
    pub fn wait_replicated(&self, volume: &str) {
        let now = Instant::now();
        self.wait(&format!("{volume} is fully replicated"), || {
            let (since, part) = (now.elapsed(), self.part(volume));
            match part["second_copy"]["age_ms"].as_u64().map(Duration::from_millis) {
                Some(age) if age < since => Ok(()),
                _ => Err(part.to_string()),
            }
        });
    }

    /// Returns the warnings about a volume in `cluster info`.
    pub fn warnings(&self, volume: &str) -> String {
        let info = self.cluster.json(&["cluster", "info"]);
        let all = info["warnings"].as_array().into_iter().flatten().map(as_string);
        all.filter(|line| line.starts_with(&format!("volume {volume}/"))).collect()
    }

    pub fn configure_backups(&self, target: &str, credentials: &str) {
        let file = self.lab().dir().join("credentials");
        std::fs::write(&file, credentials).expect("a file");
        self.ctl_ok(&format!("secret create backup-keys {}", file.display()));
        self.ctl_ok(&format!(
            "cluster update --backup-to {target} --backup-credentials backup-keys"
        ));
    }

    /// Asserts with `pg_amcheck` that no table or index of a PostgreSQL service is corrupt.
    pub fn amcheck(&self, service: &str) {
        let output = self
            .shell(service, "pg_amcheck -U postgres --install-missing --heapallindexed postgres");
        assert_eq!(output, "");
    }

    /// Writes a file of random bytes next to the database's own files, and returns its checksum.
    pub fn write_filler(&self, database: &TestDatabase, mebibytes: u64) -> String {
        let dir = database.kind.data_dir();
        self.shell(&database.name, &format!("head -c {mebibytes}M /dev/urandom >{dir}/ballast"));
        self.filler_checksum(database)
    }

    pub fn filler_checksum(&self, database: &TestDatabase) -> String {
        self.shell(&database.name, &format!("cksum <{}/ballast", database.kind.data_dir()))
    }
}

pub fn start_s3() -> S3Server {
    S3Server::start(&install::bin_dir().with_file_name("tools/moto/bin/python"))
}

pub fn split_args(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

#[track_caller]
pub fn as_string(value: &Value) -> String {
    value.as_str().unwrap_or_else(|| panic!("{value} is not a string")).to_owned()
}

/// Asserts that the missing rows form one contiguous range: the database went back to a single point in time, and has
/// every row that was written after its recovery.
#[track_caller]
pub fn assert_one_gap(writer: &RowWriter, missing: &[AckedRow]) {
    let (Some(first), Some(last)) = (missing.first(), missing.last()) else { return };
    let between = |row: &&AckedRow| (first.number..=last.number).contains(&row.number);
    let count = writer.rows().iter().filter(between).count();
    assert_eq!(count, missing.len(), "{} has rows between lost ones", writer.database.name);
}
