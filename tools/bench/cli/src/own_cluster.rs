//! Measures our own cluster, as seen by an HTTP client on port 80 and by a user of `clusterctl`.
//!
//! A replica counts as running when it responds to HTTP through the routing mesh, which is stricter than its reported
//! state.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use cluster_lab::NodeRole;
use xtask::cargo;
use xtask::cluster::LabCluster;

use super::idle;
use super::load::{self, LoadGenerator, LoadSummary};
use super::report::{BenchReport, BenchScenario, Orchestrator};
use super::scenarios::{
    self, WebDeployer, measure_create_and_restart, remove_web_and_wait, wait_until,
};

pub(super) const LAB_NAME: &str = "bench";
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn measure(
    bin_dir: &Path,
    archive: &Path,
    runs: usize,
    report: &mut BenchReport,
) -> Result<()> {
    let cluster = LabCluster::up(LAB_NAME, bin_dir)?;
    let result = run_scenarios(&cluster, archive, runs, report);
    if result.is_err() {
        cluster.save_logs(&cargo::metadata()?.target_directory.join("bench-logs"))?;
    }
    let removed = cluster.down();
    result.and(removed)
}

fn run_scenarios(
    cluster: &LabCluster,
    archive: &Path,
    runs: usize,
    report: &mut BenchReport,
) -> Result<()> {
    cluster.lab.load_image(archive)?;
    let classify_daemon = |name: &str| match name {
        "cluster-manager" => Some("manager"),
        "cluster-worker" => Some("worker"),
        _ => None,
    };
    idle::measure(&cluster.lab, Orchestrator::Clusterctl, classify_daemon, report)?;
    for _ in 0..runs {
        measure_create_and_restart(cluster, report)?;
    }
    measure_rolling_update(cluster, runs, report)?;
    measure_under_load(cluster, report)?;
    cluster.create_web(&[])?;
    cluster.wait_for_replicas(WAIT_TIMEOUT, |seen| seen.len() == 2)?;
    let classify_shim = |name: &str| (name == "cluster-shim").then_some("shim, one a container");
    idle::measure(&cluster.lab, Orchestrator::Clusterctl, classify_shim, report)?;
    for _ in 0..runs {
        measure_worker_loss(cluster, report)?;
    }
    for run in 0..runs {
        measure_leader_loss(cluster, run, report)?;
    }
    Ok(())
}

impl WebDeployer for LabCluster {
    const ORCHESTRATOR: Orchestrator = Orchestrator::Clusterctl;

    fn cluster(&self) -> &LabCluster {
        self
    }

    fn create_web(&self, flags: &[&str]) -> Result<()> {
        let create = "service create --detach --name web --replicas 2 --publish 80:80";
        self.ctl(&[&create.split(' ').collect::<Vec<_>>(), flags, &["web:1"]].concat()).map(drop)
    }

    fn remove_web(&self) -> Result<()> {
        self.ctl(&["service", "rm", "web"]).map(drop)
    }
}

/// Measures a rolling update of ten replicas, from the command until the last new task is running.
fn measure_rolling_update(
    cluster: &LabCluster,
    runs: usize,
    report: &mut BenchReport,
) -> Result<()> {
    cluster.ctl(&[
        "service",
        "create",
        "--name",
        "web",
        "--replicas",
        "10",
        "--publish",
        "80:80",
        "--update-parallelism",
        "2",
        "--update-monitor",
        "0s",
        "web:1",
    ])?;
    for run in 0..runs {
        let image = if run % 2 == 0 { "web:2" } else { "web:1" };
        let started = Instant::now();
        cluster.ctl(&["service", "update", "--detach", "--image", image, "web"])?;
        wait_until("ten new tasks", || Ok(count_running(cluster, image)? == 10))?;
        report.add_sample(
            BenchScenario::RollingUpdate,
            Orchestrator::Clusterctl,
            started.elapsed(),
        );
        wait_until("the completion of the update", || {
            let service = cluster.ctl_json(&["service", "inspect", "web"])?;
            Ok(service.to_string().contains("\"completed\""))
        })?;
    }
    Ok(())
}

