//! `cargo xtask bench data`: measures the impact of moves, second copies, takeovers, backups and rollbacks on
//! PostgreSQL.
//!
//! One database on this host's disk goes through all of these operations in turn, while a client inserts rows and
//! records each acknowledgement. `database` sets up the database, and `steps` takes the measurements. The run fails if
//! an operation that must be lossless loses a row.

mod branches;
mod database;
mod standby;
mod steps;

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_lab::LabOptions;
use nix::sys::statvfs::statvfs;
use xtask::cluster::{BuildProfile, LabCluster};
use xtask::images;
use xtask::interrupt;
use xtask::phases::PhaseTimer;
use xtask::setup;

use super::network;

use self::database::BenchDatabase;
use self::steps::ResultTable;

const LAB_NAME: &str = "bench-data";

#[derive(clap::Args)]
pub(super) struct DataBenchArgs {
    /// Use the binaries in this directory instead of building them.
    #[arg(long)]
    bin_dir: Option<PathBuf>,
    /// Database size in megabytes. The disk needs six times as much, plus 3 GB.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    size_mb: u64,
    /// Duration of each measurement of writes.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(10..=3600))]
    seconds: u64,
    /// Measure only the cost of a second copy, and the rows that are lost in this many power cuts.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=100))]
    power_cuts: Option<u32>,
    /// Measure only the branches of a stack, with and without the database's data.
    #[arg(long, conflicts_with = "power_cuts")]
    branches: bool,
    /// Measure only PostgreSQL's own synchronous standby.
    #[arg(long, conflicts_with_all = ["power_cuts", "branches"])]
    standby: bool,
}

pub(super) fn run(args: &DataBenchArgs) -> Result<()> {
    let mut phases = PhaseTimer::new();
    phases.run("set-up", || setup::ensure_root_and_tools(&[setup::LAB, setup::DATA]))?;
    let bin_dir = phases.run("build", || {
        LabCluster::build_binaries(args.bin_dir.as_deref(), BuildProfile::Release)
    })?;
    let archives = phases.run("image", || images::build(&["postgres"]))?;
    let options = LabOptions { managers: 1, ..LabOptions::new(LAB_NAME, bin_dir) };
    // The volume needs extra space for the write-ahead log.
    let volume_mb = args.size_mb * 3 / 2 + 700;
    // The disk holds the volume's part, its second copy, the restored volume and the backup.
    require_free_space(&options, 3 * volume_mb + args.size_mb)?;
    interrupt::remove_labs_on_signal(&[LAB_NAME])?;
    let mut table = ResultTable::default();
    let result = phases.run("cluster", || {
        network::with_cluster(&options, |cluster| {
            archives.iter().try_for_each(|archive| cluster.lab.load_image(archive))?;
            let db = BenchDatabase::create(cluster, args.size_mb, volume_mb)?;
            let window = Duration::from_secs(args.seconds);
            match args.power_cuts {
                Some(count) => steps::measure_power_cuts(&db, window, count, &mut table),
                None if args.branches => branches::measure(&db, window, &mut table),
                None if args.standby => standby::measure(&db, window, &mut table),
                None => steps::measure_all(&db, window, &mut table),
            }
        })
    });
    // The results from before a failure are still printed.
    print!("PostgreSQL 15 with {} MB:\n\n{table}", args.size_mb);
    eprintln!("bench: {}", phases.summary());
    result
}

fn require_free_space(options: &LabOptions, needed_mb: u64) -> Result<()> {
    let base_dir = options.labs_dir.display();
    fs::create_dir_all(&options.labs_dir).with_context(|| format!("creating {base_dir}"))?;
    let disk = statvfs(&options.labs_dir).with_context(|| format!("measuring {base_dir}"))?;
    let free_mb = disk.blocks_available() * disk.fragment_size() / 1_000_000;
    ensure!(
        free_mb > needed_mb,
        "{base_dir} has {free_mb} MB free and needs {needed_mb} MB: use a smaller --size-mb"
    );
    Ok(())
}
