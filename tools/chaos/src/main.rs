//! `cluster-chaos`, the binary behind `clusterctl lab chaos`. It injects faults into a local lab and checks the
//! results.

use std::io::Write;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Parser;
use cluster_chaos::{ChaosError, ChaosOptions, ChaosVerdict, Fault};
use cluster_lab::Lab;

/// Inject random faults into a lab under load, and check its behaviour
#[derive(Parser)]
#[command(name = "cluster-chaos", version)]
struct ChaosArgs {
    /// The lab's name
    #[arg(long)]
    name: String,
    /// How long to inject faults, excluding start-up and final checks
    #[arg(long, value_name = "M", default_value = "5", value_parser = parse_minutes)]
    minutes: Duration,
    /// The same seed injects the same faults on the same nodes at the same times (default: random)
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Which faults (default: all)
    #[arg(long, value_name = "LIST", value_parser = parse_fault_list)]
    kill: Option<FaultList>,
    /// An image of the example web server that every worker has
    #[arg(long, default_value = "web:1")]
    image: String,
}

/// A wrapper that makes clap treat the list as a single flag value.
#[derive(Clone)]
struct FaultList(Vec<Fault>);

fn parse_fault_list(text: &str) -> Result<FaultList, String> {
    ChaosOptions::parse_faults(text).map(FaultList)
}

fn parse_minutes(text: &str) -> Result<Duration, String> {
    let minutes: f64 = text.parse().map_err(|_| "not a number of minutes".to_owned())?;
    Duration::try_from_secs_f64(minutes * 60.0).map_err(|error| error.to_string())
}

fn main() -> ExitCode {
    let verdict = run(ChaosArgs::parse());
    let passed = verdict.and_then(|verdict| {
        let written = writeln!(std::io::stdout(), "{verdict}");
        written.map(|()| verdict.passed()).map_err(|source| ChaosError::Request {
            operation: "writing the verdict",
            reason: source.to_string(),
        })
    });
    match passed {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            log_line(&format!("error: {error}"));
            let causes = std::iter::successors(std::error::Error::source(&error), |e| e.source());
            causes.for_each(|cause| log_line(&format!("  cause: {cause}")));
            ExitCode::FAILURE
        }
    }
}

fn run(args: ChaosArgs) -> Result<ChaosVerdict, ChaosError> {
    let lab = Lab::open(&args.name)?;
    let seed = args.seed.unwrap_or_else(random_seed);
    let mut options = ChaosOptions::new(seed, args.minutes);
    options.image = args.image;
    if let Some(FaultList(faults)) = args.kill {
        options.faults = faults;
    }
    log_line(&format!(
        "chaos on lab {}, seed {seed}; Ctrl-C stops early and runs the checks",
        lab.name()
    ));
    cluster_chaos::run(&lab, &options, &stop_on_interrupt(), &mut log_line)
}

fn log_line(line: &str) {
    // Ignore a closed stderr, because the verdict is still needed.
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// Returns a random seed that is short enough to retype.
fn random_seed() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    u64::from(now.unwrap_or_default().subsec_nanos())
}

/// Returns a flag that is set on Ctrl-C.
fn stop_on_interrupt() -> Arc<AtomicBool> {
    let stop = Arc::new(AtomicBool::new(false));
    let flag = stop.clone();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let Ok(runtime) = runtime else { return };
        if runtime.block_on(tokio::signal::ctrl_c()).is_ok() {
            flag.store(true, Ordering::Release);
        }
    });
    stop
}
