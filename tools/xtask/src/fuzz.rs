//! `cargo xtask fuzz`: fuzzes each parser of untrusted input for a bounded time.
//!
//! The fuzz targets are functions in `tools/fuzz`, and one binary there runs any of them under libFuzzer. This module
//! builds that binary with the coverage instrumentation of `cargo fuzz --sanitizer none`. A stable compiler supports it
//! too, so only cargo and a C++ compiler are needed.

mod run;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail};

use crate::cargo;
use crate::phases::{PhaseTimer, format_elapsed};
use crate::setup;
use run::{FuzzOutcome, FuzzRun};

/// The compiler flags that cargo-fuzz uses for coverage without a sanitizer.
const COVERAGE_FLAGS: &[&str] = &[
    "-Cpasses=sancov-module",
    "-Cllvm-args=-sanitizer-coverage-level=4",
    "-Cllvm-args=-sanitizer-coverage-inline-8bit-counters",
    "-Cllvm-args=-sanitizer-coverage-pc-table",
    "-Cllvm-args=-sanitizer-coverage-trace-compares",
    "--cfg",
    "fuzzing",
    "-Cllvm-args=-simplifycfg-branch-fold-threshold=0",
];

#[derive(clap::Args)]
pub struct FuzzArgs {
    /// Time to fuzz each target
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    /// Fuzz only this target; may be repeated
    #[arg(long, value_name = "NAME")]
    target: Vec<String>,
    /// Number of targets to fuzz in parallel [default: the number of cores]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    jobs: Option<u16>,
    /// Run the target on this one input and exit, to reproduce a crash
    #[arg(long, value_name = "FILE", conflicts_with_all = ["seconds", "jobs"])]
    input: Option<PathBuf>,
    /// Afterwards add the inputs that reach new code to tools/fuzz/corpus
    #[arg(long, conflicts_with = "input")]
    keep: bool,
}

pub fn run(args: &FuzzArgs) -> Result<()> {
    let metadata = cargo::metadata()?;
    let fuzz_dir = metadata.workspace_root.join("tools/fuzz");
    let available = list_targets(&fuzz_dir)?;
    let selected = select_targets(&available, &args.target)?;
    if !setup::has_binary("c++") {
        bail!("libFuzzer is written in C++ and there is no `c++` here: install g++ or clang");
    }
    let mut phases = PhaseTimer::new();
    let binary = phases.run("build", || build(&metadata.target_directory))?;
    if let Some(input) = &args.input {
        let [target] = selected.as_slice() else { bail!("--input needs one --target") };
        return run::run_input(&binary, target, input);
    }
    let session = FuzzSession {
        fuzz_dir,
        binary,
        duration: Duration::from_secs(args.seconds),
        update_corpus: args.keep,
    };
    let jobs = args.jobs.map_or_else(core_count, usize::from);
    let outcomes = phases.run("search", || session.fuzz_all(&selected, jobs))?;
    report_crashes(&outcomes)?;
    println!("fuzz: {} targets held; {}", outcomes.len(), phases.summary());
    Ok(())
}

