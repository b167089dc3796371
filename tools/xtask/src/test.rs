//! `cargo xtask test`: sets up, builds and runs the default tests, or the selected suites.

mod binaries;
mod cleanup;
mod packages;
mod panics;
mod report;
mod runner;
mod selection;
mod skipped;
mod suites;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::builder::{PossibleValue, PossibleValuesParser};

use crate::phases::PhaseTimer;
use crate::{cargo, git, image, setup, tidy, verify};

pub use self::binaries::{TestBinary, TestCase, build};
use self::report::TestReport;
use self::runner::TestJob;
use self::suites::{DEFAULT, SUITES, SuiteCommand, TestSuite};

/// A suite's command that takes longer is assumed to hang. The slowest command is the VM drill under emulation,
/// including its build.
const COMMAND_TIMEOUT: &str = "3h";

#[derive(clap::Args)]
pub struct TestArgs {
    /// Run only tests whose name contains one of these. Without --suite, all suites are searched.
    filters: Vec<String>,
    /// Run these suites instead of the default tests.
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = suite_names())]
    suite: Vec<String>,
    /// Run the default tests and all suites, including the virtual machines.
    #[arg(long, conflicts_with = "suite")]
    all: bool,
    /// Also run one further suite, which the hash of the checked-out commit chooses.
    #[arg(long, conflicts_with_all = ["all", "filters"])]
    rotate: bool,
    /// Build and run only the tests of these packages. The prefix `cluster-` is optional.
    #[arg(long, short, value_name = "NAME", value_delimiter = ',', conflicts_with = "rotate")]
    package: Vec<String>,
    /// Build and run only the tests of the changed packages and their dependents, and name the suites to run. Changes
    /// are the uncommitted ones, and with a value such as `--changed=main` also the commits since that branch.
    #[arg(long, value_name = "COMMIT", num_args = 0..=1, require_equals = true, default_missing_value = "HEAD")]
    #[arg(conflicts_with = "rotate")]
    changed: Option<String>,
    /// Print the suite and the name of each selected test instead of running it.
    #[arg(long)]
    list: bool,
    /// Also fail for unformatted code, for warnings of rustc and clippy, and for unexpectedly skipped tests.
    #[arg(long)]
    strict: bool,
    /// Alias of `--suite software,data,docker`, for compatibility with 0.3.0.
    #[arg(long, hide = true)]
    software: bool,
}

/// Runs the tests of the manual with `UPDATE` set, which makes them rewrite the pages instead of failing.
pub fn update_manual() -> Result<()> {
    let mut command = Command::new(std::env::current_exe().context("finding xtask")?);
    cargo::run(
        command
            .args(["test", "generated_pages_", "manual::pages_run::", "console::appearance::"])
            .env("UPDATE", "1"),
    )
}

fn suite_names() -> PossibleValuesParser {
    let describe = |suite: &&TestSuite| PossibleValue::new(suite.name).help(suite.description);
    SUITES.iter().map(describe).collect::<Vec<_>>().into()
}

impl TestArgs {
    fn suites(&self) -> Result<Vec<&'static TestSuite>> {
        let mut names: Vec<&str> = self.suite.iter().map(String::as_str).collect();
        if self.software {
            names.extend(["software", "data", "docker"]);
        }
        if self.all || (names.is_empty() && !self.filters.is_empty()) {
            return Ok(SUITES.to_vec());
        }
        if names.is_empty() {
            names.push(DEFAULT.name);
        }
        if self.rotate {
            let commit = git::commit_number(&cargo::metadata()?.workspace_root)
                .context("--rotate needs a git clone")?;
            names.push(selection::rotating_suite(commit as usize).name);
        }
        Ok(SUITES.iter().copied().filter(|suite| names.contains(&suite.name)).collect())
    }

    fn selects_packages(&self) -> bool {
        self.changed.is_some() || !self.package.is_empty()
    }

    /// Returns the suite's selected commands. A filter must match a command's whole name, because a short filter could
    /// otherwise start a command that takes an hour. Commands belong to no package, and need the whole build.
    fn commands(&self, suite: &TestSuite) -> impl Iterator<Item = &'static SuiteCommand> {
        let is_named =
            |command: &SuiteCommand| self.filters.iter().any(|filter| filter == command.name);
        suite.commands.iter().filter(move |command| {
            !self.selects_packages() && (self.filters.is_empty() || is_named(command))
        })
    }

    /// Fails for a filter that selects nothing, so that a misspelt name does not pass unnoticed beside a correct one.
    fn check_filters(&self, suites: &[&TestSuite], test_names: &[String]) -> Result<()> {
        for filter in &self.filters {
            let mut commands = suites.iter().flat_map(|suite| self.commands(suite));
            ensure!(
                commands.any(|command| command.name == filter)
                    || test_names.iter().any(|name| name.contains(filter.as_str())),
                "the filter `{filter}` matches no test of the selected suites; \
                 `cargo xtask test --all --list` lists all tests"
            );
        }
        Ok(())
    }

    fn matches_filters(&self, name: &str) -> bool {
        self.filters.is_empty() || self.filters.iter().any(|filter| name.contains(filter.as_str()))
    }
}

