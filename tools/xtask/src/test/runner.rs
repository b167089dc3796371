//! Runs tests, each in a process of its own, so that the machine's processors never wait.
//!
//! Most tests wait for most of their time: whole clusters, which need a processor for a sixth of it, and those with
//! containers or connections. Several of both kinds run at once. What they leave of the processors goes to tests that
//! are nothing but work, from the first moment on, and those give way to all others. Clocks may lie all the same: a test
//! of clusters, containers or connections that fails is run once more when no cluster is there, and then has to pass. The
//! end names it, as it may be a race. No other test has a second chance: what it says must hold on a busy machine, too.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fmt;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use super::programs::Test;
use super::{panics, skipped};
use crate::phases::seconds;

/// A test that takes longer hangs.
const LONGEST_S: u64 = 600;
/// What `timeout` ends with when it had to end the test.
const TIMED_OUT: i32 = 124;
/// Slower tests are named as they end, so that whoever waits sees something move.
const SLOW: Duration = Duration::from_secs(5);
/// How often a line says how far the run is.
const PROGRESS: usize = 200;
/// Tests of clusters at once.
const CLUSTERS: usize = 3;
/// Tests with containers of their own at once.
const MACHINES: usize = 2;
/// How many of the slowest tests are named at the end.
const SLOWEST: usize = 10;

/// Tests that disturb each other, in the order in which they begin.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Group {
    /// Whole clusters that are one after the other in the same folder, and the minute of chaos.
    Successive,
    /// Whole clusters of real processes.
    Clusters,
    /// Real containers, namespaces and mounts.
    Machines,
    Pure,
    /// Nothing but work for a processor, and much of it, whatever the clock says.
    Patient,
    /// Whole clusters on a slow machine: one at a time, after all other tests.
    Alone,
    /// Tests that failed beside others.
    Again,
}

impl Group {
    fn of(package: &str, target: &str) -> Self {
        match (package, target) {
            ("cluster-tests", "chaos" | "promises") => Self::Successive,
            ("cluster-tests", _) => Self::Clusters,
            ("cluster-lab" | "cluster-runtime" | "cluster-worker" | "cluster-network", _) => {
                Self::Machines
            }
            ("cluster-sim", _) => Self::Patient,
            _ => Self::Pure,
        }
    }

    /// Whether it may have failed for want of a processor.
    fn runs_again(self) -> bool {
        matches!(self, Self::Successive | Self::Clusters | Self::Machines)
    }

    /// Work that gives way to clusters may take as long as they all do.
    fn longest_s(self) -> u64 {
        if matches!(self, Self::Pure | Self::Patient) { 3 * LONGEST_S } else { LONGEST_S }
    }

    /// Clusters come before whatever runs beside them, and who waits before who works.
    fn niceness(self) -> &'static str {
        match self {
            Self::Successive | Self::Clusters | Self::Alone | Self::Again => "0",
            Self::Machines | Self::Pure => "10",
            Self::Patient => "19",
        }
    }
}

/// One test: a command that ends with 0 if all is well.
#[derive(Debug, Clone)]
pub struct Job {
    /// As it is printed, and as filters see it.
    pub name: String,
    pub group: Group,
    pub program: PathBuf,
    pub args: Vec<OsString>,
    pub folder: PathBuf,
}

impl From<Test> for Job {
    fn from(test: Test) -> Self {
        let name = test.full_name();
        let Test { program, name: own } = test;
        let args = ["--exact", &own, "--include-ignored", "--nocapture", "--test-threads=1"];
        Self {
            name,
            group: Group::of(&program.package, &program.target),
            program: program.path,
            args: args.map(OsString::from).to_vec(),
            folder: program.folder,
        }
    }
}

enum Outcome {
    Passed,
    /// It said why it cannot do its work here.
    Skipped(String),
    /// With what it printed.
    Failed(String),
    /// A thread or process other than the test itself panicked. Such a test gets no second try.
    Panicked(String),
}

struct Ended {
    name: String,
    took: Duration,
}

