//! The drill: an end-to-end test that operates the packages on virtual machines as a user would, and injects the
//! failures of real hosts.
//!
//! Each step begins with an empty cluster and is followed by a check of the journals, and `doctor` runs at the end.
//! After a failure the journals are saved, and the lab is left unchanged for inspection.

mod architectures;
mod backup;
mod cluster;
mod confinement;
mod connections;
mod console;
mod counter;
mod disk;
mod docker;
pub mod first_day;
mod health;
mod memory;
mod metrics;
mod networks;
mod postgres;
mod power;
mod reset;
pub mod route_costs;
mod runtimes;
mod steps;
mod tour;
mod upgrade;
mod volumes;
mod web;

use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Result, anyhow, ensure};
use clap::ValueEnum as _;
use cluster_vmlab::VmLab;
use xtask::image;
use xtask::phases::{PhaseTimer, format_elapsed};

use self::steps::DrillStep;
use super::provision;

#[derive(clap::Args)]
#[group(id = "drill")]
pub struct DrillArgs {
    /// Run only these steps, in the drill's order; may be repeated.
    #[arg(long, value_enum, value_delimiter = ',')]
    step: Vec<DrillStep>,
    /// Run the quick subset of the steps, in which no machine loses power.
    #[arg(long, conflicts_with = "step")]
    quick: bool,
    /// Run the remaining steps after one has failed.
    #[arg(long)]
    keep_going: bool,
    /// Directory with newer packages to upgrade to [default: the installed packages, repacked with a higher version].
    #[arg(long)]
    upgrade: Option<PathBuf>,
    /// Archive with the web app's image, instead of building it.
    #[arg(long)]
    image: Option<PathBuf>,
}

impl DrillArgs {
    fn is_selected(&self, step: DrillStep) -> bool {
        if self.quick {
            DrillStep::QUICK.contains(&step)
        } else {
            self.step.is_empty() || self.step.contains(&step)
        }
    }
}

/// The context that all steps share.
struct DrillContext<'a> {
    lab: &'a VmLab,
    upgrade_dir: Option<&'a Path>,
    /// Multiplies all timeouts, for steps with a slow workload.
    timeout_factor: u32,
}

pub fn run(dir: &Path, args: &DrillArgs) -> Result<()> {
    let lab = VmLab::open(dir)?;
    let drill = DrillContext { lab: &lab, upgrade_dir: args.upgrade.as_deref(), timeout_factor: 1 };
    let mut phases = PhaseTimer::new();
    let outcome = run_steps(&drill, args, &mut phases);
    println!("{}", phases.summary());
    if outcome.is_err() {
        eprintln!("the journals and consoles are in {}", provision::save_logs(&lab)?.display());
    }
    outcome
}

fn run_steps(drill: &DrillContext<'_>, args: &DrillArgs, phases: &mut PhaseTimer) -> Result<()> {
    ensure!(drill.workers().len() >= 2, "the drill needs at least two workers");
    phases.run("preparation", || {
        let build = if drill.arm_worker().is_some() {
            image::build_for_both_architectures
        } else {
            image::build
        };
        let archive = args.image.as_deref().map_or_else(build, super::absolute_path)?;
        reset::machines(drill)?;
        provision::ctl_output(drill.lab, &["image", "load", &archive.to_string_lossy()]).map(drop)
    })?;
    print_term(drill);
    let mut failed = Vec::new();
    for &step in DrillStep::value_variants().iter().filter(|step| args.is_selected(**step)) {
        let (name, run_step) = step.definition();
        let outcome = phases.run(name, || {
            if !failed.is_empty() {
                reset::machines(drill)?;
            }
            reset::cluster(drill)?;
            // A panic often explains why the step failed, so both results are reported.
            all_ok([run_step(drill), health::check(drill)])
        });
        print_term(drill);
        if let Err(error) = outcome {
            eprintln!("error: {error:#}");
            failed.push(name);
            if !args.keep_going {
                break;
            }
        }
    }
    let doctor = phases.run("doctor", || health::doctor(drill));
    let steps = if failed.is_empty() {
        Ok(())
    } else {
        Err(anyhow!("these steps failed: {}", failed.join(", ")))
    };
    all_ok([doctor, steps])
}

/// Prints the Raft term. It rises with each election, so it shows the elections that no fault of a step explains.
fn print_term(drill: &DrillContext<'_>) {
    if let Ok(info) = drill.ctl_json("cluster info") {
        println!("    the managers are in term {}", info["term"]);
    }
}

/// Combines all errors into one.
fn all_ok(results: impl IntoIterator<Item = Result<()>>) -> Result<()> {
    let errors = results.into_iter().filter_map(Result::err);
    let errors: Vec<String> = errors.map(|error| format!("{error:#}")).collect();
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

/// Prints a progress line with the time since `started`.
fn print_progress(started: Instant, line: &str) {
    println!("    after {}: {line}", format_elapsed(started.elapsed()));
}