pub fn run(args: &TestArgs) -> Result<()> {
    cluster_tests::wait::try_slowdown().map_err(anyhow::Error::msg)?;
    let metadata = cargo::metadata()?;
    let checkout = &metadata.workspace_root;
    let changed = args.changed.as_ref().map(|base| packages::changed_files(checkout, base));
    let changed = changed.transpose()?.unwrap_or_default();
    let mut selected = packages::affected(&metadata, &changed);
    for name in &args.package {
        selected.insert(packages::resolve_name(&metadata, name)?);
    }
    if args.selects_packages() && selected.is_empty() {
        println!(
            "test: no package has changed; `--changed=COMMIT` includes the commits since that one"
        );
        return Ok(());
    }
    cleanup::install_signal_handler()?;
    let (mut phases, mut report) = (PhaseTimer::new(), TestReport::default());
    let outcome = run_phases(args, &selected, &mut phases, &mut report);
    cleanup::remove_labs();
    if args.list {
        return outcome;
    }
    print!("\n{}", phases.table());
    println!("\n{}", verify::dependencies::ADVISORIES_SKIPPED);
    let recommended = packages::recommended_suites(checkout, &changed)?.join(",");
    if !recommended.is_empty() {
        println!("\nthe changed files ask for `cargo xtask test --suite {recommended}`");
    }
    report.print(&metadata.target_directory.join("test-times.txt"))?;
    outcome.and(report.verdict(args.strict))
}

/// An empty set of packages selects the whole workspace.
fn run_phases(
    args: &TestArgs,
    packages: &BTreeSet<String>,
    phases: &mut PhaseTimer,
    report: &mut TestReport,
) -> Result<()> {
    let suites = args.suites()?;
    if !setup::is_root() && !args.list {
        let wants_suite =
            args.filters.is_empty() && suites.iter().any(|selected| !selected.is_default());
        ensure!(
            !wants_suite && !args.strict,
            "suites and --strict need root; {}",
            setup::RUN_AS_ROOT_HINT
        );
    } else if !args.list {
        phases.run("set-up", || setup::ensure_root_and_tools(DEFAULT.tools))?;
    }
    phases.run("tidy", tidy::run_without_warnings)?;
    if args.strict {
        phases.run("format", verify::check_format)?;
    }
    let mut tests = Vec::new();
    if suites.iter().any(|suite| !suite.tests.is_empty()) {
        let binaries = phases.run("build", || {
            image::build()?;
            if packages.is_empty() {
                binaries::build(args.strict)
            } else {
                binaries::build_packages(packages, args.strict)
            }
        })?;
        tests = selection::assign(binaries::list(&binaries)?, packages)?;
    }
    tests.retain(|(suite, test)| {
        suites.iter().any(|selected| selected.name == suite.name)
            && args.matches_filters(&test.full_name())
    });
    let names: Vec<String> = tests.iter().map(|(_, test)| test.full_name()).collect();
    args.check_filters(&suites, &names)?;
    if args.list {
        tests.iter().for_each(|(suite, test)| println!("{:10} {}", suite.name, test.full_name()));
        for suite in suites {
            args.commands(suite).for_each(|command| println!("{:10} {}", suite.name, command.name));
        }
        return Ok(());
    }
    for suite in suites {
        let suite_tests = tests.iter().filter(|(owner, _)| owner.name == suite.name);
        let jobs = suite_tests.map(|(_, test)| TestJob::from(test.clone())).collect();
        // A suite whose set-up fails does not prevent the remaining suites from running.
        if let Err(error) = run_suite(suite, jobs, args, phases, report) {
            report.add_failure(format!("suite {}: {error:#}", suite.name));
        }
    }
    Ok(())
}

