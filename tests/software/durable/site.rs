//! A lab with databases, and what its operator types and looks at.

use std::time::{Duration, Instant};

use cluster_lab::Lab;
use cluster_tests::data::{Database, Kind, Row, S3, Writer};
use cluster_tests::{Cluster, install, until};
use serde_json::Value;

use crate::machine::Machine;

/// Longer than a lease and a takeover on a busy machine.
const PATIENCE: Duration = Duration::from_secs(90);
/// Some 50 rows a second for each database.
const PAUSE: Duration = Duration::from_millis(15);
const LOOK_EVERY: Duration = Duration::from_millis(200);

pub struct Site {
    pub cluster: Cluster,
    begun: Instant,
}

impl Site {
    pub fn up(name: &str, workers: usize, images: &[&str]) -> Self {
        let begun = Instant::now();
        Self { cluster: Machine::several(name, workers, images).cluster, begun }
    }

    pub fn of(cluster: Cluster) -> Self {
        Self { cluster, begun: Instant::now() }
    }

    pub fn lab(&self) -> &Lab {
        self.cluster.lab()
    }

    /// For whoever reads why a test failed.
    pub fn note(&self, text: &str) {
        eprintln!("{:6.1} s  {text}", self.begun.elapsed().as_secs_f64());
    }

    /// `clusterctl` with these words, which must succeed.
    pub fn run(&self, line: &str) -> String {
        self.run_with(line, &[])
    }

    /// The same, followed by arguments that have spaces.
    pub fn run_with(&self, line: &str, rest: &[&str]) -> String {
        self.note(line);
        self.cluster.good(&[&words(line), rest].concat())
    }

    pub fn json(&self, line: &str) -> Value {
        self.note(line);
        self.cluster.json(&words(line))
    }

    /// A line of shell in the service's task.
    pub fn shell(&self, service: &str, line: &str) -> String {
        self.run_with(&format!("exec {service} -- sh -ec"), &[line])
    }

    pub fn wait<T>(&self, what: &str, mut look: impl FnMut() -> Result<T, String>) -> T {
        let (value, _) =
            until(what, PATIENCE, || look().inspect_err(|_| std::thread::sleep(LOOK_EVERY)));
        self.note(what);
        value
    }

    /// What `create` makes has its home on worker-1.
    pub fn on_the_first_worker<T>(&self, create: impl FnOnce() -> T) -> T {
        let others = self.cluster.workers().into_iter().skip(1).map(|(name, _)| name);
        let others: Vec<String> = others.collect();
        others.iter().for_each(|node| drop(self.run(&format!("node drain {node}"))));
        let created = create();
        others.iter().for_each(|node| drop(self.run(&format!("node undrain {node}"))));
        created
    }

    /// A database with a volume of its own name; `volume` continues the mount, as in `,size=200M`.
    pub fn database(&self, kind: Kind, name: &str, port: u16, volume: &str) -> Database {
        let mount = format!("source={name},target={}{volume}", kind.folder());
        self.database_with(kind, name, port, &["--mount", &mount])
    }

    pub fn database_with(&self, kind: Kind, name: &str, port: u16, options: &[&str]) -> Database {
        let database = Database::new(self.lab(), kind, name, port);
        let line = database.creation(options);
        self.cluster.good(&line.iter().map(String::as_str).collect::<Vec<_>>());
        self.wait(&format!("{name} has its table"), || database.make_table());
        database
    }

    /// Returns when the first rows are written.
    pub fn write(&self, database: &Database) -> Writer {
        let writer = Writer::start(database, PAUSE);
        self.goes_on(&writer);
        writer
    }

    /// Waits for rows that are sent from now on; answers the first.
    pub fn goes_on(&self, writer: &Writer) -> Row {
        let now = Instant::now();
        self.wait(&format!("{} takes rows", writer.database.name), || writer.wrote_since(now, 20))
    }

