//! The measurements, in the order in which one database can go through them.

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_tests::data::{Row, Sftp, longest_stop};

use super::subject::{Subject, goes_on, missing, require_every_row};

/// Between rows while something else is measured.
const PAUSE: Duration = Duration::from_millis(2);
/// A second copy gets what was written every 10 s.
const ROUND: Duration = Duration::from_secs(10);

/// Rows of what, result and goal.
#[derive(Default)]
pub(super) struct Table(Vec<[String; 3]>);

impl Table {
    fn add(&mut self, what: &str, result: String, goal: &str) {
        eprintln!("    {what}: {result}");
        self.0.push([what.to_owned(), result, goal.to_owned()]);
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "| what | result | target |\n| --- | --- | --- |")?;
        self.0.iter().try_for_each(|row| writeln!(f, "| {} |", row.join(" | ")))
    }
}

pub(super) fn all(subject: &Subject<'_>, window: Duration, table: &mut Table) -> Result<()> {
    table.add("writes on ext4", writes(subject, window)?, "");
    table.add("stop in a restart", stop(subject, "service restart db")?, "");
    let other = if subject.part()?["node"] == "worker-1" { "worker-2" } else { "worker-1" };
    let moved = stop(subject, &format!("volume move db/1 {other}"))?;
    table.add("stop in a move by rsync", moved, "restart + 15 s");
    let converted = stop(subject, "volume update db --snapshots 3 --yes")?;
    table.add("stop in the conversion to btrfs", converted, "");

    table.add("writes on btrfs", writes(subject, window)?, "");
    let filled = subject.run("volume update db --copies 2 --yes")?;
    table.add("a second copy is filled", format!("{filled:.1?}"), "");
    table.add("writes with a second copy", writes(subject, window)?, "p99 + 20 %");
    let [_, second, _] = subject.places()?;
    let moved = stop(subject, &format!("volume move db/1 {second}"))?;
    table.add("stop in a move to the second copy", moved, "restart + 3 s");
    table.add("idle traffic", idle_traffic(subject, window)?, "one message in 10 s");

    backups(subject, table)?;
    table.add("rollback with data, until it answers", rollback(subject)?, "20 s");
    table.add("machine lost, until it answers", lost_machine(subject)?, "60 s; 30 s of rows");
    subject.run("volume update db --copies 1 --yes")?;
    table.add("writes on btrfs, once more without a copy", writes(subject, window)?, "");
    Ok(())
}

/// One client that commits row after row.
fn writes(subject: &Subject<'_>, window: Duration) -> Result<String> {
    // What the step before left to write is not this one's cost.
    subject.ask("TRUNCATE ledger; CHECKPOINT")?;
    nix::unistd::sync();
    let mut writer = subject.write(Duration::ZERO)?;
    let begun = Instant::now();
    sleep(window);
    writer.stop();
    let rows = writer.rows();
    let timed = rows.iter().filter(|row| row.sent > begun);
    let mut times: Vec<Duration> = timed.map(|row| row.acknowledged - row.sent).collect();
    ensure!(!times.is_empty(), "no row was written");
    times.sort();
    subject.ask("TRUNCATE ledger; CHECKPOINT")?;
    let (median, p99) = (times[times.len() / 2], times[times.len() * 99 / 100]);
    let (rate, longest) = (times.len() as u64 / window.as_secs(), longest_stop(&rows, begun));
    Ok(format!("{rate} a second; p50 {median:.2?}, p99 {p99:.2?}, longest {longest:.0?}"))
}

/// How long the client got no row acknowledged during a command that may lose none.
fn stop(subject: &Subject<'_>, line: &str) -> Result<String> {
    let writer = subject.write(PAUSE)?;
    let begun = Instant::now();
    let took = subject.run(line)?;
    goes_on(&writer)?;
    require_every_row(&writer).with_context(|| line.to_owned())?;
    Ok(format!("{:.2?} of {took:.1?}", longest_stop(&writer.rows(), begun)))
}

