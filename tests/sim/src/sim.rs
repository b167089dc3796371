//! One simulation run: a cluster starts, serves users while faults are injected, and must then converge.
//!
//! A run has two phases. While faults are injected, every invariant is checked after every step (safety). Then all
//! faults heal, and within a timeout exactly the desired tasks must run (liveness). Some runs start with a drill, which
//! is a scripted failure scenario of several steps. Runs with second copies or with overloaded managers follow
//! a different sequence (`second_copies`, `overload`).

mod convergence;
mod copied_disks;
mod drill;
mod fault_injection;
mod ordeal;
mod overload;
mod run;
mod second_copies;
mod setup;
mod step_checks;
mod topology;

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use anyhow::{Context as _, bail};
use tokio::task::JoinHandle;

use crate::client::operator::{ensure_voter_count, shuffle_voters};
use crate::client::{AdminAccess, RequestHistory, StopFlag, activate_all, run_user};
use crate::faults::FaultGenerator;
use crate::host::SimHost;
use crate::invariants::InvariantChecker;
use crate::manager::ManagerHost;
use crate::net::{MILLI, NetworkStats, SimNetwork};
use crate::os;
use crate::rng::SimRng;
use crate::trace::{EventTrace, seconds};
use crate::volumes::{VolumeWriters, WorkerDataDirs};
use crate::worker::WorkerHost;
pub use drill::Drill;
use fault_injection::HealSchedule;
pub use ordeal::Ordeal;
pub use run::{Options, RunReport, failure_report, run, run_in_subprocess};
use second_copies::SecondCopyRun;
use topology::ManagerTopology;

/// Length of one step. All hosts run for this long before the network delivers segments.
const TICK: u64 = 2 * MILLI;
const SECOND: u64 = 1_000 * MILLI;
/// Interval at which the checks read the workers' files.
const DISK_POLL_INTERVAL: u64 = 10 * MILLI;
/// Interval at which containers write to their volumes.
const VOLUME_WRITE_INTERVAL: u64 = 100 * MILLI;
/// Downtime of a leader that is killed by `--kill-at`.
const KILL_AT_DOWNTIME_MS: u64 = 300;
/// Time within which a fault-free cluster must start.
const SETUP_TIMEOUT: u64 = 40 * SECOND;
/// Time within which the desired tasks must run after the last fault has healed.
pub const CONVERGENCE_TIMEOUT: u64 = 45 * SECOND;
/// Number of simulated users that send requests concurrently.
const CONCURRENT_USERS: usize = 3;
/// One year in nanoseconds, which is longer than the lifetime of certificates.
const YEAR: i64 = 365 * 86_400 * 1_000_000_000;
/// Delay before a process that exited is restarted, as systemd would restart it.
const RESTART_DELAY_MS: u64 = 1_000;

struct Simulation {
    options: Options,
    topology: ManagerTopology,
    now: u64,
    rng: SimRng,
    network: SimNetwork,
    trace: EventTrace,
    managers: Vec<ManagerHost>,
    workers: Vec<WorkerHost>,
    /// The host on which the simulated users run.
    client: SimHost,
    access: Option<AdminAccess>,
    /// The join token for additional managers.
    manager_token: String,
    history: RequestHistory,
    checked_requests: usize,
    /// For each manager: the applied index, the term and whether it was the leader, at the last check.
    raft_positions: Vec<(u64, u64, bool)>,
    invariants: InvariantChecker,
    writers: VolumeWriters,
    second_copies: SecondCopyRun,
    /// Total number of container events when the volumes were last checked.
    container_changes: u64,
    heal_schedule: HealSchedule,
    /// A log index and a downtime in milliseconds. The leader is killed once it has applied an entry beyond that index.
    leader_kill_trigger: Option<(u64, u64)>,
    /// For each manager, whether a disk fault was injected, which allows it to exit with an error.
    has_disk_fault: Vec<bool>,
    /// The manager that was restored from an old image, until it rejoins the cluster.
    restored_manager: Option<usize>,
    story: Vec<String>,
    faults: BTreeMap<String, u64>,
    states: BTreeMap<String, u64>,
}

