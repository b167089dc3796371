//! `cargo xtask bench slow-servers`: runs a cluster with default settings on bad servers, and compares its behaviour with goals.
//!
//! Each condition gets a new lab, because a cluster adapts to its servers.

mod conditions;
mod lab;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::ValueEnum as _;
use xtask::cluster::{BuildProfile, LabCluster};
use xtask::{image, interrupt, setup};

use self::conditions::Condition;
use self::lab::SlowLab;

#[derive(clap::Args)]
pub struct SlowServerArgs {
    /// Use the binaries in this directory instead of building them.
    #[arg(long)]
    bin_dir: Option<PathBuf>,
    /// Run only these conditions [default: all but `combined`].
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Condition>,
    /// Duration of the condition `combined`.
    #[arg(long, default_value_t = 60)]
    minutes: u64,
}

pub fn run(args: &SlowServerArgs) -> Result<()> {
    setup::ensure_root_and_tools(&[setup::LAB, setup::DATA])?;
    let bin_dir = LabCluster::build_binaries(args.bin_dir.as_deref(), BuildProfile::Release)?;
    let archive = image::build()?;
    let is_selected = |condition: &Condition| match args.only.as_slice() {
        [] => *condition != Condition::Combined,
        only => only.contains(condition),
    };
    let selected: Vec<Condition> =
        Condition::value_variants().iter().copied().filter(is_selected).collect();
    let name: &'static str = format!("slow-{}", selected[0] as u8).leak();
    interrupt::remove_labs_on_signal(vec![name].leak())?;
    println!("| Condition | Result | Goal |\n| --- | --- | --- |");
    let mut missed = 0;
    for condition in selected {
        let lab = SlowLab::up(name, &bin_dir, &archive, condition.servers())?;
        let outcome = condition.measure(&lab, Duration::from_secs(args.minutes * 60));
        let (result, is_met) = outcome.unwrap_or_else(|error| (format!("{error:#}"), false));
        let description = condition.to_possible_value().and_then(|value| value.get_help().cloned());
        println!(
            "| {} | {result} | {} |",
            description.unwrap_or_default(),
            if is_met { "met" } else { "missed" }
        );
        if !is_met {
            missed += 1;
            lab.cluster.save_logs(
                &xtask::cargo::metadata()?
                    .target_directory
                    .join(format!("bench-logs/{condition:?}")),
            )?;
        }
        lab.cluster.down()?;
    }
    ensure!(
        missed == 0,
        "{missed} goals were missed; the logs are in the target directory's bench-logs"
    );
    Ok(())
}