fn count_running(cluster: &LabCluster, image: &str) -> Result<usize> {
    let tasks = cluster.ctl_json(&["service", "ps", "web"])?;
    let rows = tasks.as_array().context("service ps printed no list")?;
    let running = rows.iter().filter(|task| {
        task["image"] == image
            && task["desired_state"] == "running"
            && task["observed_state"] == "running"
    });
    Ok(running.count())
}

/// Counts the failed requests to ten replicas during a rolling update, a drain, and the loss of a worker.
fn measure_under_load(cluster: &LabCluster, report: &mut BenchReport) -> Result<()> {
    let load = LoadGenerator::start(cluster)?;
    cluster.ctl(&["service", "update", "--image", "web:2", "--force", "web"])?;
    note_load_summary(report, "an update of ten replicas", load.stop(None)?);

    let load = LoadGenerator::start(cluster)?;
    cluster.ctl(&["node", "drain", "worker-1"])?;
    note_load_summary(report, "a drain", load.stop(None)?);
    cluster.ctl(&["node", "update", "--availability", "active", "worker-1"])?;

    let victim = cluster.workers()?.into_iter().find(|(name, _)| name == "worker-2");
    let (name, address) = victim.context("worker-2 is not running")?;
    let load = LoadGenerator::start(cluster)?;
    cluster.lab.kill(&name)?;
    wait_until("ten tasks on the remaining workers", || {
        let tasks = cluster.ctl_json(&["service", "ps", "web"])?;
        let rows = tasks.as_array().context("service ps printed no list")?;
        let running = rows.iter().filter(|task| {
            task["node"] != name.as_str()
                && task["desired_state"] == "running"
                && task["observed_state"] == "running"
        });
        Ok(running.count() == 10)
    })?;
    note_load_summary(
        report,
        "the loss of a worker (requests to the others)",
        load.stop(Some(address))?,
    );
    cluster.lab.start(&name)?;
    wait_until("the worker's return", || {
        let nodes = cluster.ctl_json(&["node", "ls"])?;
        let rows = nodes.as_array().context("node ls printed no list")?;
        Ok(rows.iter().any(|row| row["name"] == name.as_str() && row["state"] == "ready"))
    })?;
    remove_web_and_wait(cluster)
}

fn note_load_summary(report: &mut BenchReport, disruption: &str, summary: LoadSummary) {
    let error = summary.first_error.map(|error| format!(", first: {error}")).unwrap_or_default();
    report.note(&format!(
        "{} requests a second during {disruption}: {} sent, {} failed{error}; p99 {:.0} ms.",
        load::REQUESTS_PER_SECOND,
        summary.sent,
        summary.failed,
        summary.p99.as_secs_f64() * 1000.0
    ));
}

fn measure_worker_loss(cluster: &LabCluster, report: &mut BenchReport) -> Result<()> {
    let victim = scenarios::measure_worker_loss(cluster, report)?;
    cluster.lab.start(&victim)?;
    wait_until("the worker's return", || {
        let nodes = cluster.ctl_json(&["node", "ls"])?;
        let rows = nodes.as_array().context("node ls printed no list")?;
        Ok(rows.iter().any(|row| row["name"] == victim.as_str() && row["state"] == "ready"))
    })
}

fn measure_leader_loss(cluster: &LabCluster, run: usize, report: &mut BenchReport) -> Result<()> {
    let leader = cluster.leader()?;
    let started = Instant::now();
    cluster.lab.kill(&leader)?;
    // Labelling a worker is a write that affects no workload.
    let label = format!("bench.run={run}");
    wait_until("the first write", || {
        Ok(cluster.ctl(&["node", "update", "--label-add", &label, "worker-1"]).is_ok())
    })?;
    report.add_sample(
        BenchScenario::LeaderLossToWrite,
        Orchestrator::Clusterctl,
        started.elapsed(),
    );
    cluster.lab.start(&leader)?;
    let managers = cluster.lab.status()?.into_iter().filter(|node| node.role == NodeRole::Manager);
    let managers: Vec<_> = managers.map(|node| (node.name, node.address)).collect();
    wait_until("all managers to be up to date", || {
        managers.iter().try_fold(true, |all_current, (name, address)| {
            Ok(all_current && cluster.is_up_to_date(name, *address)?)
        })
    })
}
