//! Runs tests in parallel, each in a process of its own.
//!
//! Tests start in the order of their [`Load`], as soon as the machine has capacity for them.

use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use cluster_tests::wait::slowdown;

use super::programs::Test;
use super::report::Report;
use super::{cleanup, panics, skipped};

/// The exit code of `timeout` after it has terminated the test.
const TIMED_OUT: i32 = 124;
/// A line of progress is printed after this many tests.
const PROGRESS_INTERVAL: usize = 500;

/// The share of the machine that a test needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Load {
    /// A test of one crate. Most of these wait for timers or processes, so two share a CPU.
    Light,
    /// A test that keeps one CPU busy.
    Compute,
    /// A whole cluster of real processes. Two run at once.
    Lab,
    /// A cluster that shares its directory with other tests, or that loads the whole machine.
    Exclusive,
}

impl Load {
    fn of(test: &Test) -> Self {
        let is_slow_machine = slowdown() > 1;
        match (test.program.package.as_str(), test.program.target.as_str()) {
            ("cluster-tests", "chaos" | "promises") => Self::Exclusive,
            ("cluster-tests", _) if is_slow_machine => Self::Exclusive,
            ("cluster-tests", _) => Self::Lab,
            ("cluster-sim", _) => Self::Compute,
            _ if is_slow_machine => Self::Compute,
            _ => Self::Light,
        }
    }

    /// How much of `capacity` the test takes.
    fn weight(self, capacity: usize) -> usize {
        match self {
            Self::Light => 1,
            Self::Compute => 2,
            Self::Lab => capacity / 2,
            Self::Exclusive => capacity,
        }
    }

    /// A test that takes longer is assumed to hang. One lab waits for the default progress deadline of 10 minutes.
    fn timeout_seconds(self) -> u64 {
        match self {
            Self::Light => 600,
            Self::Lab => 900,
            Self::Compute | Self::Exclusive => 1800,
        }
    }
}

/// One test: a command that exits with 0 if it passes.
#[derive(Debug, Clone)]
pub struct Job {
    /// As it is printed, and as filters see it.
    pub name: String,
    pub load: Load,
    pub program: PathBuf,
    pub args: Vec<OsString>,
    pub folder: PathBuf,
}

impl From<Test> for Job {
    fn from(test: Test) -> Self {
        let args = ["--exact", &test.name, "--nocapture", "--test-threads=1"];
        Self {
            name: test.full_name(),
            load: Load::of(&test),
            args: args.map(OsString::from).to_vec(),
            program: test.program.path,
            folder: test.program.folder,
        }
    }
}

pub enum Outcome {
    Passed,
    /// The test gave this reason why it cannot run here.
    Skipped(String),
    /// The test failed with this output.
    Failed(String),
}

/// Runs all jobs. With `diagnose`, each failed job then runs alone, to distinguish flaky tests from broken tests.
pub fn run(jobs: Vec<Job>, diagnose: bool, report: &mut Report) {
    let cpus = thread::available_parallelism().map_or(1, usize::from);
    let failed = run_parallel(jobs, 2 * cpus.min(8), report);
    for job in failed.iter().filter(|_| diagnose) {
        println!("    running {} again, alone", job.name);
        if matches!(execute(job), Outcome::Passed) {
            report.mark_flaky(&job.name);
        }
    }
}

/// Returns the jobs that failed.
fn run_parallel(mut jobs: Vec<Job>, capacity: usize, report: &mut Report) -> Vec<Job> {
    jobs.sort_by_key(|job| job.load);
    let (total, mut free, mut failed) = (jobs.len(), capacity, Vec::new());
    let mut waiting = jobs.into_iter().peekable();
    let (sender, results) = mpsc::sync_channel(capacity);
    for finished in 1..=total {
        while let Some(job) = waiting.next_if(|job| job.load.weight(capacity) <= free) {
            free -= job.load.weight(capacity);
            let sender = sender.clone();
            thread::spawn(move || {
                let begin = Instant::now();
                let outcome = execute(&job);
                sender.send((job, begin.elapsed(), outcome)).ok();
            });
        }
        let (job, duration, outcome) = results.recv().expect("this function holds a sender");
        // An interrupted test has not failed, so it is not reported.
        drop(cleanup::postpone());
        free += job.load.weight(capacity);
        if matches!(outcome, Outcome::Failed(_)) {
            failed.push(job.clone());
        }
        report.add_test(&job.name, duration, outcome);
        if finished.is_multiple_of(PROGRESS_INTERVAL) {
            println!("    {finished} of {total} tests, {} failed", failed.len());
        }
    }
    failed
}

fn execute(job: &Job) -> Outcome {
    try_execute(job).unwrap_or_else(|error| Outcome::Failed(format!("{error:#}")))
}

