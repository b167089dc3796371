//! `cluster-sim`: runs the simulation for a range of seeds and prints the results.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Parser;
use cluster_model::mutants::Mutant;
use cluster_sim::faults::FAULT_KINDS;
use cluster_sim::sim::{self, Drill, Options, Ordeal, RunReport};

/// Deliberate bugs that only runs with `--data` can detect.
const SECOND_COPY_MUTANTS: [Mutant; 7] = [
    Mutant::LateCopyTakesOver,
    Mutant::TakeoverTooEarly,
    Mutant::OldEpochAccepted,
    Mutant::AnswerBeforeSync,
    Mutant::AnswerAfterOrder,
    Mutant::ImageRemovedEarly,
    Mutant::CopyDroppedEarly,
];

/// Simulates whole clusters under faults; the same seed gives the same run.
#[derive(Parser)]
#[command(name = "cluster-sim")]
struct SimCli {
    /// Number of seeds to run
    #[arg(long, default_value_t = 1)]
    seeds: u64,
    /// The first seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Start no new seed after this many seconds; 0: no limit
    #[arg(long, default_value_t = 0)]
    seconds: u64,
    /// Print the hash of the last run's whole trace as the last line
    #[arg(long)]
    trace_hash: bool,
    /// Print the main events of each run
    #[arg(long)]
    story: bool,
    /// Print every event of each run
    #[arg(long)]
    trace: bool,
    /// Inject no faults
    #[arg(long)]
    calm: bool,
    /// Run only every Nth seed, to split a search across processes
    #[arg(long, default_value_t = 1, hide = true)]
    step: u64,
    /// Enable this deliberate bug, and stop at the first run that detects it
    #[arg(long, value_name = "NAME", value_parser = mutant)]
    mutant: Option<Mutant>,
    /// Start each run with this scripted failure scenario; by default the seed decides
    #[arg(long, value_name = "NAME", value_parser = drill)]
    drill: Option<Drill>,
    /// Test volumes with second copies while their nodes fail, are partitioned or are drained
    #[arg(long, conflicts_with_all = ["drill", "sieve"])]
    data: bool,
    /// Let all workers reconnect at once to managers that have too little CPU time for that
    #[arg(long, conflicts_with_all = ["drill", "sieve", "data"])]
    overload: bool,
    /// Run once for each log index, and kill the leader after that write; inject no other faults
    #[arg(long)]
    sieve: bool,
    #[arg(long, hide = true)]
    kill_at: Option<u64>,
    /// Run the seed in this process and print its report as JSON
    #[arg(long, hide = true)]
    one: bool,
    /// Print the names of the deliberate bugs and exit
    #[arg(long)]
    list_mutants: bool,
    /// Print the logs of managers and workers that match this filter
    #[arg(long, value_name = "FILTER")]
    log: Option<String>,
}

fn mutant(name: &str) -> Result<Mutant, String> {
    if !cluster_model::mutants::AVAILABLE {
        return Err("this build has no deliberate bugs; use `cargo xtask sim`".into());
    }
    let mut all = Mutant::ALL.iter().copied();
    all.find(|mutant| mutant.name() == name).ok_or_else(|| {
        let names: Vec<_> = Mutant::ALL.iter().map(|mutant| mutant.name()).collect();
        format!("use one of {}", names.join(", "))
    })
}

fn drill(name: &str) -> Result<Drill, String> {
    Drill::ALL
        .into_iter()
        .find(|drill| drill.name() == name)
        .ok_or_else(|| format!("use one of {}", Drill::ALL.map(Drill::name).join(", ")))
}

