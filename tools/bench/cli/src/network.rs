//! `cargo xtask bench network`: measures the cost of task-to-task traffic, published ports and DNS, compared with
//! Docker's networks, HAProxy and plain hosts.
//!
//! The benchmark starts a cluster of one manager and two workers, a second cluster whose workers use the tunnel, and
//! `dockerd` on two separate nodes. The same clients and servers run in the network namespaces of all their tasks.
//! `topology` finds these namespaces, `traffic` generates load, `meter` measures CPU time, `dns` sends DNS queries, and
//! `report` compares the results. Each run measures all network paths in turn, so that a temporary slowdown of the host
//! affects all of them.

mod dns;
mod meter;
mod report;
mod topology;
mod traffic;

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use cluster_lab::{Lab, LabOptions};

pub(super) use meter::busy_percent;
pub(super) use topology::retry;

use meter::CpuMeter;
use report::NetworkReport;
use topology::NetworkPath;
use traffic::TrafficKind;
use xtask::cargo;
use xtask::cluster::{BuildProfile, LabCluster};
use xtask::image;
use xtask::interrupt;
use xtask::phases::PhaseTimer;
use xtask::setup;

const LAB_NAME: &str = "bench-network";
const DOCKER_LAB_NAME: &str = "bench-docker";
const TUNNEL_LAB_NAME: &str = "bench-tunnel";

#[derive(clap::Args)]
pub(super) struct NetworkBenchArgs {
    /// Use the binaries in this directory instead of building them.
    #[arg(long)]
    bin_dir: Option<PathBuf>,
    /// Number of runs of each measurement.
    #[arg(long, default_value_t = 5)]
    runs: usize,
}

pub(super) fn run(args: &NetworkBenchArgs) -> Result<()> {
    ensure!(args.runs > 0, "--runs must be at least 1");
    let mut phases = PhaseTimer::new();
    phases.run("set-up", || setup::ensure_root_and_tools(&[setup::LAB]))?;
    let bin_dir = phases.run("build", || {
        LabCluster::build_binaries(args.bin_dir.as_deref(), BuildProfile::Release)
    })?;
    let archive = phases.run("image", image::build)?;
    interrupt::remove_labs_on_signal(&[LAB_NAME, DOCKER_LAB_NAME, TUNNEL_LAB_NAME])?;
    let mut report = NetworkReport::new(args.runs);
    let docker_paths =
        phases.run("docker", || Ok(set_up_docker(&bin_dir, &archive, &mut report)))?;
    let result =
        phases.run("cluster", || run_clusters(&bin_dir, &archive, docker_paths, &mut report));
    Lab::remove_in(&LabOptions::new(DOCKER_LAB_NAME, &bin_dir).labs_dir, DOCKER_LAB_NAME)?;
    result?;
    print!("{report}");
    eprintln!("bench: {}", phases.summary());
    Ok(())
}

/// Returns the paths over Docker's bridge and overlay network, if Docker is installed and works.
fn set_up_docker(bin_dir: &Path, archive: &Path, report: &mut NetworkReport) -> Vec<NetworkPath> {
    if !setup::has_binary("dockerd") || !setup::has_binary("docker") {
        report.note("Docker is not installed here (`apt install docker.io`), so it was skipped.");
        return Vec::new();
    }
    // Our own results are still printed if Docker does not run on this kernel.
    let mut paths = Vec::new();
    match topology::docker_paths(DOCKER_LAB_NAME, bin_dir, archive) {
        Ok((bridge, overlay)) => {
            paths.push(bridge);
            match overlay {
                Ok(overlay) => paths.push(overlay),
                Err(error) => report.note(&format!("Docker's overlay was skipped: {error:#}.")),
            }
        }
        Err(error) => report.note(&format!("Docker was skipped: {error:#}.")),
    }
    paths
}

fn run_clusters(
    bin_dir: &Path,
    archive: &Path,
    docker_paths: Vec<NetworkPath>,
    report: &mut NetworkReport,
) -> Result<()> {
    let options = |name| LabOptions { managers: 1, workers: 2, ..LabOptions::new(name, bin_dir) };
    let mut tunnel = options(TUNNEL_LAB_NAME);
    tunnel.env.push(("CLUSTER_WORKER_DIRECT".to_owned(), "false".to_owned()));
    with_cluster(&tunnel, |tunnel_cluster| {
        let tasks = topology::start_tasks(tunnel_cluster, archive)?;
        let paths = docker_paths.into_iter().chain([topology::tunnel_path(&tasks)?]).collect();
        with_cluster(&options(LAB_NAME), |cluster| measure(cluster, archive, paths, report))
    })
}

/// Starts a cluster, runs `work` on it, and removes the cluster again.
pub(super) fn with_cluster(
    options: &LabOptions,
    work: impl FnOnce(&LabCluster) -> Result<()>,
) -> Result<()> {
    Lab::remove_in(&options.labs_dir, &options.name)?;
    let cluster = LabCluster::with_options(options)?;
    let result = work(&cluster);
    if result.is_err() {
        cluster.save_logs(&cargo::metadata()?.target_directory.join("bench-logs"))?;
    }
    let removed = cluster.down();
    result.and(removed)
}

fn measure(
    cluster: &LabCluster,
    archive: &Path,
    mut paths: Vec<NetworkPath>,
    report: &mut NetworkReport,
) -> Result<()> {
    let tasks = topology::start_tasks(cluster, archive)?;
    paths.extend(topology::cluster_paths(cluster, &tasks)?);
    let has_haproxy = setup::has_binary("haproxy");
    if !has_haproxy {
        report.note("HAProxy is not installed here (`apt install haproxy`), so it was skipped.");
    }
    paths.extend(topology::baseline_paths(cluster, has_haproxy)?);
    for path in &paths {
        topology::retry(&format!("a response: {}", path.kind.title()), || {
            traffic::probe(&path.from, path.to)
        })?;
    }
    report.background_cpu_percent = meter::busy_percent()?;
    let meter = CpuMeter::new(&cluster.lab)?;
    for run in 1..=report.runs {
        eprintln!("    run {run}");
        for kind in [TrafficKind::Small, TrafficKind::Bulk] {
            for path in &paths {
                let rate = traffic::measure(&meter, &path.from, path.to, kind)?;
                report.add_sample(path.kind, kind, rate);
            }
        }
        report.dns_rates.push(dns::responses_per_second(&tasks.caller, topology::LOCAL_SERVICE)?);
    }
    Ok(())
}
