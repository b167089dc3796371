//! The conditions of the benchmark, each with its goal.

use std::fs;
use std::net::SocketAddr;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_tests::data::S3Server;
use xtask::cluster::http_get;

use super::lab::SlowLab;
use crate::report::format_duration;

const SECOND: Duration = Duration::from_secs(1);
const DEPLOY_INTERVAL: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Condition {
    /// healthy servers; a worker dies, and then the leader
    Healthy,
    /// fsync 250 ms; the leader dies
    SlowElection,
    /// fsync 1 s everywhere, 30 s
    Fsync1,
    /// fsync 2 s everywhere, 30 s
    Fsync2,
    /// fsync 5 s everywhere, 30 s
    Fsync5,
    /// one server, fsync 2 s, one deploy
    SlowDeploy,
    /// 150 ms round trip, 1 % loss, 30 s
    Distance,
    /// each server pauses 0.5, 1 and 2 s every 10 s; 30 s after each length's first pauses
    Pauses,
    /// a volume's server pauses 5 s, three times
    HomePauses,
    /// the only replica needs 20 s to start, and its server pauses 6 s
    SlowStarter,
    /// a volume's server dies, and the leader changes every 16 s
    ChangingLeaders,
    /// fsync 1 s, until a warning names the disk; the same without a leader
    DiskWarning,
    /// pauses of up to 2 s, fsync 500 ms, 100 ms round trip with 1 % loss, and a deploy every five minutes
    Combined,
}

/// The result in words, and whether it meets the goal.
type Outcome = Result<(String, bool)>;

impl Condition {
    pub fn servers(self) -> usize {
        if self == Self::SlowDeploy { 1 } else { 3 }
    }

    pub fn measure(self, lab: &SlowLab, combined_time: Duration) -> Outcome {
        match self {
            Self::Healthy => healthy(lab),
            Self::SlowElection => {
                lab.slow_down_disks(250)?;
                let (time, terms) = lose_leader(lab)?;
                Ok((
                    format!("a write after {}; elections: {terms}", format_duration(time)),
                    time < 3 * SECOND && terms <= 3,
                ))
            }
            Self::Fsync1 => slow_disks(lab, 1_000),
            Self::Fsync2 => slow_disks(lab, 2_000),
            Self::Fsync5 => slow_disks(lab, 5_000),
            Self::SlowDeploy => {
                lab.slow_down_disks(2_000)?;
                let seen = lab.observe(|| lab.ctl("service create --name new web:1").map(drop))?;
                Ok((seen.to_string(), seen.nodes_down + seen.restarts == 0))
            }
            Self::Distance => {
                let seen =
                    lab.observe(|| lab.lengthen_round_trips(150).map(|()| sleep(30 * SECOND)))?;
                Ok((seen.to_string(), seen.terms <= 1))
            }
            Self::Pauses => pauses(lab),
            Self::HomePauses => {
                let home = [lab.node_of("db")?];
                let pause = |_| lab.pause(&home, 5 * SECOND).map(|()| sleep(8 * SECOND));
                let (task, seen) =
                    (lab.running_task("db")?, lab.observe(|| (0..3).try_for_each(pause))?);
                let restarts = usize::from(lab.running_task("db")? != task);
                let text = format!(
                    "nodes down: {}, restarts of the database: {restarts}",
                    seen.nodes_down
                );
                Ok((text, seen.nodes_down <= 1 && restarts == 0))
            }
            Self::SlowStarter => slow_starter(lab),
            Self::ChangingLeaders => changing_leaders(lab),
            Self::DiskWarning => disk_warning(lab),
            Self::Combined => combined(lab, combined_time),
        }
    }
}

/// Returns the time until the condition holds. A failed command counts as "not yet".
fn time_until(what: &str, mut condition: impl FnMut() -> Result<bool>) -> Result<Duration> {
    let started = Instant::now();
    while !condition().unwrap_or(false) {
        ensure!(started.elapsed() < 100 * SECOND, "no {what} in 100 s");
        sleep(Duration::from_millis(50));
    }
    Ok(started.elapsed())
}

/// Returns the time until the next write, and the number of terms.
fn lose_leader(lab: &SlowLab) -> Result<(Duration, u64)> {
    lab.write(0)?;
    let (leader, term, started) = (lab.cluster.leader()?, lab.term()?, Instant::now());
    lab.cluster.lab.kill(&leader)?;
    time_until("write", || lab.write(1).map(|()| true))?;
    Ok((started.elapsed(), lab.term()? - term))
}

fn healthy(lab: &SlowLab) -> Outcome {
    let (worker, started) = (lab.node_of("web")?, Instant::now());
    lab.cluster.lab.kill(&worker)?;
    time_until("failure", || Ok(lab.json(&format!("node inspect {worker}"))?["state"] == "down"))?;
    let down = started.elapsed();
    let (write, _) = lose_leader(lab)?;
    let [write_text, down_text] = [write, down].map(format_duration);
    let text = format!("a write after {write_text}; the worker is down after {down_text}");
    Ok((text, write.as_millis() <= 1_200 && down.as_millis() <= 3_300))
}

fn slow_disks(lab: &SlowLab, delay_ms: u64) -> Outcome {
    let seen = lab.observe(|| {
        lab.slow_down_disks(delay_ms)?;
        sleep(30 * SECOND);
        lab.slow_down_disks(0)
    })?;
    Ok((seen.to_string(), seen.terms == 0 && (seen.failed_commands == 0 || delay_ms > 2_000)))
}

