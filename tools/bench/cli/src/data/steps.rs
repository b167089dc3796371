//! The measurements, ordered so that a single database can go through all of them.

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_tests::data::{AckedRow, SftpServer, longest_write_gap};

use super::super::report::{format_duration, median_f64};
use super::database::{BenchDatabase, ensure_no_rows_lost, missing_rows, wait_for_new_rows};

/// Delay between inserts while another operation is measured.
const INSERT_DELAY: Duration = Duration::from_millis(2);
/// Minimum time for which rows are written before a power cut.
const WRITE_BEFORE_CUT: Duration = Duration::from_secs(6);

const IDLE_WINDOW: Duration = Duration::from_secs(30);
const IDLE_WINDOW_COUNT: usize = 15;

/// The results. Each row has the name of a measurement and its result.
#[derive(Default)]
pub(super) struct ResultTable(Vec<[String; 2]>);

impl ResultTable {
    pub fn add(&mut self, name: &str, result: String) {
        eprintln!("    {name}: {result}");
        self.0.push([name.to_owned(), result]);
    }
}

impl fmt::Display for ResultTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "| What | Result |\n| --- | --- |")?;
        self.0.iter().try_for_each(|row| writeln!(f, "| {} |", row.join(" | ")))
    }
}

pub(super) fn measure_all(
    db: &BenchDatabase<'_>,
    window: Duration,
    table: &mut ResultTable,
) -> Result<()> {
    table.add("commits on ext4", measure_writes(db, window)?);
    table.add("downtime in a restart", measure_downtime(db, "service restart db")?);
    let other_worker = if db.part()?["node"] == "worker-1" { "worker-2" } else { "worker-1" };
    let move_downtime = measure_downtime(db, &format!("volume move db/1 {other_worker}"))?;
    table.add("downtime in a move by rsync", move_downtime);
    let conversion_downtime = measure_downtime(db, "volume update db --snapshots 3 --yes")?;
    table.add("downtime in the conversion to btrfs", conversion_downtime);

    table.add("commits on btrfs", measure_writes(db, window)?);
    let initial_sync = db.timed_ctl("volume update db --copies 2 --yes")?;
    table.add("a second copy is filled", format_duration(initial_sync));
    table.add("commits with a second copy", measure_writes(db, window)?);
    let [_, secondary, _] = db.nodes_by_role()?;
    let move_downtime = measure_downtime(db, &format!("volume move db/1 {secondary}"))?;
    table.add("downtime in a move to the second copy", move_downtime);
    table.add("traffic to the second copy without clients", measure_idle_traffic(db)?);

    measure_backups(db, table)?;
    table.add("rollback with data, until it answers", measure_rollback(db)?);
    table.add("failover, until it answers", measure_failover(db)?);
    db.timed_ctl("volume update db --copies 1 --yes")?;
    table.add("commits on btrfs, once more without a copy", measure_writes(db, window)?);
    Ok(())
}

/// Measures what a second copy costs, and how many seconds of rows each of `count` power cuts of the home loses.
pub(super) fn measure_power_cuts(
    db: &BenchDatabase<'_>,
    window: Duration,
    count: u32,
    table: &mut ResultTable,
) -> Result<()> {
    db.timed_ctl("volume update db --snapshots 3 --yes")?;
    for copies in [1, 2, 1, 2] {
        db.timed_ctl(&format!("volume update db --copies {copies} --yes"))?;
        table.add(&format!("commits with copies={copies}"), measure_writes(db, window)?);
    }
    let mut losses = Vec::new();
    for cut in 0..count {
        let [primary, ..] = db.nodes_by_role()?;
        db.query("TRUNCATE ledger")?;
        let writer = db.start_writer(Duration::ZERO)?;
        // The cuts are spread over the phases of a round.
        sleep(WRITE_BEFORE_CUT + Duration::from_secs(3) * cut / count);
        let killed_at = Instant::now();
        db.cluster.lab.kill(&primary)?;
        db.take_over()?;
        wait_for_new_rows(&writer)?;
        let first_lost = missing_rows(&writer)?.first().map(|row| row.acknowledged);
        losses.push(killed_at.saturating_duration_since(first_lost.unwrap_or(killed_at)));
        db.cluster.lab.start(&primary)?;
    }
    losses.sort();
    let [median, max] = [losses[losses.len() / 2], losses[losses.len() - 1]].map(format_duration);
    table.add("writes lost in a failover", format!("median {median}, at most {max}"));
    Ok(())
}

