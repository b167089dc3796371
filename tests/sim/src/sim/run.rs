//! The options and the report of a run. Each run gets its own process and thread.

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

use super::Simulation;
use super::drill::Drill;
use crate::os;

/// CPU time limit of a run, which normally takes a few seconds. A busy loop stays within one step, so a limit on the
/// number of steps would not stop it.
const MAX_CPU_SECONDS: u64 = 1200;
/// Wall-clock timeout for a run that is blocked, and therefore never reaches [`MAX_CPU_SECONDS`].
const HANG_TIMEOUT: Duration = Duration::from_secs(2 * 3600);

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    pub seed: u64,
    pub workers: usize,
    /// The scripted failure scenario that the run starts with. With `None`, the seed decides.
    pub drill: Option<Drill>,
    /// Whether the run tests volumes with second copies.
    pub data: bool,
    /// Whether the run tests a mass reconnect to overloaded managers. Such a run ignores `workers`.
    pub overload: bool,
    /// Whether every event is kept as a line of text.
    pub keep_trace: bool,
    /// Whether fault injection is disabled.
    pub calm: bool,
    /// The deliberate bug to enable in managers and workers.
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
            overload: false,
            keep_trace: false,
            calm: false,
            mutant: None,
            kill_at: None,
        }
    }
}

/// The result of a run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RunReport {
    pub seed: u64,
    /// Hash of the whole trace.
    pub hash: u64,
    /// The reason why the run failed, if it did.
    pub failure: Option<String>,
    /// The main events, one line each.
    pub story: Vec<String>,
    pub trace: Vec<String>,
    /// Number of injected faults, by kind.
    pub faults: BTreeMap<String, u64>,
    /// Number of times that each notable state was reached.
    pub states: BTreeMap<String, u64>,
    /// Nanoseconds of simulated time.
    pub simulated: u64,
}

/// Runs one simulation in a child process. `executable` is the `cluster-sim` binary. Libraries keep process-wide
/// counters, so runs in one process would depend on earlier runs.
pub fn run_in_subprocess(executable: &Path, options: Options) -> anyhow::Result<RunReport> {
    let mut command = Command::new(executable);
    command.args(["--one", "--seed", &options.seed.to_string()]);
    if options.calm {
        command.arg("--calm");
    }
    if options.data {
        command.arg("--data");
    }
    if options.overload {
        command.arg("--overload");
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
    let pid = Pid::from_raw(child.id().try_into().context("the PID is out of range")?);
    let (sender, receiver) = mpsc::sync_channel(1);
    std::thread::spawn(move || sender.send(child.wait_with_output()));
    let output = match receiver.recv_timeout(HANG_TIMEOUT) {
        Ok(output) => output.context("waiting for a run")?,
        Err(_) => {
            // The child may have just exited. The run has timed out either way.
            let _ = kill(pid, Signal::SIGKILL);
            let error = anyhow::anyhow!("timed out after {HANG_TIMEOUT:?}: is there a deadlock?");
            return Ok(failure_report(options.seed, &error));
        }
    };
    if output.status.signal() == Some(libc::SIGXCPU) {
        let error = anyhow::anyhow!(
            "timed out after {MAX_CPU_SECONDS} s of CPU time: is there a busy loop within one step?"
        );
        return Ok(failure_report(options.seed, &error));
    }
    serde_json::from_slice(&output.stdout)
        .with_context(|| format!("seed {} ended without a report: {}", options.seed, output.status))
}

/// Runs one simulation on a new thread, so that thread-local random state starts fresh. Changes the working directory
/// and the CPU limit of the process, so only the children of [`run_in_subprocess`] should call it.
pub fn run(options: Options) -> RunReport {
    cluster_planner::checks::disable();
    let spawned = std::thread::Builder::new().name(format!("seed {}", options.seed)).spawn(
        move || -> anyhow::Result<RunReport> {
            // The soft limit sends SIGXCPU, which `run_in_subprocess` recognizes.
            setrlimit(Resource::RLIMIT_CPU, MAX_CPU_SECONDS, MAX_CPU_SECONDS + 1)
                .context("limiting the run's CPU time")?;
            let dir = create_scratch_dir()?;
            os::install_panic_hook();
            os::start_simulation(options.seed);
            cluster_model::mutants::switch(options.mutant);
            // Paths appear in errors that are sent over the network, so they must be identical in every run. Workers
            // also require absolute paths.
            std::env::set_current_dir(dir.path())?;
            let mut sim = Simulation::new(options, Path::new("/proc/self/cwd"))?;
            let outcome = sim.run();
            Ok(sim.into_report(outcome))
        },
    );
    let result = spawned.map_err(anyhow::Error::from).and_then(|thread| {
        thread.join().unwrap_or_else(|panic| {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
            Err(anyhow::anyhow!("the simulation panicked: {}", text.unwrap_or("no message")))
        })
    });
    result.unwrap_or_else(|error| failure_report(options.seed, &error))
}

/// Returns the report for a run that did not finish.
pub fn failure_report(seed: u64, error: &anyhow::Error) -> RunReport {
    RunReport {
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

/// Creates the run's temporary directory, in memory if possible, because each run syncs hundreds of small files.
fn create_scratch_dir() -> anyhow::Result<tempfile::TempDir> {
    let shm = Path::new("/dev/shm");
    let dir = if shm.is_dir() { tempfile::tempdir_in(shm) } else { tempfile::tempdir() };
    dir.context("creating the run's directory")
}
