//! `cargo xtask bench check`: counts the instructions that planners, lists and loops execute. The counts are compared
//! with a stored baseline, and with the same work in a cluster of a tenth of the size: the cost must depend on the size
//! of the change, not on the size of the cluster.
//!
//! The check uses instruction counts from valgrind instead of timings, because they do not vary on a busy host.

mod commands;
mod manager;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, Serialize};
use xtask::cargo;
use xtask::setup;

/// The expected growth of a case's work with the size of the cluster.
#[derive(Clone, Copy)]
enum WorkGrowth {
    /// The work stays the same, because the case touches a fixed number of objects.
    Constant,
    /// The work is proportional to the cluster size, because the case touches all tasks.
    Linear,
}

/// Each entry has a case, the set-up case whose instructions are subtracted from it, and its expected growth.
const CASES: &[(&str, &str, WorkGrowth)] = &[
    ("place", "world", WorkGrowth::Linear),
    ("place-spread", "world-spread", WorkGrowth::Linear),
    ("rest", "place", WorkGrowth::Linear),
    ("one", "place", WorkGrowth::Constant),
    ("add", "place", WorkGrowth::Constant),
    ("report", "place", WorkGrowth::Linear),
    ("compare", "place", WorkGrowth::Constant),
];
/// Cluster sizes in hundreds of nodes, with ten tasks on each node. The baseline is recorded for the large cluster.
const SMALL_CLUSTER: u64 = 1;
const LARGE_CLUSTER: u64 = 10;
/// Maximum cost ratio for the same work in the large cluster, whose trees are deeper. A scan of all nodes or tasks
/// would cost ten times as much.
const MAX_GROWTH: f64 = 2.0;
/// The numbers of services at which the instructions of a manager and of `clusterctl` are counted.
const SERVICE_COUNTS: [u64; 2] = [30, 300];
/// Maximum cost ratio of a manager and of `clusterctl` for ten times as many objects.
const MAX_TENFOLD_GROWTH: f64 = 12.0;
const BINARIES: [&str; 4] =
    ["cluster-counts", "cluster-manager-counts", "cluster-manager", "clusterctl"];
/// A larger increase over the baseline fails the check.
const MAX_REGRESSION_PERCENT: f64 = 10.0;
const BASELINE_PATH: &str = "tools/bench/instructions.json";

#[derive(Serialize, Deserialize)]
struct InstructionReport {
    compiler: String,
    instructions: InstructionCounts,
}

/// Instruction counts by case name.
type InstructionCounts = BTreeMap<String, u64>;

#[derive(clap::Args)]
pub struct CheckArgs {
    /// Store the current counts as the new baseline.
    #[arg(long)]
    update: bool,
    /// Use the binaries in this directory instead of building them.
    #[arg(long)]
    bin_dir: Option<PathBuf>,
}

pub fn run(args: &CheckArgs) -> Result<()> {
    setup::ensure_root_and_tools(&[setup::VALGRIND])?;
    let metadata = cargo::metadata()?;
    // Built like the simulation, not as a release, so that the suite `sim` compiles the planners only once.
    let bin_dir = match &args.bin_dir {
        Some(dir) => dir.canonicalize().context("opening --bin-dir")?,
        None => {
            cargo::run(
                cargo::build_optimised()?.args(BINARIES.map(|name| format!("--bin={name}"))),
            )?;
            metadata.target_directory.join("debug")
        }
    };
    let binary = bin_dir.join("cluster-counts");
    let mut current = InstructionReport {
        compiler: compiler_version()?,
        instructions: count_all(&binary, LARGE_CLUSTER)?,
    };
    // Growth ratios do not depend on the compiler, so they are enforced even with --update.
    let mut violations = check_growth(&count_all(&binary, SMALL_CLUSTER)?, &current.instructions);
    let [few, many] = SERVICE_COUNTS;
    let (small, large) = (manager::count(&bin_dir, few)?, manager::count(&bin_dir, many)?);
    violations.extend(check_linear_growth(&small, &large));
    current.instructions.extend(large);
    // These counts depend a little on the timing of a real connection, so they are not stored.
    violations.extend(check_linear_growth(
        &commands::count(&bin_dir, few)?,
        &commands::count(&bin_dir, many)?,
    ));
    ensure!(violations.is_empty(), "{}", violations.join("; "));
    let path = metadata.workspace_root.join(BASELINE_PATH);
    if args.update {
        return write_baseline(&path, &current);
    }
    let baseline = read_baseline(&path)?;
    let regressions = find_regressions(&baseline, &current)?;
    if regressions.is_empty() {
        return Ok(());
    }
    let regressions = regressions.join("; ");
    if baseline.compiler != current.compiler {
        eprintln!(
            "warning: {regressions}; but the baseline is from another compiler ({})",
            baseline.compiler
        );
        return Ok(());
    }
    bail!(
        "{regressions}; fix the regression, or store a new baseline with --update and explain why"
    )
}