/// What became of all tests.
#[derive(Default)]
pub struct Tally {
    passed: Vec<Ended>,
    failed: Vec<Ended>,
    skipped: Vec<(String, String)>,
    /// Failed beside others; what became of them alone is among the others.
    again: Vec<String>,
}

impl Tally {
    fn count(&self) -> usize {
        self.passed.len() + self.failed.len() + self.skipped.len()
    }

    fn add(&mut self, ended: Ended, outcome: Outcome) {
        let (name, took) = (&ended.name, seconds(ended.took));
        match outcome {
            Outcome::Passed => {
                if ended.took >= SLOW {
                    println!("    {name}: {took}");
                }
                self.passed.push(ended);
            }
            Outcome::Skipped(why) => self.skipped.push((ended.name, why)),
            Outcome::Failed(output) | Outcome::Panicked(output) => {
                println!("FAILED {name} after {took}\n{output}");
                self.failed.push(ended);
            }
        }
    }

    /// Names the slowest, and keeps the times of all in `file`.
    fn tell(&mut self, file: &Path) -> Result<()> {
        self.passed.sort_by_key(|ended| std::cmp::Reverse(ended.took));
        println!("the slowest:");
        for ended in self.passed.iter().take(SLOWEST) {
            println!("    {:>8} {}", seconds(ended.took), ended.name);
        }
        let line = |ended: &Ended| format!("{:8.2} {}\n", ended.took.as_secs_f64(), ended.name);
        fs::write(file, self.passed.iter().map(line).collect::<String>())
            .with_context(|| format!("writing {}", file.display()))?;
        if !self.again.is_empty() {
            println!(
                "failed beside others, and ran again alone:\n    {}",
                self.again.join("\n    ")
            );
        }
        if !self.skipped.is_empty() {
            println!("skipped:");
        }
        for (name, why) in &self.skipped {
            println!("    {name}: {why}");
        }
        Ok(())
    }

    /// Fails for what failed; `strictly`, also for what must not be skipped.
    pub fn verdict(&self, strictly: bool) -> Result<()> {
        let names = |names: Vec<&str>| names.join("\n    ");
        if !self.failed.is_empty() {
            let failed = self.failed.iter().map(|ended| ended.name.as_str()).collect();
            bail!("{} failed:\n    {}", self.failed.len(), names(failed));
        }
        let skipped = self.skipped.iter().map(|(name, _)| name.as_str());
        let wrong: Vec<&str> = skipped.filter(|name| !skipped::is_accepted(name)).collect();
        if strictly && !wrong.is_empty() {
            bail!(
                "{} skipped themselves and must not, see tools/xtask/src/test/skipped.rs:\n    {}",
                wrong.len(),
                names(wrong)
            );
        }
        Ok(())
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { passed, failed, skipped, .. } = self;
        write!(f, "{} passed, {} failed, {} skipped", passed.len(), failed.len(), skipped.len())
    }
}

/// What is left to do, and what became of the rest.
struct Run {
    waiting: Vec<Job>,
    running: HashMap<Group, usize>,
    processors: usize,
    all: usize,
    tally: Tally,
}

impl Run {
    fn new(mut jobs: Vec<Job>, processors: usize) -> Self {
        jobs.sort_by_key(|job| job.group);
        let all = jobs.len();
        Self { waiting: jobs, running: HashMap::new(), processors, all, tally: Tally::default() }
    }

    /// How many tests run at once when there are enough of each group.
    fn most_at_once(&self) -> usize {
        1 + CLUSTERS + 2 * self.processors
    }

    fn has_room(&self, group: Group) -> bool {
        use Group::{Again, Alone, Clusters, Machines, Patient, Pure, Successive};
        let running = |groups: &[Group]| -> usize {
            groups.iter().filter_map(|group| self.running.get(group)).sum()
        };
        match group {
            Successive => running(&[Successive]) == 0,
            Clusters => running(&[Clusters]) < CLUSTERS,
            Machines => running(&[Machines]) < MACHINES && self.has_room(Pure),
            Pure => running(&[Machines, Pure]) < self.processors,
            Patient => running(&[Patient]) < self.processors,
            Alone => running(&[Machines, Pure, Patient, Alone, Again]) == 0,
            Again => running(&[Successive, Clusters, Alone, Again]) == 0,
        }
    }