    /// Acknowledged rows that are not there, once the database takes rows again.
    pub fn missing(&self, writer: &Writer) -> Vec<Row> {
        self.goes_on(writer);
        self.wait(&format!("{} is read", writer.database.name), || writer.missing())
    }

    #[track_caller]
    pub fn has_every_row(&self, writer: &Writer) {
        let (missing, name) = (self.missing(writer), &writer.database.name);
        let all = writer.rows().len();
        assert!(missing.is_empty(), "{name} lacks {} of {all}: {:?}…", missing.len(), missing[0]);
    }

    /// The first part of a volume, as `volume inspect` shows it.
    pub fn part(&self, volume: &str) -> Value {
        self.cluster.json(&["volume", "inspect", volume])["parts"][0].take()
    }

    pub fn wait_part(&self, volume: &str, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
        self.wait(&format!("{volume} {what}"), || match self.part(volume) {
            part if holds(&part) => Ok(part),
            part => Err(part.to_string()),
        })
    }

    /// Waits for a current second copy; answers the home and the copy's node.
    pub fn protected(&self, volume: &str) -> (String, String) {
        let part = self.wait_part(volume, "has a current second copy", |part| {
            part["second_copy"]["state"] == "current" && part["second_copy"]["node_down"] == false
        });
        (text(&part["node"]), text(&part["second_copy"]["node"]))
    }

    /// Waits until the second copy has all that was written up to now.
    pub fn copied(&self, volume: &str) {
        let now = Instant::now();
        self.wait(&format!("{volume} has all of it twice"), || {
            let (since, part) = (now.elapsed(), self.part(volume));
            match part["second_copy"]["age_ms"].as_u64().map(Duration::from_millis) {
                Some(age) if age < since => Ok(()),
                _ => Err(part.to_string()),
            }
        });
    }

    /// The lines of `cluster info` about a volume.
    pub fn warnings(&self, volume: &str) -> String {
        let info = self.cluster.json(&["cluster", "info"]);
        let all = info["warnings"].as_array().into_iter().flatten().map(text);
        all.filter(|line| line.starts_with(&format!("volume {volume}/"))).collect()
    }

    pub fn back_up_to(&self, target: &str, credentials: &str) {
        let file = self.lab().folder().join("credentials");
        std::fs::write(&file, credentials).expect("a file");
        self.run(&format!("secret create backup-keys {}", file.display()));
        self.run(&format!("cluster update --backup-to {target} --backup-credentials backup-keys"));
    }

    /// Every table and index of a PostgreSQL is well formed.
    pub fn amcheck(&self, service: &str) {
        let said = self
            .shell(service, "pg_amcheck -U postgres --install-missing --heapallindexed postgres");
        assert_eq!(said, "");
    }

    /// Random bytes beside a database's own files; answers their checksum.
    pub fn ballast(&self, database: &Database, mebibytes: u64) -> String {
        let folder = database.kind.folder();
        self.shell(&database.name, &format!("head -c {mebibytes}M /dev/urandom >{folder}/ballast"));
        self.ballast_sum(database)
    }

    pub fn ballast_sum(&self, database: &Database) -> String {
        self.shell(&database.name, &format!("cksum <{}/ballast", database.kind.folder()))
    }
}

pub fn s3() -> S3 {
    S3::start(&install::bin_dir().with_file_name("tools/moto/bin/python"))
}

pub fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

#[track_caller]
pub fn text(value: &Value) -> String {
    value.as_str().unwrap_or_else(|| panic!("{value} is no text")).to_owned()
}

/// What is missing is one run of rows: the database is as it was at some moment, and has all that came after its return.
#[track_caller]
pub fn assert_one_gap(writer: &Writer, missing: &[Row]) {
    let (Some(first), Some(last)) = (missing.first(), missing.last()) else { return };
    let between = |row: &&Row| (first.number..=last.number).contains(&row.number);
    let count = writer.rows().iter().filter(between).count();
    assert_eq!(count, missing.len(), "{} has rows between lost ones", writer.database.name);
}