fn pauses(lab: &SlowLab) -> Outcome {
    let mut terms = Vec::new();
    for duration in [SECOND / 2, SECOND, 2 * SECOND] {
        lab.pause_each_server(duration)?;
        terms.push(lab.observe(|| (0..3).try_for_each(|_| lab.pause_each_server(duration)))?.terms);
    }
    Ok((format!("elections: {terms:?}"), terms == [0; 3]))
}

fn slow_starter(lab: &SlowLab) -> Outcome {
    lab.ctl("service update --env-add START_DELAY_MS=20000 web")?;
    let (node, worker) = (lab.node_of("web")?, lab.cluster.workers()?[0].1);
    let answers = || {
        Ok(lab
            .cluster
            .lab
            .in_netns("client", move || http_get(SocketAddr::new(worker, 8080), "/"))?
            .is_ok())
    };
    time_until("first response", answers)?;
    lab.pause(&[node], 6 * SECOND)?;
    let resumed = Instant::now();
    // The old task may answer once before it is stopped, so the last failure counts.
    let mut last_failure = Duration::ZERO;
    while resumed.elapsed() < 30 * SECOND {
        last_failure = if answers()? { last_failure } else { resumed.elapsed() };
        sleep(SECOND / 10);
    }
    Ok((
        format!("requests fail for {:.1} s after the pause", last_failure.as_secs_f64()),
        last_failure < 5 * SECOND,
    ))
}

fn changing_leaders(lab: &SlowLab) -> Outcome {
    time_until("second copy", || {
        Ok(lab.json("volume inspect db")?["parts"][0]["second_copy"]["state"] == "current")
    })?;
    let (home, started) = (lab.node_of("db")?, Instant::now());
    lab.cluster.lab.kill(&home)?;
    let mut next_change = 5 * SECOND;
    time_until("failover", || {
        if started.elapsed() > next_change {
            next_change += 16 * SECOND;
            // This pause is longer than any allowance.
            lab.pause(&[lab.cluster.leader()?], 6 * SECOND)?;
        }
        Ok(lab.node_of("db")? != home)
    })?;
    let elapsed = started.elapsed();
    Ok((format!("a failover after {}", format_duration(elapsed)), elapsed < 45 * SECOND))
}

fn disk_warning(lab: &SlowLab) -> Outcome {
    lab.slow_down_disks(1_000)?;
    let is_named = || {
        let info = lab.json("cluster info --stale")?;
        Ok(info["warning_details"]
            .as_array()
            .is_some_and(|all| all.iter().any(|it| it["kind"] == "disk_slow")))
    };
    let mut number = 0;
    let with_leader = time_until("warning", || {
        number += 1;
        lab.write(number).and_then(|()| is_named())
    })?;
    ["manager-2", "manager-3"].into_iter().try_for_each(|manager| lab.cluster.lab.kill(manager))?;
    sleep(5 * SECOND);
    let without = time_until("warning without a leader", is_named)?;
    Ok((
        format!("after {} and {}", format_duration(with_leader), format_duration(without)),
        with_leader.max(without) < 60 * SECOND,
    ))
}

fn combined(lab: &SlowLab, duration: Duration) -> Outcome {
    lab.ctl("service create --name app --route app.test,port=80,tls=off web:1")?;
    let mut server = S3Server::start(&xtask::setup::python::moto()?);
    let (target, file) =
        (server.attach(&lab.cluster.lab), lab.cluster.lab.dir().join("credentials"));
    fs::write(&file, S3Server::CREDENTIALS).context("writing the credentials")?;
    lab.cluster.ctl(&["secret", "create", "keys", &file.to_string_lossy()])?;
    lab.slow_down_disks(500)?;
    lab.lengthen_round_trips(100)?;
    let started = Instant::now();
    let deploy = || {
        lab.cluster.ctl(&[
            "cluster",
            "update",
            "--backup-to",
            &target,
            "--backup-credentials",
            "keys",
        ])?;
        let mut deploys = 0;
        while DEPLOY_INTERVAL * deploys < duration {
            sleep((DEPLOY_INTERVAL * deploys).saturating_sub(started.elapsed()));
            lab.ctl(&format!("service update --env-add RELEASE={deploys} app"))?;
            deploys += 1;
        }
        anyhow::Ok(deploys)
    };
    let mut deploys = 0;
    let seen = lab.observe(|| {
        thread::scope(|scope| {
            let deploys_done = scope.spawn(deploy);
            let mut lengths = [SECOND / 2, 2 * SECOND, SECOND].into_iter().cycle();
            while let Some(length) = lengths.next().filter(|_| started.elapsed() < duration) {
                lab.pause_each_server(length)?;
            }
            deploys_done.join().expect("the deploys do not panic").map(|count| deploys = count)
        })
    })?;
    let is_backed_up = lab.json("cluster info")?["data"]["state_backup_at_ms"].is_u64();
    let backup = if is_backed_up { "the state is backed up" } else { "the state is not backed up" };
    Ok((
        format!("{seen}; {deploys} deploys; {backup}"),
        seen.restarts + seen.failed_commands == 0 && is_backed_up,
    ))
}