impl Simulation {
    fn new(options: Options, dir: &Path) -> anyhow::Result<Self> {
        let Options { seed, keep_trace, .. } = options;
        let workers = if options.overload { overload::WORKERS } else { options.workers };
        let mut rng = SimRng::new(seed);
        let random_topology = ManagerTopology::random(&mut rng);
        let topology = if options.data || options.overload {
            ManagerTopology::DEFAULT
        } else {
            options.drill.map_or(random_topology, ManagerTopology::for_drill)
        };
        let managers = topology.managers();
        let trace = EventTrace::new(keep_trace);
        let network = SimNetwork::new(managers + workers + 2, rng.split(), trace.clone());
        let host_dir = |number: usize| -> anyhow::Result<_> {
            let path = dir.join(number.to_string());
            std::fs::create_dir_all(&path)?;
            Ok(path)
        };
        let hosts: Vec<usize> = (0..managers + workers).collect();
        let data_dirs = WorkerDataDirs::default();
        Ok(Self {
            options,
            topology,
            now: 0,
            rng,
            managers: hosts[..managers]
                .iter()
                .map(|number| Ok(ManagerHost::new(*number, &network, host_dir(*number)?)))
                .collect::<anyhow::Result<_>>()?,
            workers: hosts[managers..]
                .iter()
                .map(|number| {
                    Ok(WorkerHost::new(*number, &network, host_dir(*number)?, data_dirs.clone()))
                })
                .collect::<anyhow::Result<_>>()?,
            network,
            trace,
            client: SimHost::default(),
            access: None,
            manager_token: String::new(),
            history: RequestHistory::default(),
            checked_requests: 0,
            raft_positions: vec![(0, 0, false); managers],
            invariants: InvariantChecker::default(),
            writers: VolumeWriters::default(),
            second_copies: SecondCopyRun::default(),
            container_changes: 0,
            heal_schedule: HealSchedule::default(),
            leader_kill_trigger: None,
            has_disk_fault: vec![false; managers],
            restored_manager: None,
            story: Vec::new(),
            faults: BTreeMap::new(),
            states: BTreeMap::new(),
        })
    }

    fn into_report(self, outcome: anyhow::Result<()>) -> RunReport {
        let mut states = self.states;
        let NetworkStats { connections, segments, retransmitted: late, held_back, resets } =
            self.network.stats();
        for (name, count) in [
            ("connections", connections),
            ("segments", segments),
            ("segments-late", late),
            ("segments-held-back", held_back),
            ("connections-reset", resets),
        ] {
            states.insert(name.to_owned(), count);
        }
        states.extend(
            self.second_copies
                .write_history
                .counts
                .iter()
                .map(|(name, n)| ((*name).to_owned(), *n)),
        );
        let refusals = self.managers.iter().map(|manager| manager.disk.refusals()).sum();
        states.insert("files-without-room".to_owned(), refusals);
        RunReport {
            seed: self.options.seed,
            hash: self.trace.hash(),
            failure: outcome.err().map(|error| format!("{error:#}")),
            story: self.story,
            trace: self.trace.lines(),
            faults: self.faults,
            states,
            simulated: self.now,
        }
    }

    fn log_event(&mut self, text: impl fmt::Display) {
        let line = format!("{:8.3} s  {text}", seconds(self.now));
        self.trace.record_event(self.now, &line);
        self.story.push(line);
    }

    fn count_state(&mut self, state: &str) {
        *self.states.entry(state.to_owned()).or_default() += 1;
    }

    /// Runs the simulation from the start of the cluster to the final checks.
    fn run(&mut self) -> anyhow::Result<()> {
        self.set_up()?;
        self.log_event("the cluster is up");
        if self.options.data {
            return self.run_with_second_copies();
        }
        if self.options.overload {
            return self.run_with_overload();
        }
        let stop = StopFlag::default();
        let users = self.spawn_users(&stop)?;
        let drill = self.topology.drill.filter(|_| !self.options.calm);
        if let Some(drill) = drill {
            self.drill(drill)?;
        }
        self.run_fault_phase(drill.is_some())?;
        stop.set();
        self.heal_all();
        self.states.insert(
            "last-index".into(),
            self.raft_positions.iter().map(|position| position.0).max().unwrap_or(0),
        );
        self.log_event("everything heals");
        let access = self.access.clone().context("the cluster is not up")?;
        let (voters, members) = (self.topology.voters, self.managers.len());
        let cleanup = self.client.spawn(async move {
            // Wait for the users first: a drain or a demotion that is still in flight would undo the cleanup.
            for user in users {
                user.await??;
            }
            ensure_voter_count(&access, voters, members).await?;
            activate_all(access).await
        });
        let index = self.wait_for_convergence(cleanup)?;
        self.invariants.check_final(index)?;
        match self.topology.spares {
            0 => Ok(()),
            _ => self.check_single_voter_failures(),
        }
    }