    /// The first test whose group has room; `None` when all that is left must wait for others.
    fn next(&mut self) -> Option<Job> {
        let place = self.waiting.iter().position(|job| self.has_room(job.group))?;
        let job = self.waiting.remove(place);
        *self.running.entry(job.group).or_default() += 1;
        Some(job)
    }

    fn end(&mut self, job: Job, took: Duration, outcome: Outcome) {
        *self.running.entry(job.group).or_default() -= 1;
        if let (Outcome::Failed(output), true) = (&outcome, job.group.runs_again()) {
            println!(
                "{} failed after {} and will run again alone\n{output}",
                job.name,
                seconds(took)
            );
            self.tally.again.push(job.name.clone());
            self.waiting.push(Job { group: Group::Again, ..job });
            return;
        }
        self.tally.add(Ended { name: job.name, took }, outcome);
        let done = self.tally.count();
        if done.is_multiple_of(PROGRESS) {
            println!("    {done} of {} tests, {} failed", self.all, self.tally.failed.len());
        }
    }
}

/// Runs them all, whatever fails. `times` is the file for how long each took.
pub fn run(jobs: Vec<Job>, times: &Path) -> Result<Tally> {
    if jobs.is_empty() {
        bail!("no test has such a name");
    }
    let run = Run::new(jobs, thread::available_parallelism().map_or(1, usize::from));
    let lanes = run.most_at_once();
    let (run, room) = (Mutex::new(run), Condvar::new());
    thread::scope(|scope| {
        for _ in 0..lanes {
            scope.spawn(|| work(&run, &room));
        }
    });
    let mut tally = run.into_inner().unwrap_or_else(PoisonError::into_inner).tally;
    tally.tell(times)?;
    Ok(tally)
}

/// Runs one test after the other; `room` wakes those whose next test had to wait for its group.
fn work(run: &Mutex<Run>, room: &Condvar) {
    while let Some(job) = next(run, room) {
        let begin = Instant::now();
        let outcome = execute(&job).unwrap_or_else(|error| Outcome::Failed(format!("{error:#}")));
        locked(run).end(job, begin.elapsed(), outcome);
        room.notify_all();
    }
}

fn next(run: &Mutex<Run>, room: &Condvar) -> Option<Job> {
    let mut run = locked(run);
    loop {
        match run.next() {
            Some(next) => return Some(next),
            None if run.waiting.is_empty() => return None,
            None => run = room.wait(run).unwrap_or_else(PoisonError::into_inner),
        }
    }
}

fn locked(run: &Mutex<Run>) -> MutexGuard<'_, Run> {
    run.lock().unwrap_or_else(PoisonError::into_inner)
}

