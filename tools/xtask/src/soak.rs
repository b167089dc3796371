//! `cargo xtask soak`: runs a lab under the changes of a busy month, and checks that no daemon keeps growing.
//!
//! Each [`workload`] repeats its operation on a thread of its own, while the main thread samples the [`usage`] of the nodes.
//! The run fails if an operation fails, a daemon restarts or panics, or a resource still grows in the second half.

mod report;
mod usage;
mod workload;

use std::fs;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_lab::{Lab, LabOptions};

use self::usage::UsageRecord;
use self::workload::{HISTORY_TURNOVER, REGISTRY, SoakCluster, WORKLOADS, Workload};
use crate::cluster::{BuildProfile, LabCluster};
use crate::phases::PhaseTimer;
use crate::{cargo, interrupt, setup};

const LAB_NAME: &str = "soak";
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);
/// In a shorter run, the growth during the first turnover of the histories would reach into the second half.
const MIN_DURATION_FOR_TURNOVER: Duration = Duration::from_secs(40 * 60);

#[derive(clap::Args)]
pub struct SoakArgs {
    /// Duration of the run. Images, revisions and backups need five minutes to reach their limits.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..))]
    minutes: u32,
    /// Use a debug build instead of a release build.
    #[arg(long, conflicts_with = "bin_dir")]
    debug: bool,
    /// Use the binaries in this directory instead of building them.
    #[arg(long)]
    bin_dir: Option<PathBuf>,
    /// Leave the lab running at the end; `clusterctl lab down --name soak` removes it.
    #[arg(long)]
    keep: bool,
}

pub fn run(args: &SoakArgs) -> Result<()> {
    let mut phases = PhaseTimer::new();
    let tools = [setup::LAB, setup::BASIC, setup::SSH, setup::BUILDERS];
    phases.run("set-up", || setup::ensure_root_and_tools(&tools))?;
    let profile = if args.debug { BuildProfile::Debug } else { BuildProfile::Release };
    let bin_dir =
        phases.run("build", || LabCluster::build_binaries(args.bin_dir.as_deref(), profile))?;
    let report_dir = cargo::metadata()?.target_directory.join("soak");
    fs::create_dir_all(&report_dir)
        .with_context(|| format!("creating {}", report_dir.display()))?;

    interrupt::remove_labs_on_signal(&[LAB_NAME])?;
    let mut options = LabOptions::new(LAB_NAME, &bin_dir);
    options.worker_args =
        ["--insecure-registry", REGISTRY, "--image-retention", "30s"].map(String::from).into();
    options.env.push(("CLUSTER_TEST_IMAGE_BACKUP_RETENTION_MS".into(), "60000".into()));
    Lab::remove_in(&options.labs_dir, LAB_NAME).context("removing an earlier lab")?;
    let cluster = LabCluster::with_options(&options)?;
    let duration = Duration::from_secs(60) * args.minutes;
    let outcome = phases.run("soak", || soak(&cluster, duration, &report_dir));
    cluster.save_logs(&report_dir)?;
    println!("the samples, their graph and the nodes' logs are in {}", report_dir.display());
    outcome.and(if args.keep { Ok(()) } else { cluster.down() })
}

fn soak(cluster: &LabCluster, duration: Duration, report_dir: &Path) -> Result<()> {
    let soak = SoakCluster::create(cluster)?;
    let (started, mut record) = (Instant::now(), UsageRecord::default());
    let turnover = (duration >= MIN_DURATION_FOR_TURNOVER).then_some(&HISTORY_TURNOVER);
    let workloads: Vec<&Workload> = WORKLOADS.iter().chain(turnover).collect();
    let (sampled, tallies) = thread::scope(|scope| {
        let threads: Vec<_> = workloads
            .iter()
            .map(|workload| scope.spawn(|| repeat(workload, &soak, started + duration)))
            .collect();
        let sampled = sample_until_end(&soak, &mut record, duration, report_dir);
        let tallies = threads
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        (sampled, tallies.collect::<Vec<_>>())
    });
    sampled?;
    let mut faults = cluster.lab.panics();
    for (workload, WorkloadTally { runs, failures }) in workloads.iter().zip(tallies) {
        println!("    {runs:>6} {}", workload.name);
        if failures > 0 {
            faults.push(format!("{failures} of {runs} {} failed", workload.name));
        }
        // A cluster that does little leaks little.
        let planned = duration.as_secs() / workload.period_s;
        if u64::from(runs) < planned / 3 {
            faults.push(format!("only {runs} of {planned} {} were done", workload.name));
        }
    }
    println!("    {:>6} tasks", soak.task_count());
    print!("{}", report::table(&record));
    faults.extend(record.faults());
    faults.extend(soak.check_background_work().err().map(|error| format!("{error:#}")));
    ensure!(faults.is_empty(), "the soak found these faults:\n  {}", faults.join("\n  "));
    Ok(())
}

fn sample_until_end(
    soak: &SoakCluster<'_>,
    record: &mut UsageRecord,
    duration: Duration,
    report_dir: &Path,
) -> Result<()> {
    let (started, mut at, mut next_progress) = (Instant::now(), Duration::ZERO, PROGRESS_INTERVAL);
    loop {
        record.sample(&soak.cluster.lab, at)?;
        if at >= next_progress.min(duration) {
            eprintln!("    after {} min: {} tasks", at.as_secs() / 60, soak.task_count());
            record.remove_ended(at);
            report::write_files(record, report_dir)?;
            next_progress += PROGRESS_INTERVAL;
        }
        if at >= duration {
            return Ok(());
        }
        thread::sleep(SAMPLE_INTERVAL);
        at = started.elapsed();
    }
}

#[derive(Default)]
struct WorkloadTally {
    runs: u32,
    failures: u32,
}

/// Runs a workload's operation once in each period. An operation that takes longer delays the next one.
fn repeat(workload: &Workload, soak: &SoakCluster<'_>, end: Instant) -> WorkloadTally {
    let mut tally = WorkloadTally::default();
    while Instant::now() < end {
        interrupt::stop_if_interrupted();
        let next = end.min(Instant::now() + Duration::from_secs(workload.period_s));
        tally.runs += 1;
        if let Err(error) = (workload.operation)(soak, tally.runs) {
            tally.failures += 1;
            eprintln!("    one of the {} failed: {error:#}", workload.name);
        }
        thread::sleep(next.saturating_duration_since(Instant::now()));
    }
    tally
}
