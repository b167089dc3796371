//! `cargo xtask bench check`: instructions that planners, lists and loops take, against stored figures, and
//! against the same work in a cluster of a tenth of the size: cost must follow the change, not the cluster.
//!
//! Instructions, not seconds: the same build counts the same on a busy machine. valgrind counts.

mod commands;
mod manager;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, Serialize};

use crate::cargo;
use crate::setup;

/// How much a case has to do in a larger cluster.
#[derive(Clone, Copy)]
enum Work {
    /// The same: it concerns a fixed number of objects.
    Constant,
    /// As much more as the cluster is larger: it concerns all tasks.
    Linear,
}

/// A case, the case whose instructions are not its own, and its work.
const CASES: &[(&str, &str, Work)] = &[
    ("place", "world", Work::Linear),
    ("place-spread", "world-spread", Work::Linear),
    ("rest", "place", Work::Linear),
    ("one", "place", Work::Constant),
    ("add", "place", Work::Constant),
    ("report", "place", Work::Linear),
    ("compare", "place", Work::Constant),
];
/// In hundreds of nodes, with ten tasks on each. The stored figures are of the large cluster.
const SMALL: u64 = 1;
const LARGE: u64 = 10;
/// The same work may cost this many times as much in the large cluster, whose trees are deeper. A look at all
/// nodes or tasks would cost ten times as much.
const GROWTH_MAX: f64 = 2.0;
/// The numbers of services at which a manager and `clusterctl` are counted.
const SERVICES: [u64; 2] = [30, 300];
/// Ten times the objects may cost them this many times the work.
const TENFOLD_MAX: f64 = 12.0;
const PROGRAMS: [&str; 4] =
    ["cluster-counts", "cluster-manager-counts", "cluster-manager", "clusterctl"];
/// A loss beyond this fails.
const LOSS_MAX_PERCENT: f64 = 10.0;
const STORED: &str = "tools/bench/instructions.json";

#[derive(Serialize, Deserialize)]
struct Figures {
    compiler: String,
    instructions: Counts,
}

/// Instructions by case.
type Counts = BTreeMap<String, u64>;

#[derive(clap::Args)]
pub struct Args {
    /// Store what is counted now.
    #[arg(long)]
    update: bool,
    /// Use the programs in this folder instead of building them.
    #[arg(long)]
    bin_dir: Option<PathBuf>,
}

pub fn run(args: &Args) -> Result<()> {
    setup::ensure(&[setup::VALGRIND])?;
    let metadata = cargo::metadata()?;
    // Built like the simulation, not as a release, so that the suite `sim` compiles the planners only once.
    let bin_dir = match &args.bin_dir {
        Some(folder) => folder.canonicalize().context("opening --bin-dir")?,
        None => {
            cargo::run(cargo::build_optimised()?.args(PROGRAMS.map(|it| format!("--bin={it}"))))?;
            metadata.target_directory.join("debug")
        }
    };
    let program = bin_dir.join("cluster-counts");
    let mut now = Figures { compiler: compiler()?, instructions: count_all(&program, LARGE)? };
    // A ratio does not depend on the compiler, and --update does not excuse it.
    let mut steep = too_steep(&count_all(&program, SMALL)?, &now.instructions);
    let [few, many] = SERVICES;
    let (small, large) = (manager::count(&bin_dir, few)?, manager::count(&bin_dir, many)?);
    steep.extend(superlinear(&small, &large));
    now.instructions.extend(large);
    // These counts depend a little on the timing of a real connection, so they are not stored.
    steep.extend(superlinear(&commands::count(&bin_dir, few)?, &commands::count(&bin_dir, many)?));
    ensure!(steep.is_empty(), "{}", steep.join("; "));
    let path = metadata.workspace_root.join(STORED);
    if args.update {
        return store(&path, &now);
    }
    let stored = read(&path)?;
    let losses = compare(&stored, &now)?;
    if losses.is_empty() {
        return Ok(());
    }
    let losses = losses.join("; ");
    if stored.compiler != now.compiler {
        eprintln!("warning: {losses}; but the figures are of {}, this is another", stored.compiler);
        return Ok(());
    }
    bail!("{losses}; mend it, or store the new figures with --update and say why")
}

