//! Scale benchmark: runs thousands of simulated workers in one process against real managers.
//!
//! Everything between the API and a worker's session is production code: manager processes with Raft logs on disk,
//! consensus, planners, mutual TLS, gRPC, heartbeats, assignments and status reports. Only the container runtime is
//! simulated: a task starts after a fixed delay and exits when the benchmark commands it to.
//!
//! `cargo xtask bench scale` builds and runs the benchmark. A *shape* is one load scenario. Each run prints the
//! latencies that workers observed and the resources that managers used.

mod api;
mod cpu_limit;
mod fleet;
mod managers;
mod process;
mod report;
mod shapes;
mod timeline;
mod worker;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Parser, ValueEnum};
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};

use crate::fleet::WorkerFleet;
use crate::managers::ManagerGroup;
use crate::report::BenchReport;
use crate::shapes::{BenchRun, LoadShape};

/// Nice value of the threads that run workers.
const WORKERS_NICE: i32 = -10;
/// Time for which the host's idle CPU load is sampled before a shape starts.
const IDLE_SAMPLE_TIME: Duration = Duration::from_secs(2);
/// If idle sessions alone cause more CPU load than this, the results reflect the host rather than the managers.
const MAX_IDLE_CPU_LOAD: f64 = 0.8;

/// Measure managers with thousands of simulated workers.
#[derive(Parser)]
#[command(name = "cluster-scale")]
struct ScaleArgs {
    /// Simulated workers
    #[arg(long, default_value_t = 5000)]
    nodes: u32,
    /// Manager processes
    #[arg(long, default_value_t = 3)]
    managers: u32,
    /// Load scenario: a number from 1 to 10, or a name
    #[arg(long, value_parser = shapes::parse, default_value = "1")]
    shape: LoadShape,
    /// Factor for the shape's task count: 0.1 runs a tenth
    #[arg(long, default_value_t = 1.0)]
    scale: f64,
    /// How long a simulated container takes to start
    #[arg(long, default_value_t = 0)]
    start_ms: u64,
    /// Container starts that fail, per thousand
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=1000))]
    fail_per_mille: u32,
    /// CPU limit of each manager while all workers reconnect, in cores [default: none]
    #[arg(long)]
    manager_cores: Option<f64>,
    /// Timeout for each step of a shape, in seconds
    #[arg(long, default_value_t = 300)]
    patience: u64,
    /// Directory with the cluster-manager binary
    #[arg(long)]
    bin_dir: PathBuf,
    /// Directory for the managers' data [default: a new temporary directory]
    #[arg(long)]
    work_dir: Option<PathBuf>,
    /// Keep the managers' data and logs
    #[arg(long)]
    keep: bool,
    /// Run as the load generator of the shape `overload`, at this request rate
    #[arg(long, hide = true)]
    flood: Option<f64>,
    #[arg(long, hide = true, requires = "flood")]
    flood_context: Option<PathBuf>,
    #[arg(long, hide = true, requires = "flood", value_delimiter = ',')]
    flood_managers: Vec<String>,
    /// Output format
    #[arg(long, value_enum, default_value_t = OutputFormat::Text)]
    output: OutputFormat,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum OutputFormat {
    Text,
    /// One line
    Json,
}

fn main() -> ExitCode {
    let cli = ScaleArgs::parse();
    if let (Some(rate), Some(context)) = (cli.flood, &cli.flood_context) {
        return to_exit_code(run_load_generator(&cli, rate, context));
    }
    match run(&cli) {
        Ok(report) => {
            match cli.output {
                OutputFormat::Text => print!("{report}"),
                OutputFormat::Json => println!("{}", report.to_json()),
            }
            ExitCode::SUCCESS
        }
        Err(error) => to_exit_code(Err(error)),
    }
}

fn to_exit_code(outcome: Result<()>) -> ExitCode {
    let Err(error) = outcome else { return ExitCode::SUCCESS };
    eprintln!("error: {error:#}");
    ExitCode::FAILURE
}

