//! The drill: uses the packages on virtual machines as a user does, and causes the failures of
//! real machines.
//!
//! Each step begins with an empty cluster and is followed by a check of the journals, and `doctor`
//! runs at the end. After a failure the journals are saved, and the lab stays as it is.

mod backup;
mod cluster;
mod confinement;
mod connections;
mod disk;
mod docker;
mod health;
mod ledger;
mod memory;
mod metrics;
mod networks;
mod postgres;
mod power;
mod reset;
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

use crate::image;
use crate::phases::{Phases, seconds};

use self::steps::Step;
use super::form;

#[derive(clap::Args)]
#[group(id = "drill")]
pub struct Args {
    /// Run only these steps, in the drill's order; may be repeated.
    #[arg(long, value_enum, value_delimiter = ',')]
    step: Vec<Step>,
    /// Run the part for everyday use, in which no machine loses power.
    #[arg(long, conflicts_with = "step")]
    quick: bool,
    /// Run the remaining steps after one has failed.
    #[arg(long)]
    keep_going: bool,
    /// Directory with newer packages to upgrade to [default: those that are installed, repacked as
    /// a newer version].
    #[arg(long)]
    upgrade: Option<PathBuf>,
    /// Archive with the web app's image, instead of building it.
    #[arg(long)]
    image: Option<PathBuf>,
}

impl Args {
    fn selects(&self, step: Step) -> bool {
        match self.quick {
            true => Step::QUICK.contains(&step),
            false => self.step.is_empty() || self.step.contains(&step),
        }
    }
}

/// What all steps need.
struct Drill<'a> {
    lab: &'a VmLab,
    upgrade: Option<&'a Path>,
    /// Multiplies all timeouts, for steps with a slow workload.
    timeout_factor: u32,
}

pub fn run(folder: &Path, args: &Args) -> Result<()> {
    let lab = VmLab::open(folder)?;
    let drill = Drill { lab: &lab, upgrade: args.upgrade.as_deref(), timeout_factor: 1 };
    let mut phases = Phases::new();
    let outcome = run_steps(&drill, args, &mut phases);
    println!("{}", phases.summary());
    if outcome.is_err() {
        eprintln!("the journals and consoles are in {}", form::save_logs(&lab)?.display());
    }
    outcome
}

fn run_steps(drill: &Drill<'_>, args: &Args, phases: &mut Phases) -> Result<()> {
    ensure!(drill.workers().len() >= 2, "the drill needs at least two workers");
    phases.run("preparation", || {
        let archive = args.image.as_deref().map_or_else(image::build, super::absolute)?;
        reset::machines(drill)?;
        form::ctl_output(drill.lab, &["image", "load", &archive.to_string_lossy()]).map(drop)
    })?;
    let mut failed = Vec::new();
    for &step in Step::value_variants().iter().filter(|step| args.selects(**step)) {
        let (name, act) = step.definition();
        let outcome = phases.run(name, || {
            if !failed.is_empty() {
                reset::machines(drill)?;
            }
            reset::cluster(drill)?;
            // A panic often explains why the step failed, so both results are reported.
            all_ok([act(drill), health::check(drill)])
        });
        if let Err(error) = outcome {
            eprintln!("error: {error:#}");
            failed.push(name);
            if !args.keep_going {
                break;
            }
        }
    }
    let doctor = phases.run("doctor", || health::doctor(drill));
    let steps = match failed.is_empty() {
        true => Ok(()),
        false => Err(anyhow!("these steps failed: {}", failed.join(", "))),
    };
    all_ok([doctor, steps])
}

/// Combines all errors into one.
fn all_ok(results: impl IntoIterator<Item = Result<()>>) -> Result<()> {
    let errors = results.into_iter().filter_map(Result::err);
    let errors: Vec<String> = errors.map(|error| format!("{error:#}")).collect();
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

/// Prints a line of progress.
fn report(begin: Instant, line: &str) {
    println!("    after {}: {line}", seconds(begin.elapsed()));
}