/// What the second copy's node gets from the home, and for comparison from a worker with nothing of the volume.
fn idle_traffic(subject: &Subject<'_>, window: Duration) -> Result<String> {
    let [home, second, third] = subject.places()?;
    subject.ask("VACUUM ANALYZE ledger; CHECKPOINT")?;
    // PostgreSQL logs its running transactions once more, 15 s after the last.
    sleep(3 * ROUND);
    let nft = |line: &str| -> Result<String> {
        let said = subject.cluster.lab.exec_output(&second, &["nft", line])?;
        ensure!(said.status.success(), "nft {line}: {}", String::from_utf8_lossy(&said.stderr));
        Ok(String::from_utf8_lossy(&said.stdout).into_owned())
    };
    let workers: BTreeMap<_, _> = subject.cluster.workers()?.into_iter().collect();
    let (home, third) = (workers[&home], workers[&third]);
    nft(&format!(
        "add table ip bench; add chain ip bench counted {{ type filter hook prerouting priority -400; }}; \
         add rule ip bench counted ip saddr {home} counter; add rule ip bench counted ip saddr {third} counter"
    ))?;
    sleep(window);
    let listed = nft("list table ip bench")?;
    nft("delete table ip bench")?;
    let counters = listed.lines().filter_map(|line| {
        let (packets, bytes) = line.split_once("counter packets ")?.1.split_once(" bytes ")?;
        Some(format!("{packets} packets, {bytes} bytes"))
    });
    let [from_home, from_third] = <[String; 2]>::try_from(counters.collect::<Vec<_>>())
        .map_err(|found| anyhow::anyhow!("two counters were expected: {found:?}"))?;
    Ok(format!("in {window:?} {from_home} from the home; {from_third} from another worker"))
}

/// Over SFTP, whose server shares the machine's processors and disk.
fn backups(subject: &Subject<'_>, table: &mut Table) -> Result<()> {
    let sftp = Sftp::start(&subject.cluster.lab);
    let file = subject.cluster.lab.folder().join("credentials");
    fs::write(&file, &sftp.credentials).context("writing the credentials")?;
    subject.cluster.ctl(&["secret", "create", "keys", &file.to_string_lossy()])?;
    let target = ["--backup-to", &sftp.target, "--backup-credentials", "keys"];
    subject.cluster.ctl(&[&["cluster", "update"], &target[..]].concat())?;
    let first = subject.run("volume backup db")?;
    let bytes = subject.part()?["backup"]["last"]["bytes"].as_u64().context("no backup's size")?;
    let speed =
        |took: Duration| format!("{took:.1?}, {:.0} MB/s", bytes as f64 / 1e6 / took.as_secs_f64());
    table.add("first backup", speed(first), "50 MB/s a core");
    table.add("next backup", format!("{:.1?}", subject.run("volume backup db")?), "");
    table.add("restore", speed(subject.run("volume restore db --as restored --yes")?), "");
    subject.run("volume rm restored")?;
    subject.run("cluster update --backup-to off").map(drop)
}

fn rollback(subject: &Subject<'_>) -> Result<String> {
    let mut before = subject.write(PAUSE)?;
    before.stop();
    subject.run("service update --env-add VERSION=2 db")?;
    let writer = subject.write(PAUSE)?;
    subject.ask("DROP TABLE ballast")?;
    let begun = Instant::now();
    subject.run("service rollback --with-data --yes db")?;
    goes_on(&writer)?;
    require_every_row(&before).context("rolling back")?;
    subject.ask("TABLE ballast LIMIT 1")?;
    Ok(format!("{:.1?}", back_after(&writer.rows(), begun)?))
}

fn lost_machine(subject: &Subject<'_>) -> Result<String> {
    let [home, ..] = subject.places()?;
    let writer = subject.write(PAUSE)?;
    sleep(ROUND * 7 / 2);
    let killed = Instant::now();
    subject.cluster.lab.kill(&home)?;
    goes_on(&writer)?;
    let lost = missing(&writer)?;
    let age = lost.first().map(|row| killed.saturating_duration_since(row.acknowledged));
    let away = back_after(&writer.rows(), killed)?;
    Ok(format!("{away:.1?}; {} rows of the last {:.1?} lost", lost.len(), age.unwrap_or_default()))
}

/// From `moment` to the row that ended the longest stop since.
fn back_after(rows: &[Row], moment: Instant) -> Result<Duration> {
    let later = rows.windows(2).filter(|pair| pair[1].acknowledged > moment);
    let pair = later.max_by_key(|pair| pair[1].acknowledged - pair[0].acknowledged);
    Ok(pair.context("no row was written")?[1].acknowledged - moment)
}
