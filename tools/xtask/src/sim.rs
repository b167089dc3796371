//! `cargo xtask sim`: simulated clusters under faults, many seeds, on every core.

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use crate::cargo;

#[derive(clap::Args)]
pub struct Args {
    /// How many seeds to run; without `--seconds` 1000
    #[arg(long)]
    seeds: Option<u64>,
    /// The first seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Begin no new seed after so many seconds
    #[arg(long)]
    seconds: Option<u64>,
    /// Print the hash of the run's whole trace as the last line; for one seed
    #[arg(long)]
    trace_hash: bool,
    /// Print what happened in each run
    #[arg(long)]
    story: bool,
    /// Runs about volumes with second copies: lost homes, takeovers, moves, conversions
    #[arg(long)]
    data: bool,
    /// Instead of other faults, kill the leader after each single write of one run in turn
    #[arg(long)]
    sieve: bool,
    /// Switch each deliberate bug on in turn: every one must be found within this many seeds
    #[arg(long, value_name = "SEEDS", num_args = 0..=1, default_missing_value = "300")]
    mutants: Option<u64>,
}

pub fn run(args: &Args) -> Result<()> {
    let program = cargo::optimised_program("cluster-sim")?;
    if let Some(seeds) = args.mutants {
        return mutants(&program, seeds);
    }
    if args.sieve {
        let mut sieve = Command::new(&program);
        sieve.args(["--sieve", "--seed", &args.seed.to_string()]);
        return cargo::run(&mut sieve);
    }
    let cores = std::thread::available_parallelism().map_or(1, usize::from) as u64;
    let seeds = args.seeds.unwrap_or(if args.seconds.is_some() { u64::MAX / 2 } else { 1000 });
    let parts = cores.clamp(1, seeds.max(1));
    let begun = Instant::now();
    let running: Vec<_> = (0..parts)
        .map(|part| {
            let mut command = Command::new(&program);
            let own = (seeds + parts - 1 - part) / parts;
            command.args(["--seeds", &own.to_string()]);
            command.args(["--seed", &(args.seed + part).to_string()]);
            command.args(["--step", &parts.to_string()]);
            command.args(["--seconds", &args.seconds.unwrap_or(0).to_string()]);
            if args.trace_hash {
                command.arg("--trace-hash");
            }
            if args.data {
                command.arg("--data");
            }
            if args.story {
                command.arg("--story");
            }
            command.stdin(Stdio::null()).spawn().context("starting the simulation")
        })
        .collect::<Result<_>>()?;
    let mut failed = 0;
    for mut child in running {
        if !child.wait()?.success() {
            failed += 1;
        }
    }
    if failed > 0 {
        bail!("some runs failed: each is replayed by the command printed with it");
    }
    if !args.trace_hash {
        let took = begun.elapsed().as_secs();
        println!("sim: every run held, {took} s in {parts} processes");
    }
    Ok(())
}

/// Shows that the simulation finds bugs: every mutant must make a run fail.
fn mutants(program: &Path, seeds: u64) -> Result<()> {
    let names = Command::new(program).arg("--list-mutants").output()?;
    let names = String::from_utf8(names.stdout)?;
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let left = Mutex::new(names.lines());
    let search = || {
        let mut missed = Vec::new();
        loop {
            let Some(name) = left.lock().ok().and_then(|mut left| left.next()) else {
                return Ok(missed);
            };
            if !finds(program, name, seeds)? {
                missed.push(name);
            }
        }
    };
    let missed: Result<Vec<Vec<&str>>> = std::thread::scope(|scope| {
        let searching: Vec<_> = (0..cores).map(|_| scope.spawn(search)).collect();
        let ended = searching
            .into_iter()
            .map(|searching| searching.join().unwrap_or_else(|_| bail!("a search panicked")));
        ended.collect()
    });
    let missed = missed?.concat();
    if !missed.is_empty() {
        bail!("the simulation misses {}", missed.join(", "));
    }
    println!("sim: every deliberate bug was found");
    Ok(())
}

fn finds(program: &Path, mutant: &str, seeds: u64) -> Result<bool> {
    let begun = Instant::now();
    let run = Command::new(program)
        .args(["--mutant", mutant, "--seeds", &seeds.to_string()])
        .output()
        .context("starting the simulation")?;
    let text = String::from_utf8_lossy(&run.stdout);
    let found = text.lines().find(|line| line.contains(" FAILED: "));
    let took = Duration::from_secs(begun.elapsed().as_secs());
    match found {
        Some(line) => {
            let line: String = line.chars().take(150).collect();
            println!("{mutant}: found after {took:?}: {line}");
        }
        None => println!("{mutant}: NOT found in {seeds} seeds"),
    }
    Ok(found.is_some())
}