/// Returns the compiler version. Compilers generate different code, so a regression fails the check only if the
/// baseline is from the same version.
fn compiler_version() -> Result<String> {
    let output = Command::new("rustc").arg("--version").output().context("running rustc")?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn count_all(binary: &Path, size: u64) -> Result<InstructionCounts> {
    let mut total_counts = BTreeMap::new();
    for case in CASES.iter().flat_map(|(case, base, _)| [case, base]) {
        if !total_counts.contains_key(*case) {
            eprintln!("counting {case} at size {size}");
            total_counts.insert(
                *case,
                count_instructions(cachegrind(binary).args([case, &*size.to_string()]), case)?,
            );
        }
    }
    let net_count = |(case, base, _): &(&str, &str, WorkGrowth)| {
        ((*case).to_owned(), total_counts[case].saturating_sub(total_counts[base]))
    };
    Ok(CASES.iter().map(net_count).collect())
}

fn cachegrind(binary: &Path) -> Command {
    let mut command = Command::new("valgrind");
    command
        .args(["--tool=cachegrind", "--cache-sim=no", "--cachegrind-out-file=/dev/null"])
        .arg(binary);
    command
}

fn count_instructions(cachegrind: &mut Command, case: &str) -> Result<u64> {
    let output = cachegrind.output().context("running valgrind")?;
    let text = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{case} failed under valgrind: {}", text.trim());
    let total = parse_totals(&text).last();
    total.with_context(|| format!("valgrind printed no count for {case}: {}", text.trim()))
}

/// The instruction counts in cachegrind's output, one for each process that exited.
fn parse_totals(output: &str) -> impl Iterator<Item = u64> {
    output.lines().filter_map(|line| {
        let (_, count) = line.split_once("I   refs:").or(line.split_once("I refs:"))?;
        count.trim().replace(',', "").parse().ok()
    })
}

fn read_baseline(path: &Path) -> Result<InstructionReport> {
    let text = fs::read(path).with_context(|| format!("reading {}", path.display()))?;
    serde_json::from_slice(&text).with_context(|| format!("reading {}", path.display()))
}

fn write_baseline(path: &Path, report: &InstructionReport) -> Result<()> {
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir).with_context(|| format!("creating {}", dir.display()))?;
    }
    let text = serde_json::to_string_pretty(report).context("encoding the baseline")? + "\n";
    fs::write(path, text).with_context(|| format!("writing {}", path.display()))?;
    println!("stored in {}", path.display());
    Ok(())
}

/// Prints the growth of each case's cost for the same work, and returns a message for each case that exceeds the limit.
fn check_growth(small: &InstructionCounts, large: &InstructionCounts) -> Vec<String> {
    let mut violations = Vec::new();
    for (case, _, work) in CASES {
        let work_factor = match work {
            WorkGrowth::Constant => 1,
            WorkGrowth::Linear => LARGE_CLUSTER / SMALL_CLUSTER,
        };
        let growth = large[*case] as f64 / (small[*case] * work_factor).max(1) as f64;
        println!("{case:18} {growth:.2} times the cost for the same work in the large cluster");
        if growth > MAX_GROWTH {
            violations.push(format!("{case} costs {growth:.1} times as much in the large cluster"));
        }
    }
    violations
}

/// Prints the cost of ten times the objects in each case, and returns the cases in which it is too high.
fn check_linear_growth(small: &InstructionCounts, large: &InstructionCounts) -> Vec<String> {
    let mut violations = Vec::new();
    for (case, count) in large {
        let growth = *count as f64 / small[case].max(1) as f64;
        println!("{case:18} {growth:5.2} times the cost for ten times the objects");
        if growth > MAX_TENFOLD_GROWTH {
            violations
                .push(format!("{case} costs {growth:.1} times as much for ten times the objects"));
        }
    }
    violations
}

/// Prints each case's change from the baseline, and returns a message for each regression above the limit.
fn find_regressions(
    baseline: &InstructionReport,
    current: &InstructionReport,
) -> Result<Vec<String>> {
    let mut regressions = Vec::new();
    for (case, count) in &current.instructions {
        let Some(baseline_count) = baseline.instructions.get(case) else {
            bail!("{BASELINE_PATH} has no count for {case}; store one with --update");
        };
        let change = *count as f64 / (*baseline_count).max(1) as f64 * 100.0 - 100.0;
        println!("{case:18} {count:>14} instructions, {change:+.1} %");
        if change > MAX_REGRESSION_PERCENT {
            regressions.push(format!("{case} takes {change:.1} % more instructions than stored"));
        }
    }
    Ok(regressions)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cost_growth_beyond_the_work_is_reported() {
        let small: InstructionCounts =
            CASES.iter().map(|(case, ..)| ((*case).to_owned(), 1000)).collect();
        let check_with = |case: &str, count| {
            let mut large = small.clone();
            large.insert(case.to_owned(), count);
            check_growth(&small, &large)
        };
        assert!(check_with("one", 1900).is_empty() && check_with("place", 19_000).is_empty());
        assert_eq!(
            check_with("one", 10_000),
            ["one costs 10.0 times as much in the large cluster"]
        );
        assert_eq!(
            check_with("place", 30_000),
            ["place costs 3.0 times as much in the large cluster"]
        );
    }

    #[test]
    fn tenfold_objects_allow_twelvefold_cost() {
        let counts = |count| InstructionCounts::from([("ListFiles".to_owned(), count)]);
        assert!(check_linear_growth(&counts(100), &counts(1200)).is_empty());
        assert_eq!(check_linear_growth(&counts(100), &counts(1210)).len(), 1);
    }

    #[test]
    fn regression_is_reported_but_improvement_is_not() {
        let report = |count| InstructionReport {
            compiler: String::new(),
            instructions: BTreeMap::from([("place".to_owned(), count)]),
        };
        assert!(find_regressions(&report(1000), &report(1090)).unwrap().is_empty());
        assert!(find_regressions(&report(1000), &report(400)).unwrap().is_empty());
        let regressions = find_regressions(&report(1000), &report(1200)).unwrap();
        assert_eq!(regressions, ["place takes 20.0 % more instructions than stored"]);
        let empty = InstructionReport { compiler: String::new(), instructions: BTreeMap::new() };
        assert!(find_regressions(&empty, &report(1)).is_err());
    }
}