/// Another compiler makes other code, so figures are compared in earnest only with their own.
fn compiler() -> Result<String> {
    let output = Command::new("rustc").arg("--version").output().context("running rustc")?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn count_all(program: &Path, size: u64) -> Result<Counts> {
    let mut whole = BTreeMap::new();
    for case in CASES.iter().flat_map(|(case, base, _)| [case, base]) {
        if !whole.contains_key(*case) {
            eprintln!("counting {case} at size {size}");
            whole.insert(
                *case,
                instructions(cachegrind(program).args([case, &*size.to_string()]), case)?,
            );
        }
    }
    let own = |(case, base, _): &(&str, &str, Work)| {
        ((*case).to_owned(), whole[case].saturating_sub(whole[base]))
    };
    Ok(CASES.iter().map(own).collect())
}

fn cachegrind(program: &Path) -> Command {
    let mut command = Command::new("valgrind");
    command
        .args(["--tool=cachegrind", "--cache-sim=no", "--cachegrind-out-file=/dev/null"])
        .arg(program);
    command
}

fn instructions(cachegrind: &mut Command, case: &str) -> Result<u64> {
    let output = cachegrind.output().context("running valgrind")?;
    let text = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{case} failed under valgrind: {}", text.trim());
    let total = totals(&text).last();
    total.with_context(|| format!("valgrind printed no count for {case}: {}", text.trim()))
}

/// The instruction counts in cachegrind's output, one for each process that exited.
fn totals(output: &str) -> impl Iterator<Item = u64> {
    output.lines().filter_map(|line| {
        let (_, count) = line.split_once("I   refs:").or(line.split_once("I refs:"))?;
        count.trim().replace(',', "").parse().ok()
    })
}

fn read(path: &Path) -> Result<Figures> {
    let text = fs::read(path).with_context(|| format!("reading {}", path.display()))?;
    serde_json::from_slice(&text).with_context(|| format!("reading {}", path.display()))
}

fn store(path: &Path, figures: &Figures) -> Result<()> {
    if let Some(folder) = path.parent() {
        fs::create_dir_all(folder).with_context(|| format!("making {}", folder.display()))?;
    }
    let text = serde_json::to_string_pretty(figures).context("writing figures")? + "\n";
    fs::write(path, text).with_context(|| format!("writing {}", path.display()))?;
    println!("stored in {}", path.display());
    Ok(())
}

/// Prints how the cost of the same work grows in each case; returns those where it grows too much.
fn too_steep(small: &Counts, large: &Counts) -> Vec<String> {
    let mut steep = Vec::new();
    for (case, _, work) in CASES {
        let more_work = match work {
            Work::Constant => 1,
            Work::Linear => LARGE / SMALL,
        };
        let growth = large[*case] as f64 / (small[*case] * more_work).max(1) as f64;
        println!("{case:18} {growth:.2} times the cost for the same work in the large cluster");
        if growth > GROWTH_MAX {
            steep.push(format!("{case} costs {growth:.1} times as much in the large cluster"));
        }
    }
    steep
}

/// Prints the cost of ten times the objects in each case, and returns the cases in which it is too high.
fn superlinear(small: &Counts, large: &Counts) -> Vec<String> {
    let mut steep = Vec::new();
    for (case, count) in large {
        let growth = *count as f64 / small[case].max(1) as f64;
        println!("{case:18} {growth:5.2} times the cost for ten times the objects");
        if growth > TENFOLD_MAX {
            steep.push(format!("{case} costs {growth:.1} times as much for ten times the objects"));
        }
    }
    steep
}

/// Prints each case; returns those that lost too much.
fn compare(stored: &Figures, now: &Figures) -> Result<Vec<String>> {
    let mut lost = Vec::new();
    for (case, count) in &now.instructions {
        let Some(before) = stored.instructions.get(case) else {
            bail!("{STORED} has no figure for {case}; store one with --update");
        };
        let change = *count as f64 / (*before).max(1) as f64 * 100.0 - 100.0;
        println!("{case:18} {count:>14} instructions, {change:+.1} %");
        if change > LOSS_MAX_PERCENT {
            lost.push(format!("{case} takes {change:.1} % more instructions than stored"));
        }
    }
    Ok(lost)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cost_may_grow_with_the_work_and_not_with_the_cluster() {
        let small: Counts = CASES.iter().map(|(case, ..)| ((*case).to_owned(), 1000)).collect();
        let with = |case: &str, count| {
            let mut large = small.clone();
            large.insert(case.to_owned(), count);
            too_steep(&small, &large)
        };
        assert!(with("one", 1900).is_empty() && with("place", 19_000).is_empty());
        assert_eq!(with("one", 10_000), ["one costs 10.0 times as much in the large cluster"]);
        assert_eq!(with("place", 30_000), ["place costs 3.0 times as much in the large cluster"]);
    }

    #[test]
    fn ten_times_the_objects_may_cost_twelve_times_the_work() {
        let counts = |count| Counts::from([("ListFiles".to_owned(), count)]);
        assert!(superlinear(&counts(100), &counts(1200)).is_empty());
        assert_eq!(superlinear(&counts(100), &counts(1210)).len(), 1);
    }

    #[test]
    fn a_loss_is_reported_and_a_gain_is_not() {
        let figures = |count| Figures {
            compiler: String::new(),
            instructions: BTreeMap::from([("place".to_owned(), count)]),
        };
        assert!(compare(&figures(1000), &figures(1090)).unwrap().is_empty());
        assert!(compare(&figures(1000), &figures(400)).unwrap().is_empty());
        let lost = compare(&figures(1000), &figures(1200)).unwrap();
        assert_eq!(lost, ["place takes 20.0 % more instructions than stored"]);
        let none = Figures { compiler: String::new(), instructions: BTreeMap::new() };
        assert!(compare(&none, &figures(1)).is_err());
    }
}