fn main() -> ExitCode {
    let cli = SimCli::parse();
    if let Some(filter) = &cli.log {
        tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_writer(std::io::stderr)
            .without_time()
            .init();
    }
    if cli.list_mutants {
        Mutant::ALL.iter().for_each(|mutant| println!("{}", mutant.name()));
        return ExitCode::SUCCESS;
    }
    if cli.one {
        return run_in_process(&cli);
    }
    let executable = match std::env::current_exe() {
        Ok(executable) => executable,
        Err(error) => {
            println!("cannot find this program: {error}");
            return ExitCode::FAILURE;
        }
    };
    if cli.sieve {
        return run_sieve(&cli, &executable);
    }
    let mut summary = RunSummary::default();
    let started = Instant::now();
    let mut hash = 0;
    for count in 0..cli.seeds {
        let timed_out = cli.seconds > 0 && started.elapsed() >= Duration::from_secs(cli.seconds);
        if timed_out {
            break;
        }
        let seed = cli.seed + count * cli.step;
        let options = options(&cli, seed);
        let report = match sim::run_in_subprocess(&executable, options) {
            Ok(report) => report,
            Err(error) => sim::failure_report(seed, &error),
        };
        hash = report.hash;
        summary.add(&report);
        print_report(&cli, &report);
        if cli.mutant.is_some() && report.failure.is_some() {
            break;
        }
    }
    summary.print(started.elapsed());
    if cli.trace_hash {
        println!("{hash:016x}");
    }
    if summary.failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn options(cli: &SimCli, seed: u64) -> Options {
    let (keep_trace, calm) = (cli.trace, cli.calm || cli.sieve);
    let SimCli { drill, mutant, kill_at, overload, .. } = *cli;
    let data = cli.data || mutant.is_some_and(|mutant| SECOND_COPY_MUTANTS.contains(&mutant));
    Options { drill, data, overload, keep_trace, calm, mutant, kill_at, ..Options::seed(seed) }
}

/// Runs the seed in this process, and prints the report as JSON for the parent process.
fn run_in_process(cli: &SimCli) -> ExitCode {
    let options = options(cli, cli.seed);
    match serde_json::to_string(&sim::run(options)) {
        Ok(text) => {
            println!("{text}");
            ExitCode::SUCCESS
        }
        Err(_) => ExitCode::FAILURE,
    }
}

/// Repeats a fault-free run once for each log index, and kills the leader after the write at that index.
fn run_sieve(cli: &SimCli, executable: &Path) -> ExitCode {
    let base_options = options(cli, cli.seed);
    let run = |kill_at| {
        sim::run_in_subprocess(executable, Options { kill_at, ..base_options })
            .unwrap_or_else(|error| sim::failure_report(cli.seed, &error))
    };
    let baseline = run(None);
    let last = baseline.states.get("last-index").copied().unwrap_or(0);
    let mut failed = Vec::new();
    for index in 1..=last {
        let report = run(Some(index));
        if let Some(failure) = &report.failure {
            report.story.iter().for_each(|line| println!("  {line}"));
            println!("seed {} with the leader killed at index {index} FAILED: {failure}", cli.seed);
            failed.push(index);
        }
    }
    println!("the leader was killed after each of {last} writes, seed {}", cli.seed);
    match failed.as_slice() {
        [] => ExitCode::SUCCESS,
        indexes => {
            println!("FAILED at {indexes:?}");
            ExitCode::FAILURE
        }
    }
}

fn print_report(cli: &SimCli, report: &RunReport) {
    for line in &report.trace {
        println!("{line}");
    }
    let failed = report.failure.is_some();
    if cli.story || failed {
        for line in &report.story {
            println!("  {line}");
        }
    }
    if let Some(failure) = &report.failure {
        println!("seed {} FAILED: {failure}", report.seed);
        let data = if options(cli, report.seed).data { " --data" } else { "" };
        let kind = if cli.overload { " --overload" } else { data };
        println!("  replay: cargo xtask sim --seeds 1 --seed {}{kind} --story", report.seed);
    }
}

#[derive(Default)]
struct RunSummary {
    runs: u64,
    simulated: Duration,
    failed: Vec<u64>,
    faults: BTreeMap<String, u64>,
    states: BTreeMap<String, u64>,
}

impl RunSummary {
    fn add(&mut self, report: &RunReport) {
        self.runs += 1;
        self.simulated += Duration::from_nanos(report.simulated);
        if report.failure.is_some() {
            self.failed.push(report.seed);
        }
        for (kind, count) in &report.faults {
            *self.faults.entry(kind.clone()).or_default() += count;
        }
        for (state, count) in &report.states {
            *self.states.entry(state.clone()).or_default() += count;
        }
    }

    fn print(&self, elapsed: Duration) {
        let (simulated, real) = (self.simulated.as_secs_f64(), elapsed.as_secs_f64());
        println!("{} runs, {simulated:.0} s simulated in {real:.0} s", self.runs);
        let faults: Vec<String> = FAULT_KINDS
            .into_iter()
            .chain(Drill::ALL.map(Drill::name))
            .chain(
                Ordeal::ALL
                    .map(Ordeal::name)
                    .into_iter()
                    .filter(|name| self.faults.contains_key(*name)),
            )
            .map(|kind| format!("{kind} {}", self.faults.get(kind).copied().unwrap_or(0)))
            .collect();
        println!("faults: {}", faults.join(", "));
        let states: Vec<String> =
            self.states.iter().map(|(state, count)| format!("{state} {count}")).collect();
        println!("reached: {}", states.join(", "));
        match self.failed.as_slice() {
            [] => println!("no run failed"),
            failed => println!("FAILED: {} of {} runs, seeds {failed:?}", failed.len(), self.runs),
        }
    }
}
