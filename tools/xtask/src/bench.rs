//! `cargo xtask bench`: the figures that docs/benchmarks.md keeps, as medians, beside Docker Swarm's.
//!
//! Both run on the same machines of a lab, three managers and three workers, one after the other,
//! and lose power in the same way. `ours` and `swarm` measure, `figures` keeps and prints,
//! `idle` weighs processes that do nothing, `load` counts requests that fail meanwhile. The table goes to stdout as
//! markdown. `cargo xtask bench scale` is another matter: many simulated workers, no containers.

pub mod check;
mod data;
mod docker;
mod figures;
mod idle;
mod images;
mod ingress;
mod lists;
mod load;
mod measure;
mod network;
mod ours;
mod scale;
mod swarm;

use std::path::PathBuf;

use anyhow::Result;

use crate::cluster::{Cluster, Speed};
use crate::image;
use crate::interrupt;
use crate::phases::Phases;
use crate::setup;

use self::figures::Report;

/// Medians of fewer runs say little.
const LEAST_RUNS: usize = 10;

#[derive(clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Args {
    #[command(subcommand)]
    what: Option<What>,
    /// Use the programs in this folder instead of building them.
    #[arg(long)]
    bin_dir: Option<PathBuf>,
    /// Runs of each measurement.
    #[arg(long, default_value_t = LEAST_RUNS)]
    runs: usize,
    /// Measure only our own cluster.
    #[arg(long)]
    no_swarm: bool,
    /// Measure only Docker Swarm.
    #[arg(long, conflicts_with = "no_swarm")]
    only_swarm: bool,
}

#[derive(clap::Subcommand)]
enum What {
    /// Measure managers with thousands of simulated workers.
    Scale(scale::Args),
    /// Count the instructions of planners, lists and loops: against stored figures, and at two cluster sizes.
    Check(check::Args),
    /// Measure lists, deploys and an idle leader with thousands of services.
    Lists(lists::Args),
    /// Measure loading and pulling images beside Docker.
    Images(images::Args),
    /// Measure traffic between tasks, published ports and names, beside Docker and HAProxy.
    Network(network::Args),
    /// Measure what routes cost, beside nginx, HAProxy and Caddy.
    Ingress(ingress::Args),
    /// Measure what moves, second copies, takeovers, backups and rollbacks cost a PostgreSQL.
    Data(data::Args),
    /// Measure the CPU time that a worker takes to measure 200 containers.
    Measure,
}

pub fn run(args: &Args) -> Result<()> {
    match &args.what {
        Some(What::Scale(args)) => scale::run(args),
        Some(What::Check(args)) => check::run(args),
        Some(What::Lists(args)) => lists::run(args),
        Some(What::Images(args)) => images::run(args),
        Some(What::Network(args)) => network::run(args),
        Some(What::Ingress(args)) => ingress::run(args),
        Some(What::Data(args)) => data::run(args),
        Some(What::Measure) => measure::run(),
        None => waits(args),
    }
}

fn waits(args: &Args) -> Result<()> {
    let mut phases = Phases::new();
    phases.run("set-up", || setup::ensure(&[setup::LAB]))?;
    let bin_dir =
        phases.run("build", || Cluster::build(args.bin_dir.as_deref(), Speed::OfRunning))?;
    let archive = phases.run("image", image::build)?;
    interrupt::remove_labs(&[ours::NAME, swarm::NAME])?;
    let mut report = Report::new(args.runs);
    if !args.only_swarm {
        phases.run("cluster", || ours::measure(&bin_dir, &archive, args.runs, &mut report))?;
    }
    if args.no_swarm {
        report.note("Docker Swarm was left out as asked.");
    } else if setup::installed("dockerd") && setup::installed("docker") {
        // Ours stay worth printing when the other does not run on this kernel.
        let measured =
            phases.run("swarm", || swarm::measure(&bin_dir, &archive, args.runs, &mut report));
        if let Err(error) = measured {
            report.note(&format!("Docker Swarm could not be measured to the end: {error:#}."));
        }
    } else {
        report.note(
            "Docker Swarm is not installed here (`apt install docker.io`), so it was skipped.",
        );
    }
    print!("{report}");
    eprintln!("bench: {}", phases.summary());
    Ok(())
}