fn run_suite(
    suite: &TestSuite,
    mut jobs: Vec<TestJob>,
    args: &TestArgs,
    phases: &mut PhaseTimer,
    report: &mut TestReport,
) -> Result<()> {
    if !setup::is_root() {
        let needs_root = |job: &mut TestJob| !suite.is_default() || suites::needs_root(&job.name);
        report.without_root.extend(jobs.extract_if(.., needs_root).map(|job| job.name));
    }
    if !jobs.is_empty() && !suite.is_default() {
        phases.run(&format!("{}: set-up", suite.name), || {
            setup::ensure_root_and_tools(suite.tools)?;
            (suite.prepare)(&mut jobs)
        })?;
    }
    if !jobs.is_empty() {
        phases.run(&format!("{}: tests", suite.name), || {
            runner::run(jobs, !suite.is_default(), report);
            Ok(())
        })?;
    }
    let xtask = cargo::metadata()?.target_directory.join("debug/xtask");
    for SuiteCommand { name, arguments } in args.commands(suite) {
        if !setup::is_root() {
            report.without_root.push((*name).to_owned());
            continue;
        }
        let _running = cleanup::delay_cleanup();
        let mut command = Command::new("timeout");
        command.args(["--foreground", "--kill-after=1m", COMMAND_TIMEOUT]);
        let run = || cargo::run(command.arg(&xtask).args(arguments.split(' ')));
        let passed = phases.run(&format!("{}: xtask {arguments}", suite.name), run).is_ok();
        report.add_command(name, passed);
    }
    Ok(())
}

/// Lists the tests in these binaries: all of them, or only the default tests.
pub fn list(binaries: &[TestBinary], only_default: bool) -> Result<Vec<TestCase>> {
    let tests = selection::assign(binaries::list(binaries)?, &BTreeSet::new())?.into_iter();
    let tests = tests.filter(|(suite, _)| suite.is_default() || !only_default);
    Ok(tests.map(|(_, test)| test).collect())
}

/// Runs tests that were built on another host. The file holds a JSON list of [`TestCase`].
pub fn run_prebuilt(file: &Path) -> Result<()> {
    let text = fs::read(file).with_context(|| format!("reading {}", file.display()))?;
    let tests: Vec<TestCase> =
        serde_json::from_slice(&text).context("reading the list of tests")?;
    let jobs = tests.into_iter().map(TestJob::from).collect();
    let mut report = TestReport::default();
    runner::run(jobs, true, &mut report);
    report.print(&file.with_file_name("test-times.txt"))?;
    report.verdict(false)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        args: TestArgs,
    }

    fn parse(arguments: &[&str]) -> TestArgs {
        TestCli::parse_from(["test"].iter().chain(arguments)).args
    }

    #[test]
    fn command_is_selected_only_by_whole_name() {
        let selected = |filter| parse(&[filter]).commands(&suites::VM).count();
        assert_eq!((selected("drill"), selected("dri")), (1, 0));
    }

    #[test]
    fn selection_of_packages_excludes_commands() {
        for option in ["--changed", "--changed=main", "--package=model"] {
            let args = parse(&[option, "drill"]);
            assert_eq!(args.filters, ["drill"]);
            assert_eq!(args.commands(&suites::VM).count(), 0);
        }
    }

    #[test]
    fn filter_without_matches_is_rejected() {
        let tests = ["cluster-network::it mesh::connects".to_owned()];
        parse(&["mesh::", "drill"]).check_filters(SUITES, &tests).unwrap();
        let error = parse(&["mesh::", "mseh::"]).check_filters(SUITES, &tests).unwrap_err();
        assert!(error.to_string().contains("`mseh::`"), "{error}");
        parse(&["drill"]).check_filters(&[&DEFAULT], &tests).unwrap_err();
    }
}