/// Measures the throughput and latency of one client that commits rows back to back.
pub(super) fn measure_writes(db: &BenchDatabase<'_>, window: Duration) -> Result<String> {
    measure_writes_during(db, || {
        sleep(window);
        Ok(())
    })
}

pub(super) fn measure_writes_during(
    db: &BenchDatabase<'_>,
    operation: impl FnOnce() -> Result<()>,
) -> Result<String> {
    // Flush the pending writes of the previous step, so that they do not distort this measurement.
    db.query("TRUNCATE ledger; CHECKPOINT")?;
    nix::unistd::sync();
    let mut writer = db.start_writer(Duration::ZERO)?;
    let started = Instant::now();
    operation()?;
    let window = started.elapsed();
    writer.stop();
    let rows = writer.rows();
    let measured_rows = rows.iter().filter(|row| row.sent > started);
    let mut latencies: Vec<Duration> =
        measured_rows.map(|row| row.acknowledged - row.sent).collect();
    ensure!(!latencies.is_empty(), "no row was written");
    latencies.sort();
    db.query("TRUNCATE ledger; CHECKPOINT")?;
    let [median, p99] =
        [50, 99].map(|percent| latencies[latencies.len() * percent / 100].as_secs_f64() * 1e3);
    let rate = latencies.len() as f64 / window.as_secs_f64();
    let longest = format_duration(longest_write_gap(&rows, started));
    Ok(format!("{rate:.0} a second; p50 {median:.2} ms, p99 {p99:.2} ms, longest {longest}"))
}

/// Measures the longest gap between acknowledged inserts during a command, which must not lose any row.
fn measure_downtime(db: &BenchDatabase<'_>, command: &str) -> Result<String> {
    let writer = db.start_writer(INSERT_DELAY)?;
    let started = Instant::now();
    let elapsed = db.timed_ctl(command)?;
    wait_for_new_rows(&writer)?;
    ensure_no_rows_lost(&writer).with_context(|| command.to_owned())?;
    let downtime = format_duration(longest_write_gap(&writer.rows(), started));
    Ok(format!("{downtime}; the command takes {}", format_duration(elapsed)))
}