fn core_count() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Lists the fuzz targets by their directories in the corpus. A test in `tools/fuzz` checks that each target has one.
fn list_targets(fuzz_dir: &Path) -> Result<Vec<String>> {
    let corpus_dir = fuzz_dir.join("corpus");
    let mut names = Vec::new();
    for entry in
        fs::read_dir(&corpus_dir).with_context(|| format!("reading {}", corpus_dir.display()))?
    {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    names.sort();
    Ok(names)
}

fn select_targets(available: &[String], requested: &[String]) -> Result<Vec<String>> {
    if let Some(unknown) = requested.iter().find(|name| !available.contains(name)) {
        bail!("--target {unknown}: there is no such target; there are {}", available.join(", "));
    }
    let selected = available.iter().filter(|name| requested.is_empty() || requested.contains(name));
    Ok(selected.cloned().collect())
}

/// Builds the fuzzer and returns its path. The explicit `--target` keeps build scripts and macros free of
/// instrumentation.
fn build(target_directory: &Path) -> Result<PathBuf> {
    let version = cargo::cargo(["-vV"]).output().context("running cargo -vV")?;
    let version = String::from_utf8_lossy(&version.stdout).into_owned();
    let host = version.lines().find_map(|line| line.strip_prefix("host: "));
    let host = host.context("cargo -vV names no host")?;
    let mut command = cargo::cargo(["build", "--profile", "fuzz", "--target", host]);
    command.args(["--package", "cluster-fuzz", "--features", "libfuzzer", "--bin", "cluster-fuzz"]);
    command.env("CARGO_ENCODED_RUSTFLAGS", COVERAGE_FLAGS.join("\u{1f}"));
    cargo::run(&mut command)?;
    Ok(target_directory.join(host).join("fuzz/cluster-fuzz"))
}

struct FuzzSession {
    fuzz_dir: PathBuf,
    binary: PathBuf,
    duration: Duration,
    update_corpus: bool,
}

impl FuzzSession {
    /// Fuzzes the targets, `jobs` of them in parallel. A crash of one target does not stop the other targets.
    fn fuzz_all(&self, selected: &[String], jobs: usize) -> Result<Vec<(String, FuzzOutcome)>> {
        let rounds = selected.len().div_ceil(jobs);
        let estimate = self.duration * u32::try_from(rounds).unwrap_or(u32::MAX);
        eprintln!("    {} targets, about {} in all", selected.len(), format_elapsed(estimate));
        let next = AtomicUsize::new(0);
        let outcomes = Mutex::new(Vec::new());
        std::thread::scope(|scope| {
            let worker = || -> Result<()> {
                while let Some(name) = selected.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let outcome = self.fuzz_target(name)?;
                    eprintln!("    {name}: {outcome}");
                    let mut results =
                        outcomes.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
                    results.push((name.clone(), outcome));
                }
                Ok(())
            };
            let workers: Vec<_> = (0..jobs.max(1)).map(|_| scope.spawn(worker)).collect();
            workers.into_iter().try_for_each(|worker| match worker.join() {
                Ok(result) => result,
                Err(_) => bail!("a fuzzing thread panicked"),
            })
        })?;
        let mut outcomes = outcomes.into_inner().unwrap_or_else(|poisoned| poisoned.into_inner());
        outcomes.sort_by(|a, b| a.0.cmp(&b.0));
        Ok(outcomes)
    }

    fn fuzz_target(&self, name: &str) -> Result<FuzzOutcome> {
        let dir_for = |kind: &str| self.fuzz_dir.join(kind).join(name);
        let run = FuzzRun {
            name,
            binary: &self.binary,
            corpus_dir: dir_for("corpus"),
            local_corpus_dir: dir_for("found"),
            crash_dir: dir_for("artifacts"),
        };
        let outcome = run.fuzz(self.duration)?;
        if self.update_corpus && outcome.crash.is_none() {
            run.merge_corpus()?;
        }
        Ok(outcome)
    }
}

/// Fails if any target crashed, and prints the command that reproduces each crash.
fn report_crashes(outcomes: &[(String, FuzzOutcome)]) -> Result<()> {
    let mut crashed = Vec::new();
    for (name, outcome) in outcomes {
        if let Some(crash) = &outcome.crash {
            eprintln!(
                "\n{name}: {}\n  reproduce: cargo xtask fuzz --target {name} --input {}\n  \
                 once fixed, keep it: cp {} tools/fuzz/corpus/{name}/",
                crash.reason,
                crash.input.display(),
                crash.input.display(),
            );
            crashed.push(name.as_str());
        }
    }
    if !crashed.is_empty() {
        bail!("{} crashed: {}", crashed.len(), crashed.join(", "));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_target_error_lists_available_targets() {
        let available = ["cron".to_owned(), "spec".to_owned()];
        let error = select_targets(&available, &["corn".to_owned()]).unwrap_err().to_string();
        assert!(error.contains("--target corn") && error.contains("cron, spec"), "{error}");
        assert_eq!(select_targets(&available, &["spec".to_owned()]).unwrap(), ["spec"]);
        assert_eq!(select_targets(&available, &[]).unwrap(), available);
    }
}