fn run_load_generator(cli: &ScaleArgs, rate: f64, context: &Path) -> Result<()> {
    process::raise_file_limit(4096)?;
    let runtime = tokio::runtime::Runtime::new().context("starting the runtime")?;
    let context = cluster_identity::Context::load(context).context("reading the context")?;
    runtime.block_on(async {
        let mut api = api::ApiClient::new(context)?;
        api.set_managers(cli.flood_managers.clone())?;
        shapes::overload::generate_load(api, rate).await;
        Ok(())
    })
}

fn run(cli: &ScaleArgs) -> Result<BenchReport> {
    ensure!(cli.scale > 0.0 && cli.scale <= 10.0, "field `--scale`: use a number from 0 to 10");
    ensure!(cli.nodes > 0, "field `--nodes`: at least 1");
    ensure!((1..=9).contains(&cli.managers), "field `--managers`: from 1 to 9");
    ensure!(
        cli.manager_cores.is_none_or(|cores| cores >= 0.05
            && [LoadShape::MassReconnect, LoadShape::Networks].contains(&cli.shape)),
        "field `--manager-cores`: use at least 0.05, and the shape `mass-reconnect` or `networks`"
    );
    // Each worker needs one socket here and one in a manager. The rest is headroom.
    process::raise_file_limit(u64::from(cli.nodes) * 2 + 4096)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .context("starting the runtime")?;
    let workers = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .thread_name("workers")
        .on_thread_start(raise_priority)
        .build()
        .context("starting the workers' threads")?;
    // Managers are killed on drop, which the default action of a signal would skip.
    let report = runtime.block_on(async {
        let mut sigterm = signal(SignalKind::terminate()).context("listening for signals")?;
        tokio::select! {
            report = measure(cli, workers.handle()) => report,
            _ = sigterm.recv() => bail!("interrupted"),
            _ = tokio::signal::ctrl_c() => bail!("interrupted"),
        }
    });
    workers.shutdown_timeout(Duration::from_secs(1));
    runtime.shutdown_timeout(Duration::from_secs(1));
    report
}

/// Raises the priority of the calling thread. Real workers run on their own hosts, so they do not compete with busy
/// managers for CPU time.
fn raise_priority() {
    if let Err(error) = rustix::process::nice(WORKERS_NICE) {
        eprintln!("scale: failed to raise the priority of the workers: {error}");
    }
}

async fn measure(cli: &ScaleArgs, workers: &Handle) -> Result<BenchReport> {
    let mut dir = tempfile::Builder::new();
    dir.prefix("cluster-scale-").disable_cleanup(cli.keep);
    let dir = match &cli.work_dir {
        Some(parent) => dir.tempdir_in(parent),
        None => dir.tempdir(),
    };
    let dir = dir.context("creating a directory for the managers")?;
    if cli.keep {
        eprintln!("scale: data and logs are kept in {}", dir.path().display());
    }
    let timeout = Duration::from_secs(cli.patience);
    let managers = ManagerGroup::start(&cli.bin_dir, dir.path(), cli.managers).await?;
    let behaviour = worker::WorkerBehaviour {
        start_delay: Duration::from_millis(cli.start_ms),
        fail_per_mille: cli.fail_per_mille,
        ..cli.shape.behaviour()
    };
    let fleet = WorkerFleet::join(&managers, cli.nodes, behaviour, timeout, workers).await?;
    let mut report = BenchReport::new(cli.shape.to_string(), cli.nodes, cli.managers);
    let busy = process::cpu_load(IDLE_SAMPLE_TIME).await?;
    report.put("busy_at_rest_percent", busy * 100.0, "% of the machine");
    if busy > MAX_IDLE_CPU_LOAD {
        eprintln!(
            "scale: with {} idle workers, {:.0} % of this host's CPU is in use: the results \
             will reflect the host rather than the managers; try fewer --nodes",
            cli.nodes,
            busy * 100.0
        );
    }
    let mut bench = BenchRun {
        managers,
        fleet,
        report,
        bin_dir: cli.bin_dir.clone(),
        scale: cli.scale,
        manager_cores: cli.manager_cores,
        timeout,
    };
    // Reset the lag, so that the joins do not count towards the shape.
    bench.fleet.take_lag();
    bench.run(cli.shape).await?;
    bench.put_lag("workers_lag_s");
    Ok(bench.report)
}
