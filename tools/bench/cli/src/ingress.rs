//! `cargo xtask bench ingress`: measures the cost of routes, compared with nginx, HAProxy and Caddy in front of the
//! same task.
//!
//! `site` sets up the cluster, `reference_proxies` starts the other proxies, `load` and `https_client` send requests,
//! `meter` measures CPU time and memory, and `report` compares the results. Each run measures all proxies in turn, so
//! that a temporary slowdown of the host affects all of them.

mod https_client;
mod load;
mod meter;
mod reference_proxies;
mod report;
mod site;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_lab::LabOptions;

use super::network::{busy_percent, retry, with_cluster};

use load::TransferDirection;
use meter::ProxyMeter;
use report::{IngressReport, ProxyKind, ProxyMetric};
use site::BenchSite;
use xtask::cluster::{BuildProfile, LabCluster};
use xtask::image;
use xtask::interrupt;
use xtask::phases::PhaseTimer;
use xtask::setup;

const LAB_NAME: &str = "bench-ingress";
const SMALL_RESPONSE_PATH: &str = "/bytes?count=1024";
/// Number of latency measurements in each run. A single pause of the host decides the p99 of a measurement.
const LATENCY_ROUNDS: usize = 3;

#[derive(clap::Args)]
pub(super) struct IngressBenchArgs {
    /// Use the binaries in this directory instead of building them.
    #[arg(long)]
    bin_dir: Option<PathBuf>,
    /// Number of runs of each measurement.
    #[arg(long, default_value_t = 5)]
    runs: usize,
    /// Do one short run, only to check that all measurements work.
    #[arg(long, conflicts_with = "runs")]
    quick: bool,
}

/// The size of the workload.
#[derive(Clone, Copy)]
struct WorkloadSize {
    runs: usize,
    window: Duration,
    transfer_bytes: u64,
    idle_clients: usize,
}

/// The addresses at which clients reach a proxy, and the meter of its processes.
struct ProxyEndpoint {
    proxy: ProxyKind,
    host: &'static str,
    http: SocketAddr,
    https: SocketAddr,
    meter: ProxyMeter,
}

pub(super) fn run(args: &IngressBenchArgs) -> Result<()> {
    ensure!(args.runs > 0, "--runs must be at least 1");
    let (runs, window_ms, transfer_bytes, idle_clients) =
        if args.quick { (1, 500, 64 << 20, 200) } else { (args.runs, 1500, 1 << 30, 800) };
    let size = WorkloadSize {
        runs,
        window: Duration::from_millis(window_ms),
        transfer_bytes,
        idle_clients,
    };
    let mut phases = PhaseTimer::new();
    phases.run("set-up", || setup::ensure_root_and_tools(&[setup::LAB, setup::HTTP]))?;
    let bin_dir = phases.run("build", || {
        LabCluster::build_binaries(args.bin_dir.as_deref(), BuildProfile::Release)
    })?;
    let archive = phases.run("image", image::build)?;
    interrupt::remove_labs_on_signal(&[LAB_NAME])?;
    let mut report = IngressReport::new(size);
    let options = LabOptions { managers: 1, ..LabOptions::new(LAB_NAME, bin_dir) };
    phases.run("cluster", || {
        with_cluster(&options, |cluster| measure(cluster, &archive, size, &mut report))
    })?;
    print!("{report}");
    eprintln!("bench: {}", phases.summary());
    Ok(())
}

fn measure(
    cluster: &LabCluster,
    archive: &Path,
    size: WorkloadSize,
    report: &mut IngressReport,
) -> Result<()> {
    let site = BenchSite::build(cluster, archive, size)?;
    let mut endpoints = vec![site.endpoint(ProxyKind::Ingress)?];
    endpoints.extend(reference_proxies::start(&site, report)?);
    let remote =
        [site.endpoint(ProxyKind::IngressBypass)?, site.endpoint(ProxyKind::IngressRelay)?];
    report.background_cpu_percent = busy_percent()?;
    for endpoint in &endpoints {
        measure_memory(&site, endpoint, report).with_context(|| endpoint.proxy.title())?;
    }
    for run in 1..=size.runs {
        eprintln!("    run {run}");
        let latencies = [ProxyMetric::Latency; LATENCY_ROUNDS];
        for metric in ProxyMetric::UNDER_LOAD.into_iter().chain(latencies) {
            let include_remote =
                [ProxyMetric::Http1, ProxyMetric::Download, ProxyMetric::Latency].contains(&metric);
            for endpoint in endpoints.iter().chain(remote.iter().filter(|_| include_remote)) {
                take_sample(&site, endpoint, metric, report)
                    .with_context(|| format!("{}: {}", endpoint.proxy.title(), metric.title()))?;
            }
        }
        report.add_sample(ProxyKind::Ingress, ProxyMetric::NewRoute, site.add_route(run)?);
        report.add_sample(
            ProxyKind::Ingress,
            ProxyMetric::NewCertificate,
            site.upload_certificate(run)?,
        );
    }
    Ok(())
}

/// Measures memory usage. This runs once, before any load: later a process could reuse memory that it has freed, which
/// would hide its real demand.
fn measure_memory(
    site: &BenchSite,
    endpoint: &ProxyEndpoint,
    report: &mut IngressReport,
) -> Result<()> {
    let (resident, anonymous) = endpoint.meter.idle_kib()?;
    report.add_sample(endpoint.proxy, ProxyMetric::IdleResident, resident);
    report.add_sample(endpoint.proxy, ProxyMetric::IdleAnonymous, anonymous);
    let growth = endpoint.meter.growth_kib(|| {
        load::transfer(site, endpoint, TransferDirection::Download)?;
        load::transfer(site, endpoint, TransferDirection::Upload)
    })?;
    report.add_sample(endpoint.proxy, ProxyMetric::MemoryGrowth, growth);
    let before = endpoint.meter.anonymous_kib()?;
    let clients = https_client::connect_idle_clients(site, endpoint)?;
    let per_client = (endpoint.meter.anonymous_kib()? - before) / clients.len() as f64;
    report.add_sample(endpoint.proxy, ProxyMetric::IdleClient, per_client);
    Ok(())
}

fn take_sample(
    site: &BenchSite,
    endpoint: &ProxyEndpoint,
    metric: ProxyMetric,
    report: &mut IngressReport,
) -> Result<()> {
    let before = endpoint.meter.cpu_seconds()?;
    let value = match metric {
        ProxyMetric::Download | ProxyMetric::Upload => {
            let direction = if metric == ProxyMetric::Upload {
                TransferDirection::Upload
            } else {
                TransferDirection::Download
            };
            load::transfer(site, endpoint, direction)?;
            (endpoint.meter.cpu_seconds()? - before) * f64::from(1 << 30)
                / site.size.transfer_bytes as f64
        }
        ProxyMetric::Latency => {
            // All proxies get the same request rate, unless it exceeds half of a proxy's own throughput.
            let throughput = |proxy| {
                report.latest(proxy, ProxyMetric::Throughput).context("throughput was not measured")
            };
            let rate = throughput(endpoint.proxy)?.min(throughput(ProxyKind::Ingress)?) / 2.0;
            https_client::p99_latency(site, endpoint, rate)?
        }
        _ => {
            let requests = load::send_small_requests(site, endpoint, metric)?;
            if metric == ProxyMetric::Http1 {
                let rate = requests / site.size.window.as_secs_f64();
                report.add_sample(endpoint.proxy, ProxyMetric::Throughput, rate);
            }
            (endpoint.meter.cpu_seconds()? - before) / requests
        }
    };
    report.add_sample(endpoint.proxy, metric, value);
    Ok(())
}