fn execute(job: &Job) -> Result<Outcome> {
    let limit = job.group.longest_s().to_string();
    let record = tempfile::NamedTempFile::new().context("creating a panic record")?;
    // Some tests run daemons as other users.
    fs::set_permissions(record.path(), fs::Permissions::from_mode(0o666))?;
    let output = Command::new("nice")
        .args(["-n", job.group.niceness()])
        // Ctrl-C reaches the test, too.
        .args(["timeout", "--foreground", "--kill-after=5", &limit])
        .arg(&job.program)
        .args(&job.args)
        .current_dir(&job.folder)
        .env("CARGO_MANIFEST_DIR", &job.folder)
        .env(panics::RECORD_VARIABLE, record.path())
        .output()
        .context("running `nice` and `timeout`, parts of coreutils")?;
    let said = String::from_utf8_lossy(&output.stderr);
    let panic = panics::find(
        &job.name,
        output.status.success(),
        &fs::read_to_string(record.path())?,
        &said,
    );
    if output.status.success() && panic.is_none() {
        let skipped = skipped::reason(&said).map(str::to_owned);
        return Ok(skipped.map_or(Outcome::Passed, Outcome::Skipped));
    }
    let mut text = String::from_utf8_lossy(&output.stdout).into_owned();
    text.push_str(&said);
    if output.status.code() == Some(TIMED_OUT) {
        text.push_str(&format!("ended after {limit} s, which no test needs\n"));
    }
    Ok(match panic {
        Some(panic) => Outcome::Panicked(format!("{text}a thread or process panicked: {panic}\n")),
        None => Outcome::Failed(text),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(group: Group, name: &str, script: &str) -> Job {
        Job {
            name: name.to_owned(),
            group,
            program: PathBuf::from("/bin/sh"),
            args: ["-c", script].map(OsString::from).to_vec(),
            folder: PathBuf::from("/"),
        }
    }

    #[test]
    fn clusters_begin_first_and_work_fills_what_they_leave() {
        let jobs = [
            (Group::Patient, ["w0", "w1", "w2"]),
            (Group::Pure, ["p0", "p1", "p2"]),
            (Group::Clusters, ["c0", "c1", "c2"]),
            (Group::Clusters, ["c3", "c4", "c5"]),
        ];
        let jobs = jobs.iter().flat_map(|(group, names)| names.map(|name| job(*group, name, "")));
        let mut run = Run::new(jobs.collect(), 2);
        let begun: Vec<Job> = std::iter::from_fn(|| run.next()).collect();
        let names: Vec<&str> = begun.iter().map(|job| job.name.as_str()).collect();
        assert_eq!(names, ["c0", "c1", "c2", "p0", "p1", "w0", "w1"]);
        assert!(begun.len() < run.most_at_once());
        for (ended, next) in [(0, "c3"), (3, "p2"), (5, "w2")] {
            run.end(begun[ended].clone(), Duration::ZERO, Outcome::Passed);
            assert_eq!(run.next().map(|job| job.name).as_deref(), Some(next));
        }
    }

    #[test]
    fn a_cluster_s_test_that_fails_beside_others_has_to_pass_alone() {
        let mut run =
            Run::new(vec![job(Group::Clusters, "a", ""), job(Group::Clusters, "b", "")], 2);
        let (a, b) = (run.next().unwrap(), run.next().unwrap());
        run.end(a, Duration::ZERO, Outcome::Failed(String::new()));
        assert!(run.next().is_none(), "beside b");
        run.end(b, Duration::ZERO, Outcome::Passed);
        let a = run.next().unwrap();
        run.end(a, Duration::ZERO, Outcome::Failed(String::new()));
        assert!(run.next().is_none());
        assert_eq!(run.tally.to_string(), "1 passed, 1 failed, 0 skipped");
        assert_eq!(run.tally.again, ["a"]);
    }

    #[test]
    fn a_panic_fails_a_test_without_a_second_try() {
        let scripts = [
            "echo '1 traffic a.rs:1:2' >> $CLUSTER_PANIC_LOG",
            "echo 'a process of the lab panicked: worker-1: 1 shim a.rs:1:2' >&2; false",
            "echo \"thread 'relay' (7) panicked at a.rs:1:2:\" >&2",
        ];
        for script in scripts {
            let outcome = execute(&job(Group::Clusters, "quiet", script)).unwrap();
            assert!(matches!(outcome, Outcome::Panicked(text) if text.contains("a.rs:1:2")));
        }
    }

    #[test]
    fn what_fails_or_skips_itself_is_named() {
        let folder = tempfile::tempdir().unwrap();
        let times = folder.path().join("times");
        let all = vec![
            job(Group::Pure, "fine", "true"),
            job(Group::Pure, "idle", "echo 'SKIPPED: no moon' >&2"),
        ];
        let tally = run(all.clone(), &times).unwrap();
        assert_eq!(tally.to_string(), "1 passed, 0 failed, 1 skipped");
        assert_eq!(tally.skipped, [("idle".to_owned(), "no moon".to_owned())]);
        assert!(fs::read_to_string(&times).unwrap().ends_with(" fine\n"));
        tally.verdict(false).unwrap();
        assert!(tally.verdict(true).unwrap_err().to_string().ends_with("skipped.rs:\n    idle"));

        let tally = run([all, vec![job(Group::Pure, "broken", "false")]].concat(), &times).unwrap();
        assert_eq!(tally.verdict(false).unwrap_err().to_string(), "1 failed:\n    broken");
        assert!(run(Vec::new(), &times).is_err());
    }
}
