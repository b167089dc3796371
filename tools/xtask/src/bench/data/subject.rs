//! The PostgreSQL that is measured: service and volume `db`.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use cluster_tests::data::{Database, Kind, Row, Writer};
use serde_json::Value;

use crate::cluster::Cluster;

/// Whole copies of a large database are among what is waited for.
const PATIENCE: Duration = Duration::from_secs(1800);
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// Eight fill a page of 8 KiB.
const ROWS_A_MEGABYTE: u64 = 977;
/// Filled by one statement.
const BATCH_MB: u64 = 50;

pub(super) struct Subject<'a> {
    pub cluster: &'a Cluster,
    pub database: Database,
}

impl<'a> Subject<'a> {
    /// On ext4, with a table of hashes in hexadecimal, which compress to a half.
    pub fn create(cluster: &'a Cluster, size_mb: u64, volume_mb: u64) -> Result<Self> {
        let database = Database::new(&cluster.lab, Kind::Postgres, "db", 5432);
        let mount = format!("source=db,target={},size={volume_mb}M", Kind::Postgres.folder());
        let line = database.creation(&["--mount", &mount, "--stop-grace-period", "60s"]);
        cluster.ctl(&line.iter().map(String::as_str).collect::<Vec<_>>())?;
        wait("the database", || database.make_table())?;
        let subject = Self { cluster, database };
        subject.ask("CREATE TABLE ballast (body text)")?;
        let hashes = (0..7).map(|k| format!("sha512(int8send(n::bigint * 7 + {k}))"));
        let body = format!("encode({}, 'hex')", hashes.collect::<Vec<_>>().join(" || "));
        for from_mb in (0..size_mb).step_by(usize::try_from(BATCH_MB)?) {
            let to_mb = size_mb.min(from_mb + BATCH_MB);
            let (first, last) = (from_mb * ROWS_A_MEGABYTE + 1, to_mb * ROWS_A_MEGABYTE);
            // Frozen at once, or autovacuum would write all of it again during a measurement.
            subject.ask(&format!(
                "INSERT INTO ballast SELECT {body} FROM generate_series({first}, {last}) n; \
                 VACUUM (FREEZE) ballast"
            ))?;
        }
        subject.ask("ANALYZE; CHECKPOINT")?;
        Ok(subject)
    }

    pub fn ask(&self, statement: &str) -> Result<Vec<String>> {
        self.database.ask(statement).map_err(|error| anyhow!("{statement}: {error}"))
    }

    /// `clusterctl` with these words; answers how long it took.
    pub fn run(&self, line: &str) -> Result<Duration> {
        let begun = Instant::now();
        self.cluster.ctl(&line.split(' ').collect::<Vec<_>>())?;
        Ok(begun.elapsed())
    }

    pub fn part(&self) -> Result<Value> {
        Ok(self.cluster.ctl_json(&["volume", "inspect", "db"])?["parts"][0].take())
    }

    /// The home, the node of the second copy once that is current, and the worker with neither.
    pub fn places(&self) -> Result<[String; 3]> {
        let part = wait("a current second copy", || match self.part() {
            Ok(part) if part["second_copy"]["state"] == "current" => Ok(part),
            other => Err(format!("{other:?}")),
        })?;
        let name = |node: &Value| node.as_str().map(str::to_owned).context("a part without a node");
        let (home, second) = (name(&part["node"])?, name(&part["second_copy"]["node"])?);
        let mut workers = self.cluster.workers()?.into_iter().map(|(name, _)| name);
        let third =
            workers.find(|node| *node != home && *node != second).context("no third worker")?;
        Ok([home, second, third])
    }

    /// Returns when the first rows are written.
    pub fn write(&self, pause: Duration) -> Result<Writer> {
        let writer = Writer::start(&self.database, pause);
        goes_on(&writer)?;
        Ok(writer)
    }
}

/// Waits for rows that are sent from now on; answers the first.
pub(super) fn goes_on(writer: &Writer) -> Result<Row> {
    let now = Instant::now();
    wait("new rows", || writer.wrote_since(now, 100))
}

pub(super) fn missing(writer: &Writer) -> Result<Vec<Row>> {
    writer.missing().map_err(|error| anyhow!("reading the rows: {error}"))
}

pub(super) fn require_every_row(writer: &Writer) -> Result<()> {
    let lost = missing(writer)?.len();
    ensure!(lost == 0, "{lost} acknowledged rows are lost");
    Ok(())
}

fn wait<T>(what: &str, mut look: impl FnMut() -> Result<T, String>) -> Result<T> {
    let begun = Instant::now();
    loop {
        match look() {
            Ok(value) => return Ok(value),
            Err(last) if begun.elapsed() > PATIENCE => bail!("waiting for {what}: {last}"),
            Err(_) => sleep(LOOK_EVERY),
        }
    }
}
