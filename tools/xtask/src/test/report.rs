//! Collects the results of tests, and prints the summary at the end of a run.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::runner::TestOutcome;
use super::skipped;
use crate::phases::format_elapsed;
use crate::setup;

/// Slower tests are printed when they finish, to show progress.
const SLOW_TEST_THRESHOLD: Duration = Duration::from_secs(10);
/// The number of slowest tests in the summary.
const SLOWEST_TESTS_SHOWN: usize = 10;

#[derive(Default)]
pub struct TestReport {
    passed: usize,
    /// Names of failed tests, and errors of suites.
    failed: Vec<String>,
    /// Tests that failed and then passed. They fail the run, too.
    flaky: Vec<String>,
    /// Tests that skipped themselves, with their reasons.
    skipped: Vec<(String, String)>,
    /// Tests that were not started because they need root.
    pub without_root: Vec<String>,
    durations: Vec<(Duration, String)>,
}

impl TestReport {
    pub fn add_test(&mut self, name: &str, duration: Duration, outcome: TestOutcome) {
        self.durations.push((duration, name.to_owned()));
        match outcome {
            TestOutcome::Passed => {
                if duration >= SLOW_TEST_THRESHOLD {
                    println!("    {name}: {}", format_elapsed(duration));
                }
                self.passed += 1;
            }
            TestOutcome::Skipped(reason) => self.skipped.push((name.to_owned(), reason)),
            TestOutcome::Failed(output) => {
                println!("FAILED {name} after {}\n{output}", format_elapsed(duration));
                self.add_failure(name.to_owned());
            }
        }
    }

    /// Records the result of an xtask command that is part of a suite.
    pub fn add_command(&mut self, name: &str, passed: bool) {
        if passed { self.passed += 1 } else { self.add_failure(name.to_owned()) }
    }

    pub fn add_failure(&mut self, failure: String) {
        self.failed.push(failure);
    }

    /// Records that a failed test passed when it ran again.
    pub fn mark_flaky(&mut self, name: &str) {
        self.flaky.extend(self.failed.extract_if(.., |failed| failed == name));
    }

    /// Prints the summary, and writes the durations of all tests to `times_file`.
    pub fn print(&mut self, times_file: &Path) -> Result<()> {
        self.durations.sort_by(|a, b| b.cmp(a));
        let slowest = self.durations.iter().take(SLOWEST_TESTS_SHOWN);
        print_list(
            "slowest tests",
            slowest.map(|(duration, name)| format!("{:>10} {name}", format_elapsed(*duration))),
        );
        print_list(
            "skipped",
            self.skipped.iter().map(|(name, reason)| format!("{name}: {reason}")),
        );
        let mut modules = BTreeMap::<&str, usize>::new();
        for name in &self.without_root {
            *modules.entry(top_module(name)).or_default() += 1;
        }
        print_list(
            &format!("not run without root; to include them, {}", setup::RUN_AS_ROOT_HINT),
            modules.iter().map(|(module, count)| format!("{count:4} in {module}")),
        );
        println!("\ntest: {}", self.totals());
        if self.durations.is_empty() {
            return Ok(());
        }
        let line = |(duration, name): &(Duration, String)| {
            format!("{:8.2} {name}\n", duration.as_secs_f64())
        };
        fs::write(times_file, self.durations.iter().map(line).collect::<String>())
            .with_context(|| format!("writing {}", times_file.display()))
    }

    pub fn totals(&self) -> String {
        let (failed, flaky) = (self.failed.len(), self.flaky.len());
        let skipped = self.skipped.len() + self.without_root.len();
        format!("{} passed, {failed} failed, {flaky} flaky, {skipped} skipped", self.passed)
    }

    /// Fails if a test failed or was flaky, or if none ran. With `strict`, unexpectedly skipped tests fail too.
    pub fn verdict(&self, strict: bool) -> Result<()> {
        let failed = self.failed.iter().map(|name| format!("failed: {name}"));
        let flaky =
            self.flaky.iter().map(|name| format!("flaky (it passed when run alone): {name}"));
        let skipped = self.skipped.iter().filter(|(name, _)| strict && !skipped::is_allowed(name));
        let skipped =
            skipped.map(|(name, _)| format!("skipped, and not listed in skipped.rs: {name}"));
        let problems: Vec<String> = failed.chain(flaky).chain(skipped).collect();
        ensure!(problems.is_empty(), "the tests did not pass\n    {}", problems.join("\n    "));
        ensure!(self.passed > 0, "none of the selected tests can run here");
        Ok(())
    }
}

/// Returns the prefix `package::target module` of a test's full name.
fn top_module(name: &str) -> &str {
    let Some((binary, path)) = name.split_once(' ') else { return name };
    path.find("::").map_or(binary, |end| &name[..binary.len() + 1 + end])
}

fn print_list(title: &str, lines: impl Iterator<Item = String>) {
    for (index, line) in lines.enumerate() {
        if index == 0 {
            println!("\n{title}:");
        }
        println!("    {line}");
    }
}
