//! `cargo xtask chaos`: injects random faults into a local cluster under load, and checks its behaviour.
//!
//! The command builds the binaries, starts a lab whose disks can be filled, runs `clusterctl lab chaos` on it, saves
//! the logs if the run fails, and removes the lab. Ctrl-C stops the fault injection early; the run is still evaluated
//! and the lab is still removed.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, bail};
use cluster_lab::{Lab, LabOptions};
use nix::sys::signal::{SigSet, Signal};

use crate::cargo;
use crate::cluster::{BuildProfile, LabCluster};
use crate::image;
use crate::phases::PhaseTimer;
use crate::setup;

/// Disk size of each node, for images, containers and logs. Unused space costs no memory.
const DISK_BYTES: u64 = 1 << 30;

#[derive(clap::Args)]
pub struct ChaosArgs {
    /// Duration of the fault injection.
    #[arg(long, default_value = "5")]
    minutes: String,
    /// The same seed injects the same faults into the same nodes at the same times.
    #[arg(long)]
    seed: Option<u64>,
    /// The faults to inject, such as `workers,leader`; `clusterctl lab chaos --help` lists them.
    #[arg(long, value_name = "LIST")]
    kill: Option<String>,
    #[arg(long, default_value_t = 3)]
    managers: usize,
    #[arg(long, default_value_t = 3)]
    workers: usize,
    /// The lab's name; labs of different names can run side by side.
    #[arg(long, default_value = "chaos")]
    name: String,
    /// Use the binaries in this directory instead of building them.
    #[arg(long)]
    bin_dir: Option<PathBuf>,
    /// Leave the lab running at the end; `clusterctl lab down --name NAME` removes it.
    #[arg(long)]
    keep: bool,
}

pub fn run(args: &ChaosArgs) -> Result<()> {
    let mut phases = PhaseTimer::new();
    phases.run("set-up", || setup::ensure_root_and_tools(&[setup::LAB]))?;
    let bin_dir = phases.run("build", || {
        LabCluster::build_binaries(args.bin_dir.as_deref(), BuildProfile::Release)
    })?;
    let archive = phases.run("image", image::build)?;

    // From here on, Ctrl-C is handled by the child process, which also receives the signal.
    let mut interrupt = SigSet::empty();
    interrupt.add(Signal::SIGINT);
    interrupt.thread_block().context("blocking Ctrl-C")?;

    let mut options = LabOptions::new(&args.name, &bin_dir);
    options.managers = args.managers;
    options.workers = args.workers;
    options.disk_bytes = Some(DISK_BYTES);
    Lab::remove_in(&options.labs_dir, &args.name).context("removing an earlier lab")?;
    let cluster = LabCluster::with_options(&options)?;
    cluster.lab.load_image(&archive).context("loading the image")?;

    let mut command = Command::new(bin_dir.join("clusterctl"));
    command.args(["lab", "chaos", "--name", &args.name, "--minutes", &args.minutes]);
    if let Some(seed) = args.seed {
        command.args(["--seed", &seed.to_string()]);
    }
    if let Some(kill) = &args.kill {
        command.args(["--kill", kill]);
    }
    let result = command.status().context("running clusterctl lab chaos");
    let passed = result.as_ref().is_ok_and(std::process::ExitStatus::success);
    if !passed {
        let dir = cargo::metadata()?.target_directory.join("chaos-logs");
        cluster.save_logs(&dir)?;
        eprintln!("the nodes' logs are in {}", dir.display());
    }
    if args.keep {
        eprintln!("the lab is still up: `clusterctl lab status --name {}`", args.name);
    } else {
        cluster.down()?;
    }
    let status = result?;
    if status.success() { Ok(()) } else { bail!("the chaos run failed ({status})") }
}