    /// Starts the simulated users, and schedules the start of the managers that join later.
    fn spawn_users(
        &mut self,
        stop: &StopFlag,
    ) -> anyhow::Result<Vec<JoinHandle<anyhow::Result<()>>>> {
        let access = self.access.clone().context("the cluster is not up")?;
        let mut users = Vec::new();
        for _ in 0..CONCURRENT_USERS {
            let task =
                run_user(access.clone(), self.history.clone(), self.rng.split(), stop.clone());
            users.extend(self.client.spawn(task));
        }
        if self.topology.spares > 0 && self.topology.drill.is_none() && !self.options.calm {
            let task = shuffle_voters(access, self.rng.split(), self.topology.voters, stop.clone());
            users.extend(self.client.spawn(task));
        }
        for number in self.topology.voters..self.managers.len() {
            let start_at = self.now + self.rng.in_range(0..3 * SECOND);
            self.heal_schedule.schedule_start(start_at, number);
        }
        Ok(users)
    }

    /// Injects random faults for a few seconds.
    fn run_fault_phase(&mut self, after_drill: bool) -> anyhow::Result<()> {
        let duration_range = if after_drill { 3..7 } else { 6..13 };
        let end = self.now + self.rng.in_range(duration_range) * SECOND;
        self.leader_kill_trigger =
            self.options.kill_at.map(|index| (index.saturating_sub(1), KILL_AT_DOWNTIME_MS));
        let rng = self.rng.split();
        let mut generator = FaultGenerator::new(rng, self.managers.len(), self.workers.len());
        let mut next = self.now + generator.next_interval_ms() * MILLI;
        while self.now < end {
            if self.now >= next && !self.options.calm {
                let fault = generator.next_fault();
                self.inject_fault(fault);
                next = self.now + generator.next_interval_ms() * MILLI;
            }
            self.step()?;
        }
        Ok(())
    }

    /// Returns the index of a manager that is the leader, has caught up with the log, and is not frozen.
    fn leader(&self) -> Option<usize> {
        self.managers.iter().position(|manager| {
            !manager.host.is_frozen()
                && manager.context().is_some_and(|context| {
                    context.raft.leadership().borrow().this_node_leads_and_caught_up
                })
        })
    }

    /// Runs all hosts for one tick, checks the invariants, and injects or heals the faults that are due.
    fn step(&mut self) -> anyhow::Result<()> {
        let (now, until) = (self.now, self.now + TICK);
        os::set_now(now);
        self.network.deliver(now);
        for manager in &mut self.managers {
            manager.host.run(now, until);
        }
        for worker in &mut self.workers {
            worker.host.run(now, until);
        }
        self.client.run(now, until);
        self.now = until;
        os::set_now(until);
        if let Some((file, line)) = os::take_panic_location() {
            bail!("a process panicked at {file}:{line}");
        }
        if until.is_multiple_of(VOLUME_WRITE_INTERVAL) {
            // Shims enforce leases even if their worker is dead or frozen.
            self.workers.iter().for_each(|worker| worker.runtime.enforce_leases());
        }
        self.check_invariants()?;
        self.inject_background_fault();
        self.kill_leader_if_triggered();
        self.supervise()?;
        self.heal_due();
        Ok(())
    }

    /// Returns whether a manager has a valid reason to exit: its disk failed, its certificate has expired by its own
    /// clock, it was restored from an old image, or it has not joined yet.
    fn may_exit_with_error(&self, number: usize) -> bool {
        self.has_disk_fault[number]
            || self.managers[number].host.clock_skew > YEAR
            || self.restored_manager == Some(number)
            || !self.managers[number].is_enrolled()
    }

    /// Schedules a restart of managers that have exited. An unexpected exit of a manager or a worker fails the run.
    fn supervise(&mut self) -> anyhow::Result<()> {
        for number in 0..self.managers.len() {
            let Some(result) = self.managers[number].host.take_exit_result() else { continue };
            self.managers[number].kill();
            match result {
                Ok(()) => self.log_event(format!("manager {} has stopped", number + 1)),
                Err(error) if self.may_exit_with_error(number) => {
                    self.log_event(format!("manager {} gave up: {error:#}", number + 1));
                    self.managers[number].last_error = Some(format!("{error:#}"));
                }
                Err(error) => bail!("manager {} exited unexpectedly: {error:#}", number + 1),
            }
            if !self.heal_schedule.is_start_scheduled(number) {
                self.heal_schedule.schedule_start(self.now + RESTART_DELAY_MS * MILLI, number);
            }
        }
        for number in 0..self.workers.len() {
            if let Some(result) = self.workers[number].host.take_exit_result() {
                bail!("{} exited unexpectedly: {result:?}", self.workers[number].name());
            }
        }
        Ok(())
    }
}
