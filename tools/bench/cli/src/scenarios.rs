//! The scenarios that are measured in the same way for both orchestrators. Each ends when a replica answers an HTTP
//! request from the lab's client.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use xtask::cluster::{LabCluster, kill_process};

use super::report::{BenchReport, BenchScenario, Orchestrator};

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The pause before each measurement, so that it does not include the cleanup after the previous step.
const PAUSE: Duration = Duration::from_millis(1500);

/// An orchestrator that can run the service `web`.
pub(super) trait WebDeployer {
    const ORCHESTRATOR: Orchestrator;

    fn cluster(&self) -> &LabCluster;

    /// Creates the service with two replicas that answer on port 80, and returns without waiting for them.
    fn create_web(&self, flags: &[&str]) -> Result<()>;

    fn remove_web(&self) -> Result<()>;
}

/// Measures creation and restart. Each kill uses a new service, because the restart back-off grows with every failure
/// of a slot.
pub(super) fn measure_create_and_restart<D: WebDeployer>(
    deployer: &D,
    report: &mut BenchReport,
) -> Result<()> {
    let cluster = deployer.cluster();
    for (scenario, flags) in [
        (BenchScenario::ExitToReplaced, &[][..]),
        (BenchScenario::ExitToReplacedWithoutDelay, &["--restart-delay", "0s"]),
    ] {
        std::thread::sleep(PAUSE);
        let started = Instant::now();
        deployer.create_web(flags)?;
        let (replicas, _) = cluster.wait_for_replicas(WAIT_TIMEOUT, |seen| seen.len() == 2)?;
        let creation = if report.has_sample(BenchScenario::FirstCreateToRunning, D::ORCHESTRATOR) {
            BenchScenario::CreateToRunning
        } else {
            BenchScenario::FirstCreateToRunning
        };
        report.add_sample(creation, D::ORCHESTRATOR, started.elapsed());

        let victim = replicas.into_iter().next().context("no replica answered")?;
        let process = cluster.web_process(&victim.node)?;
        std::thread::sleep(PAUSE);
        let started = Instant::now();
        kill_process(process.pid)?;
        cluster.wait_for_replicas(WAIT_TIMEOUT, move |seen| {
            seen.values().any(|replica| replica.slot == victim.slot && replica.task != victim.task)
        })?;
        report.add_sample(scenario, D::ORCHESTRATOR, started.elapsed());
        remove_web_and_wait(deployer)?;
    }
    Ok(())
}

/// Cuts the power of a worker that runs one of two replicas. Returns the worker, which is still powered off.
pub(super) fn measure_worker_loss<D: WebDeployer>(
    deployer: &D,
    report: &mut BenchReport,
) -> Result<String> {
    let cluster = deployer.cluster();
    let (replicas, _) = cluster.wait_for_replicas(WAIT_TIMEOUT, |seen| seen.len() >= 2)?;
    let victim = replicas.into_iter().next().context("no replica answered")?.node;
    let started = Instant::now();
    cluster.lab.kill(&victim)?;
    let dead_node = victim.clone();
    cluster.wait_for_replicas(WAIT_TIMEOUT, move |seen| {
        seen.values().filter(|replica| replica.node != dead_node).count() >= 2
    })?;
    report.add_sample(BenchScenario::WorkerLossToReplaced, D::ORCHESTRATOR, started.elapsed());
    Ok(victim)
}

pub(super) fn remove_web_and_wait(deployer: &impl WebDeployer) -> Result<()> {
    deployer.remove_web()?;
    let cluster = deployer.cluster();
    wait_until("the removal of the service's containers", || {
        Ok(cluster.workers()?.iter().all(|(worker, _)| cluster.web_process(worker).is_err()))
    })
}

/// Waits for a condition. The timeout aborts the benchmark if the cluster is stuck.
pub(super) fn wait_until(
    description: &str,
    mut condition: impl FnMut() -> Result<bool>,
) -> Result<()> {
    let started = Instant::now();
    while !condition()? {
        ensure!(
            started.elapsed() < WAIT_TIMEOUT,
            "{description} did not happen within {WAIT_TIMEOUT:?}"
        );
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
