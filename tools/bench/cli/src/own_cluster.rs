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
    let daemons = ["cluster-manager", "cluster-worker", "cluster-traffic"];
    idle::measure_nodes(&cluster.lab, Orchestrator::Clusterctl, &daemons, report)?;
    for _ in 0..runs {
        measure_create_and_restart(cluster, report)?;
    }
    measure_rolling_update(cluster, runs, report)?;
    measure_under_load(cluster, report)?;
    cluster.create_web(&[])?;
    cluster.wait_for_replicas(WAIT_TIMEOUT, |seen| seen.len() == 2)?;
    idle::measure_shims(&cluster.lab, Orchestrator::Clusterctl, "cluster-shim", report)?;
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
    report_load(report, "an update of ten replicas", load.stop(None)?);

    let load = LoadGenerator::start(cluster)?;
    cluster.ctl(&["node", "drain", "worker-1"])?;
    report_load(report, "a drain", load.stop(None)?);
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
    report_load(
        report,
        "a worker's power loss, sent to the other workers",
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

fn report_load(report: &mut BenchReport, disruption: &str, summary: LoadSummary) {
    if let Some(error) = summary.first_error {
        eprintln!("    the first failure: {error}");
    }
    let title = format!("{} requests a second during {disruption}", load::REQUESTS_PER_SECOND);
    let LoadSummary { failed, sent, p99, .. } = summary;
    let figure = format!("{failed} of {sent} fail; p99 {} ms", p99.as_millis());
    report.set_figure(&title, Orchestrator::Clusterctl, figure);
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