/// Measures all traffic from the primary to the secondary while the database has no clients. PostgreSQL continues to
/// write for minutes after its last client, for autovacuum and the next checkpoint, so several windows are measured.
fn measure_idle_traffic(db: &BenchDatabase<'_>) -> Result<String> {
    let [primary, secondary, _] = db.nodes_by_role()?;
    let nft = |command: &str| -> Result<String> {
        let output = db.cluster.lab.exec_output(&secondary, &["nft", command])?;
        ensure!(
            output.status.success(),
            "nft {command}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    };
    let workers: BTreeMap<_, _> = db.cluster.workers()?.into_iter().collect();
    let primary = workers[&primary];
    let mut kilobytes = Vec::new();
    for _ in 0..IDLE_WINDOW_COUNT {
        nft(&format!(
            "add table ip bench; add chain ip bench counted {{ type filter hook prerouting priority -400; }}; \
             add rule ip bench counted ip saddr {primary} counter"
        ))?;
        sleep(IDLE_WINDOW);
        let listing = nft("list table ip bench")?;
        nft("delete table ip bench")?;
        let bytes = listing.split_whitespace().skip_while(|word| *word != "bytes").nth(1);
        kilobytes.push(bytes.context("nft listed no counter")?.parse::<f64>()? / 1000.0);
    }
    let median = median_f64(kilobytes.iter().copied());
    let mean = kilobytes.iter().sum::<f64>() / IDLE_WINDOW_COUNT as f64;
    let max = kilobytes.iter().copied().fold(0.0, f64::max);
    let seconds = IDLE_WINDOW.as_secs();
    Ok(format!("KB in {seconds} s: median {median:.1}, mean {mean:.0}, at most {max:.0}"))
}

/// The SFTP server shares this host's CPUs and disk.
pub(super) fn start_backup_target(db: &BenchDatabase<'_>) -> Result<SftpServer> {
    let sftp = SftpServer::start(&db.cluster.lab);
    let file = db.cluster.lab.dir().join("credentials");
    fs::write(&file, &sftp.credentials).context("writing the credentials")?;
    db.cluster.ctl(&["secret", "create", "keys", &file.to_string_lossy()])?;
    let target = ["--backup-to", &sftp.target, "--backup-credentials", "keys"];
    db.cluster.ctl(&[&["cluster", "update"], &target[..]].concat())?;
    Ok(sftp)
}

fn measure_backups(db: &BenchDatabase<'_>, table: &mut ResultTable) -> Result<()> {
    let _sftp = start_backup_target(db)?;
    let first = db.timed_ctl("volume backup db")?;
    let bytes = db.part()?["backup"]["last"]["bytes"].as_u64().context("the backup has no size")?;
    let speed = |elapsed: Duration| {
        let rate = bytes as f64 / 1e6 / elapsed.as_secs_f64();
        format!("{}, {rate:.0} MB/s", format_duration(elapsed))
    };
    table.add("first backup", speed(first));
    table.add("next backup", format_duration(db.timed_ctl("volume backup db")?));
    table.add("restore", speed(db.timed_ctl("volume restore db --as restored --yes")?));
    db.timed_ctl("volume rm restored")?;
    db.timed_ctl("cluster update --backup-to off").map(drop)
}

fn measure_rollback(db: &BenchDatabase<'_>) -> Result<String> {
    let mut early_writer = db.start_writer(INSERT_DELAY)?;
    early_writer.stop();
    db.timed_ctl("service update --env-add VERSION=2 db")?;
    let writer = db.start_writer(INSERT_DELAY)?;
    db.query("DROP TABLE ballast")?;
    let started = Instant::now();
    db.timed_ctl("service rollback --with-data --yes db")?;
    wait_for_new_rows(&writer)?;
    ensure_no_rows_lost(&early_writer).context("rolling back")?;
    db.query("TABLE ballast LIMIT 1")?;
    Ok(format_duration(recovery_time(&writer.rows(), started)?))
}

fn measure_failover(db: &BenchDatabase<'_>) -> Result<String> {
    let [primary, ..] = db.nodes_by_role()?;
    let writer = db.start_writer(INSERT_DELAY)?;
    sleep(WRITE_BEFORE_CUT);
    let killed_at = Instant::now();
    db.cluster.lab.kill(&primary)?;
    wait_for_new_rows(&writer)?;
    let lost = missing_rows(&writer)?;
    let age = lost.first().map(|row| killed_at.saturating_duration_since(row.acknowledged));
    let downtime = recovery_time(&writer.rows(), killed_at)?;
    Ok(format!(
        "{}; {} rows of the last {} lost",
        format_duration(downtime),
        lost.len(),
        format_duration(age.unwrap_or_default())
    ))
}

/// Returns the time from `since` to the acknowledgement that ended the longest gap after it.
fn recovery_time(rows: &[AckedRow], since: Instant) -> Result<Duration> {
    let later = rows.windows(2).filter(|pair| pair[1].acknowledged > since);
    let pair = later.max_by_key(|pair| pair[1].acknowledged - pair[0].acknowledged);
    Ok(pair.context("no row was written")?[1].acknowledged - since)
}
