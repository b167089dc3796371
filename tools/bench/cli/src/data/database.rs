//! The PostgreSQL instance under test. Its service and its volume are both named `db`.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use cluster_tests::data::{AckedRow, DatabaseKind, RowWriter, TestDatabase};
use serde_json::Value;
use xtask::cluster::LabCluster;

/// Timeout of each wait. It is long, because some waits include a full copy of a large database.
const WAIT_TIMEOUT: Duration = Duration::from_secs(1800);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Number of filler rows per megabyte. Eight rows fill a page of 8 KiB.
const ROWS_PER_MB: u64 = 977;
/// Amount of data that one statement inserts.
const BATCH_MB: u64 = 50;

pub(super) struct BenchDatabase<'a> {
    pub cluster: &'a LabCluster,
    pub database: TestDatabase,
}

impl<'a> BenchDatabase<'a> {
    /// Creates the database on ext4 and fills a table with hex-encoded hashes, which compress to half their size.
    pub fn create(cluster: &'a LabCluster, size_mb: u64, volume_mb: u64) -> Result<Self> {
        let database = TestDatabase::new(&cluster.lab, DatabaseKind::Postgres, "db", 5432);
        let mount =
            format!("source=db,target={},size={volume_mb}M", DatabaseKind::Postgres.data_dir());
        let args = database.create_args(&["--mount", &mount, "--stop-grace-period", "60s"]);
        cluster.ctl(&args.iter().map(String::as_str).collect::<Vec<_>>())?;
        wait_for("the database", || database.create_table())?;
        let db = Self { cluster, database };
        db.query("CREATE TABLE ballast (body text)")?;
        let hashes = (0..7).map(|k| format!("sha512(int8send(n::bigint * 7 + {k}))"));
        let body = format!("encode({}, 'hex')", hashes.collect::<Vec<_>>().join(" || "));
        for from_mb in (0..size_mb).step_by(usize::try_from(BATCH_MB)?) {
            let to_mb = size_mb.min(from_mb + BATCH_MB);
            let (first, last) = (from_mb * ROWS_PER_MB + 1, to_mb * ROWS_PER_MB);
            // Freeze the rows now, or autovacuum would rewrite all of them during a measurement.
            db.query(&format!(
                "INSERT INTO ballast SELECT {body} FROM generate_series({first}, {last}) n; \
                 VACUUM (FREEZE) ballast"
            ))?;
        }
        db.query("ANALYZE; CHECKPOINT")?;
        Ok(db)
    }

    pub fn query(&self, statement: &str) -> Result<Vec<String>> {
        self.database.query(statement).map_err(|error| anyhow!("{statement}: {error}"))
    }

    /// Runs `clusterctl` with these space-separated arguments, and returns the elapsed time.
    pub fn timed_ctl(&self, args: &str) -> Result<Duration> {
        let started = Instant::now();
        self.cluster.ctl(&args.split(' ').collect::<Vec<_>>())?;
        Ok(started.elapsed())
    }

    pub fn part(&self) -> Result<Value> {
        Ok(self.cluster.ctl_json(&["volume", "inspect", "db"])?["parts"][0].take())
    }

    /// Waits until the second copy is current. Returns the names of the primary, the secondary, and the worker that is
    /// neither.
    pub fn nodes_by_role(&self) -> Result<[String; 3]> {
        let part = wait_for("a current second copy", || match self.part() {
            Ok(part) if part["second_copy"]["state"] == "current" => Ok(part),
            other => Err(format!("{other:?}")),
        })?;
        let name = |node: &Value| node.as_str().map(str::to_owned).context("a part without a node");
        let (primary, secondary) = (name(&part["node"])?, name(&part["second_copy"]["node"])?);
        let mut workers = self.cluster.workers()?.into_iter().map(|(name, _)| name);
        let unrelated = workers
            .find(|node| *node != primary && *node != secondary)
            .context("no third worker")?;
        Ok([primary, secondary, unrelated])
    }

    /// Lets the second copy take over as soon as the managers have noticed that the home is down.
    pub fn take_over(&self) -> Result<()> {
        wait_for("the takeover", || {
            let taken = self.timed_ctl("volume takeover db/1 --home-is-off --yes");
            taken.map(drop).map_err(|error| format!("{error:#}"))
        })
    }

    /// Starts a client that inserts rows, and waits until the first rows are acknowledged.
    pub fn start_writer(&self, delay: Duration) -> Result<RowWriter> {
        let writer = RowWriter::start(&self.database, delay);
        wait_for_new_rows(&writer)?;
        Ok(writer)
    }
}

/// Waits until 100 rows that are sent from now on are acknowledged, and returns the first of them.
pub(super) fn wait_for_new_rows(writer: &RowWriter) -> Result<AckedRow> {
    let now = Instant::now();
    wait_for("new rows", || writer.first_row_since(now, 100))
}

pub(super) fn missing_rows(writer: &RowWriter) -> Result<Vec<AckedRow>> {
    writer.missing_rows().map_err(|error| anyhow!("reading the rows: {error}"))
}

pub(super) fn ensure_no_rows_lost(writer: &RowWriter) -> Result<()> {
    let lost = missing_rows(writer)?.len();
    ensure!(lost == 0, "{lost} acknowledged rows are lost");
    Ok(())
}

fn wait_for<T>(description: &str, mut check: impl FnMut() -> Result<T, String>) -> Result<T> {
    let started = Instant::now();
    loop {
        match check() {
            Ok(value) => return Ok(value),
            Err(error) if started.elapsed() > WAIT_TIMEOUT => {
                bail!("waiting for {description}: {error}")
            }
            Err(_) => sleep(POLL_INTERVAL),
        }
    }
}
