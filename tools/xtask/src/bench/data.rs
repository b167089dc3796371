//! `cargo xtask bench data`: what moves, second copies, takeovers, backups and rollbacks cost a PostgreSQL.
//!
//! One database on this machine's disk goes through all of them in turn, while a client inserts rows and records each
//! acknowledgement. `subject` is that database, `steps` measures. A row that is lost where none may be ends the run.

mod steps;
mod subject;

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_lab::LabOptions;
use nix::sys::statvfs::statvfs;

use super::network;
use crate::cluster::{Cluster, Speed};
use crate::images;
use crate::interrupt;
use crate::phases::Phases;
use crate::setup;

use self::steps::Table;
use self::subject::Subject;

const NAME: &str = "bench-data";

#[derive(clap::Args)]
pub(super) struct Args {
    /// Use the programs in this folder instead of building them.
    #[arg(long)]
    bin_dir: Option<PathBuf>,
    /// Megabytes in the database. The disk needs six times as much, and 3 GB.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    size_mb: u64,
    /// How long writes are timed in each setting, and idle traffic is counted.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(10..=3600))]
    seconds: u64,
}

pub(super) fn run(args: &Args) -> Result<()> {
    let mut phases = Phases::new();
    phases.run("set-up", || setup::ensure(&[setup::LAB, setup::DATA]))?;
    let bin_dir =
        phases.run("build", || Cluster::build(args.bin_dir.as_deref(), Speed::OfRunning))?;
    let archives = phases.run("image", || images::build(&["postgres"]))?;
    let options = LabOptions { managers: 1, ..LabOptions::new(NAME, bin_dir) };
    // Room for the log, and for what snapshots keep.
    let volume_mb = args.size_mb * 3 / 2 + 700;
    // The part, its second copy, what is restored beside it, and the backup.
    require_room(&options, 3 * volume_mb + args.size_mb)?;
    interrupt::remove_labs(&[NAME])?;
    let mut table = Table::default();
    let measured = phases.run("cluster", || {
        network::with(&options, |cluster| {
            archives.iter().try_for_each(|archive| cluster.lab.load_image(archive))?;
            let subject = Subject::create(cluster, args.size_mb, volume_mb)?;
            steps::all(&subject, Duration::from_secs(args.seconds), &mut table)
        })
    });
    // What was measured before a failure stays worth printing.
    print!("PostgreSQL 15 with {} MB:\n\n{table}", args.size_mb);
    eprintln!("bench: {}", phases.summary());
    measured
}

fn require_room(options: &LabOptions, needed_mb: u64) -> Result<()> {
    let shown = options.base.display();
    fs::create_dir_all(&options.base).with_context(|| format!("creating {shown}"))?;
    let disk = statvfs(&options.base).with_context(|| format!("measuring {shown}"))?;
    let free_mb = disk.blocks_available() * disk.fragment_size() / 1_000_000;
    ensure!(
        free_mb > needed_mb,
        "{shown} has {free_mb} MB free and needs {needed_mb} MB: give a smaller --size-mb"
    );
    Ok(())
}