fn try_execute(job: &Job) -> Result<Outcome> {
    let _running = cleanup::postpone();
    let limit = job.load.timeout_seconds().to_string();
    let record = tempfile::NamedTempFile::new().context("creating a panic record")?;
    // Some tests run daemons as other users.
    fs::set_permissions(record.path(), fs::Permissions::from_mode(0o666))?;
    // Reading a pipe would also wait for every process that the test leaves behind.
    let (stdout, stderr) = (tempfile::NamedTempFile::new()?, tempfile::NamedTempFile::new()?);
    let append = |file: &tempfile::NamedTempFile| fs::File::options().append(true).open(file);
    let status = Command::new("timeout")
        // Ctrl-C reaches the test, too.
        .args(["--foreground", "--kill-after=5", &limit])
        .arg(&job.program)
        .args(&job.args)
        .current_dir(&job.folder)
        .env("CARGO_MANIFEST_DIR", &job.folder)
        .env(panics::RECORD_VARIABLE, record.path())
        .stdin(Stdio::null())
        .stdout(append(&stdout)?)
        .stderr(append(&stderr)?)
        .status()
        .context("running `timeout` of coreutils")?;
    let stderr = String::from_utf8_lossy(&fs::read(&stderr)?).into_owned();
    let panic =
        panics::find(&job.name, status.success(), &fs::read_to_string(record.path())?, &stderr);
    let mut text = String::from_utf8_lossy(&fs::read(&stdout)?).into_owned();
    // libtest also exits with 0 if the program has no test of this name.
    ensure!(!text.trim_start().starts_with("running 0 tests"), "the program has no such test");
    if status.success() && panic.is_none() {
        let skipped = skipped::reason(&stderr).map(str::to_owned);
        return Ok(skipped.map_or(Outcome::Passed, Outcome::Skipped));
    }
    text.push_str(&stderr);
    if status.code() == Some(TIMED_OUT) {
        text.push_str(&format!("the test timed out after {limit} s\n"));
    }
    if let Some(panic) = panic {
        text.push_str(&format!("a thread or process panicked: {panic}\n"));
    }
    Ok(Outcome::Failed(text))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn job(name: &str, script: &str, folder: &Path) -> Job {
        Job {
            name: name.to_owned(),
            load: Load::Light,
            program: PathBuf::from("/bin/sh"),
            args: ["-c", script].map(OsString::from).to_vec(),
            folder: folder.to_owned(),
        }
    }

    #[test]
    fn labs_run_in_pairs_and_exclusive_tests_run_alone() {
        let folder = tempfile::tempdir().unwrap();
        // Each lab waits for the other, so they finish only if they run at the same time.
        let lab = |own: &str, other: &str| {
            let script =
                format!("touch {own}; until [ -e {other} ]; do sleep 0.01; done; touch {own}.done");
            Job { load: Load::Lab, ..job(own, &script, folder.path()) }
        };
        let exclusive = job("exclusive", "[ -e a.done ] && [ -e b.done ]", folder.path());
        let jobs = vec![Job { load: Load::Exclusive, ..exclusive }, lab("a", "b"), lab("b", "a")];
        let mut report = Report::default();
        run_parallel(jobs, 4, &mut report);
        assert_eq!(report.totals(), "3 passed, 0 failed, 0 flaky, 0 skipped");
    }

    #[test]
    fn a_test_that_passes_on_the_second_try_fails_the_run() {
        let cases = [(false, "1 failed, 0 flaky", "x\n"), (true, "0 failed, 1 flaky", "x\nx\n")];
        for (diagnose, counts, attempts) in cases {
            let (folder, mut report) = (tempfile::tempdir().unwrap(), Report::default());
            let flaky = job("race", "echo x >>attempts; [ $(wc -l <attempts) = 2 ]", folder.path());
            run(vec![flaky], diagnose, &mut report);
            assert_eq!(report.totals(), format!("0 passed, {counts}, 0 skipped"));
            assert_eq!(fs::read_to_string(folder.path().join("attempts")).unwrap(), attempts);
            assert!(report.verdict(false).unwrap_err().to_string().ends_with(": race"));
        }
    }

    #[test]
    fn a_test_that_the_program_lacks_fails() {
        let missing = Job {
            program: std::env::current_exe().unwrap(),
            args: ["--exact", "no_such_test"].map(OsString::from).to_vec(),
            ..job("missing", "", Path::new("/"))
        };
        assert!(
            matches!(execute(&missing), Outcome::Failed(text) if text.contains("no such test"))
        );
    }

    #[test]
    fn a_panic_in_the_background_fails_a_test() {
        let scripts = [
            "echo '1 traffic a.rs:1:2' >> $CLUSTER_PANIC_LOG",
            "echo 'a process of the lab panicked: worker-1: 1 shim a.rs:1:2' >&2; false",
            "echo \"thread 'relay' (7) panicked at a.rs:1:2:\" >&2",
        ];
        for script in scripts {
            let outcome = execute(&job("quiet", script, Path::new("/")));
            assert!(matches!(outcome, Outcome::Failed(text) if text.contains("a.rs:1:2")));
        }
    }

    #[test]
    fn a_skipped_test_fails_only_a_strict_run_and_an_empty_run_always_fails() {
        let (folder, mut report) = (tempfile::tempdir().unwrap(), Report::default());
        assert!(report.verdict(false).is_err());
        let jobs = [("fine", "true"), ("idle", "echo 'SKIPPED: no moon' >&2")];
        run(jobs.map(|(name, it)| job(name, it, folder.path())).to_vec(), false, &mut report);
        assert_eq!(report.totals(), "1 passed, 0 failed, 0 flaky, 1 skipped");
        report.verdict(false).unwrap();
        assert!(report.verdict(true).unwrap_err().to_string().ends_with("skipped.rs: idle"));
        let times = folder.path().join("times");
        report.print(&times).unwrap();
        assert!(fs::read_to_string(&times).unwrap().contains(" fine\n"));
    }
}
