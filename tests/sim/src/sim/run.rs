//! What a run is given and what comes of it; runs have a process and a thread of their own.

use std::collections::BTreeMap;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use anyhow::Context as _;
use cluster_model::mutants::Mutant;
use nix::sys::resource::{Resource, setrlimit};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

use super::Sim;
use super::drill::Drill;
use crate::os;

/// A run takes some seconds of CPU time. A program that spins does so within one step, so a limit on steps would not
/// stop it.
const CPU_SECONDS_MAX: u64 = 1200;
/// Only stops a run that is blocked, and so never reaches [`CPU_SECONDS_MAX`].
const HANG_TIMEOUT: Duration = Duration::from_secs(2 * 3600);

/// What to simulate.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    pub seed: u64,
    pub workers: usize,
    /// What the run begins with; without one the seed decides.
    pub drill: Option<Drill>,
    /// Volumes have second copies, and the run is about them.
    pub data: bool,
    /// Keep every event as a line.
    pub keep_trace: bool,
    /// Nothing goes wrong.
    pub calm: bool,
    /// The programs have this bug.
    pub mutant: Option<Mutant>,
    /// The leader is killed as soon as it has applied this log index.
    pub kill_at: Option<u64>,
}

impl Options {
    pub fn seed(seed: u64) -> Self {
        Self {
            seed,
            workers: 3,
            drill: None,
            data: false,
            keep_trace: false,
            calm: false,
            mutant: None,
            kill_at: None,
        }
    }
}

/// What came of a run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Report {
    pub seed: u64,
    /// Fingerprint of everything that happened.
    pub hash: u64,
    /// What went wrong, if anything did.
    pub failure: Option<String>,
    /// A line for each event worth telling.
    pub story: Vec<String>,
    pub trace: Vec<String>,
    /// How often each kind of fault struck.
    pub faults: BTreeMap<String, u64>,
    /// How often interesting states were reached.
    pub states: BTreeMap<String, u64>,
    /// Nanoseconds of simulated time.
    pub simulated: u64,
}

/// Runs one simulation in a process of its own, which `program` (this crate's) becomes. Libraries
/// keep counters for their process; a run must not depend on those before it.
pub fn run_apart(program: &Path, options: Options) -> anyhow::Result<Report> {
    let mut command = Command::new(program);
    command.args(["--one", "--seed", &options.seed.to_string()]);
    if options.calm {
        command.arg("--calm");
    }
    if options.data {
        command.arg("--data");
    }
    if options.keep_trace {
        command.arg("--trace");
    }
    if let Some(index) = options.kill_at {
        command.args(["--kill-at", &index.to_string()]);
    }
    if let Some(drill) = options.drill {
        command.args(["--drill", drill.name()]);
    }
    if let Some(mutant) = options.mutant {
        command.args(["--mutant", mutant.name()]);
    }
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::inherit());
    let child = command.spawn().context("starting a run")?;
    let process = Pid::from_raw(child.id().try_into().context("a process has a small number")?);
    let (ended, end) = mpsc::sync_channel(1);
    std::thread::spawn(move || ended.send(child.wait_with_output()));
    let ran = match end.recv_timeout(HANG_TIMEOUT) {
        Ok(ran) => ran.context("waiting for a run")?,
        Err(_) => {
            // It may just have ended by itself, which is too late all the same.
            let _ = kill(process, Signal::SIGKILL);
            let stuck = anyhow::anyhow!("no end after {HANG_TIMEOUT:?}: is there a deadlock?");
            return Ok(failed(options.seed, &stuck));
        }
    };
    if ran.status.signal() == Some(libc::SIGXCPU) {
        let spinning = anyhow::anyhow!(
            "no end after {CPU_SECONDS_MAX} s of CPU time: does a program spin while no time passes?"
        );
        return Ok(failed(options.seed, &spinning));
    }
    serde_json::from_slice(&ran.stdout)
        .with_context(|| format!("seed {} ended without a report: {}", options.seed, ran.status))
}

/// Runs one simulation on a thread of its own: thread-local randomness begins anew. Changes the
/// process's folder and CPU limit, and so is for [`run_apart`]'s processes.
pub fn run(options: Options) -> Report {
    cluster_planner::checks::leave_out();
    let running = std::thread::Builder::new().name(format!("seed {}", options.seed)).spawn(
        move || -> anyhow::Result<Report> {
            // The soft limit sends SIGXCPU, which `run_apart` recognizes.
            setrlimit(Resource::RLIMIT_CPU, CPU_SECONDS_MAX, CPU_SECONDS_MAX + 1)
                .context("limiting the run's CPU time")?;
            let dir = scratch()?;
            os::watch_panics();
            os::simulate(options.seed);
            cluster_model::mutants::switch(options.mutant);
            // Paths stand in errors, which travel: they must be the same in each run. And absolute,
            // as workers need them.
            std::env::set_current_dir(dir.path())?;
            let mut sim = Sim::new(options, Path::new("/proc/self/cwd"))?;
            let outcome = sim.live();
            Ok(sim.report(outcome))
        },
    );
    let ended = running.map_err(anyhow::Error::from).and_then(|thread| {
        thread.join().unwrap_or_else(|panic| {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
            Err(anyhow::anyhow!("the simulation panicked: {}", text.unwrap_or("no message")))
        })
    });
    ended.unwrap_or_else(|error| failed(options.seed, &error))
}

/// The report of a run that did not come to an end.
pub fn failed(seed: u64, error: &anyhow::Error) -> Report {
    Report {
        seed,
        hash: 0,
        failure: Some(format!("{error:#}")),
        story: Vec::new(),
        trace: Vec::new(),
        faults: BTreeMap::new(),
        states: BTreeMap::new(),
        simulated: 0,
    }
}

/// In memory where there is such a folder: hundreds of small files are synced in each run.
fn scratch() -> anyhow::Result<tempfile::TempDir> {
    let memory = Path::new("/dev/shm");
    let made = match memory.is_dir() {
        true => tempfile::tempdir_in(memory),
        false => tempfile::tempdir(),
    };
    made.context("making a folder for the run")
}
