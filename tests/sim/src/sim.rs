//! One run: a cluster comes up, is used and plagued for a while, and must then find peace.
//!
//! Two phases. While faults fall, every invariant is checked at every step (safety). Then everything
//! heals, and within a bound what is desired must run, and nothing else (liveness). Some runs begin
//! with a drill: a misfortune that needs several steps in order. Runs with second copies go their own way
//! (`protected`).

mod converge;
mod drill;
mod judge;
mod ordeal;
mod protected;
mod run;
mod setup;
mod shape;
mod strike;

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use anyhow::{Context as _, bail};
use tokio::task::JoinHandle;

use crate::client::operator::{have_voters, shuffle_votes};
use crate::client::{Access, History, Stop, activate_all, user};
use crate::faults::Plague;
use crate::host::Host;
use crate::invariants::Invariants;
use crate::manager::ManagerHost;
use crate::net::{Counts, MILLI, Wires};
use crate::os;
use crate::rng::Rng;
use crate::trace::{Trace, seconds};
use crate::volumes::{Shelves, Writers};
use crate::worker::WorkerHost;
pub use drill::Drill;
pub use ordeal::Ordeal;
use protected::Protected;
pub use run::{Options, Report, failed, run, run_apart};
use shape::Shape;
use strike::Healing;

/// How far all machines get before anything passes between them.
const TICK: u64 = 2 * MILLI;
const SECOND: u64 = 1_000 * MILLI;
/// How often it is looked what workers have written down.
const WRITTEN: u64 = 10 * MILLI;
/// How often containers write into their volumes.
const WRITES: u64 = 100 * MILLI;
/// How long a leader that was killed at a given index stays away.
const SIEVE_DOWN_MS: u64 = 300;
/// A cluster without faults comes up within this.
const SETUP: u64 = 40 * SECOND;
/// After the last fault healed, what is desired runs within this.
pub const CONVERGE: u64 = 45 * SECOND;
/// Users that act at the same time.
const USERS: usize = 3;
/// Nanoseconds; longer than certificates live.
const YEAR: i64 = 365 * 86_400 * 1_000_000_000;
/// A process that ended by itself is started again after this, as systemd does.
const RESTART_MS: u64 = 1_000;

struct Sim {
    options: Options,
    shape: Shape,
    now: u64,
    rng: Rng,
    wires: Wires,
    trace: Trace,
    managers: Vec<ManagerHost>,
    workers: Vec<WorkerHost>,
    /// The users' machine.
    client: Host,
    access: Option<Access>,
    /// What further managers join with.
    manager_token: String,
    history: History,
    judged: usize,
    /// Of each manager: applied index, term and whether it leads, as last judged.
    judged_at: Vec<(u64, u64, bool)>,
    invariants: Invariants,
    writers: Writers,
    protected: Protected,
    /// What had become of all containers when their data was last looked at.
    changes: u64,
    healing: Healing,
    /// The leader's applied index at which it is to be killed, and for how long.
    trap: Option<(u64, u64)>,
    /// Managers that may end by themselves: their disk failed.
    excused: Vec<bool>,
    /// The manager whose disk was put back, until it has joined again.
    forgetful: Option<usize>,
    story: Vec<String>,
    faults: BTreeMap<String, u64>,
    states: BTreeMap<String, u64>,
}

impl Sim {
    fn new(options: Options, dir: &Path) -> anyhow::Result<Self> {
        let Options { seed, workers, keep_trace, .. } = options;
        let mut rng = Rng::new(seed);
        let drawn = Shape::draw(&mut rng);
        let shape =
            if options.data { Shape::USUAL } else { options.drill.map_or(drawn, Shape::of) };
        let managers = shape.managers();
        let trace = Trace::new(keep_trace);
        let wires = Wires::new(managers + workers + 1, rng.split(), trace.clone());
        let folder = |number: usize| -> anyhow::Result<_> {
            let path = dir.join(number.to_string());
            std::fs::create_dir_all(&path)?;
            Ok(path)
        };
        let all: Vec<usize> = (0..managers + workers).collect();
        let shelves = Shelves::default();
        Ok(Self {
            options,
            shape,
            now: 0,
            rng,
            managers: all[..managers]
                .iter()
                .map(|number| Ok(ManagerHost::new(*number, &wires, folder(*number)?)))
                .collect::<anyhow::Result<_>>()?,
            workers: all[managers..]
                .iter()
                .map(|number| {
                    Ok(WorkerHost::new(*number, &wires, folder(*number)?, shelves.clone()))
                })
                .collect::<anyhow::Result<_>>()?,
            wires,
            trace,
            client: Host::default(),
            access: None,
            manager_token: String::new(),
            history: History::default(),
            judged: 0,
            judged_at: vec![(0, 0, false); managers],
            invariants: Invariants::default(),
            writers: Writers::default(),
            protected: Protected::default(),
            changes: 0,
            healing: Healing::default(),
            trap: None,
            excused: vec![false; managers],
            forgetful: None,
            story: Vec::new(),
            faults: BTreeMap::new(),
            states: BTreeMap::new(),
        })
    }

    fn report(self, outcome: anyhow::Result<()>) -> Report {
        let mut states = self.states;
        let Counts { connections, segments, late, held_back, resets } = self.wires.counts();
        for (name, count) in [
            ("connections", connections),
            ("segments", segments),
            ("segments-late", late),
            ("segments-held-back", held_back),
            ("connections-reset", resets),
        ] {
            states.insert(name.to_owned(), count);
        }
        states.extend(self.protected.ledger.counts.iter().map(|(it, n)| ((*it).to_owned(), *n)));
        let refusals = self.managers.iter().map(|manager| manager.disk.refusals()).sum();
        states.insert("files-without-room".to_owned(), refusals);
        Report {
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

    fn tell(&mut self, text: impl fmt::Display) {
        let line = format!("{:8.3} s  {text}", seconds(self.now));
        self.trace.event(self.now, &line);
        self.story.push(line);
    }

    fn count(&mut self, state: &str) {
        *self.states.entry(state.to_owned()).or_default() += 1;
    }

    /// The whole run.
    fn live(&mut self) -> anyhow::Result<()> {
        self.set_up()?;
        self.tell("the cluster is up");
        if self.options.data {
            return self.live_protected();
        }
        let stop = Stop::default();
        let users = self.send_users(&stop)?;
        let drill = self.shape.drill.filter(|_| !self.options.calm);
        if let Some(drill) = drill {
            self.drill(drill)?;
        }
        self.plague(drill.is_some())?;
        stop.ask();
        self.heal_all();
        self.states
            .insert("last-index".into(), self.judged_at.iter().map(|at| at.0).max().unwrap_or(0));
        self.tell("everything heals");
        let access = self.access.clone().context("the cluster is not up")?;
        let (voters, members) = (self.shape.voters, self.managers.len());
        let repairing = self.client.beside(async move {
            // A drain or a demotion that is still under way would undo it.
            for user in users {
                user.await??;
            }
            have_voters(&access, voters, members).await?;
            activate_all(access).await
        });
        let index = self.settle(repairing)?;
        self.invariants.at_the_end(index)?;
        match self.shape.spares {
            0 => Ok(()),
            _ => self.lose_one_at_a_time(),
        }
    }

    /// Users act from now on, and further managers come.
    fn send_users(&mut self, stop: &Stop) -> anyhow::Result<Vec<JoinHandle<anyhow::Result<()>>>> {
        let access = self.access.clone().context("the cluster is not up")?;
        let mut users = Vec::new();
        for _ in 0..USERS {
            let acting = user(access.clone(), self.history.clone(), self.rng.split(), stop.clone());
            users.extend(self.client.beside(acting));
        }
        if self.shape.spares > 0 && self.shape.drill.is_none() && !self.options.calm {
            let acting = shuffle_votes(access, self.rng.split(), self.shape.voters, stop.clone());
            users.extend(self.client.beside(acting));
        }
        for number in self.shape.voters..self.managers.len() {
            let comes = self.now + self.rng.below(0..3 * SECOND);
            self.healing.start_later(comes, number);
        }
        Ok(users)
    }

    /// Faults fall for a while.
    fn plague(&mut self, drilled: bool) -> anyhow::Result<()> {
        let lasts = if drilled { 3..7 } else { 6..13 };
        let end = self.now + self.rng.below(lasts) * SECOND;
        self.trap = self.options.kill_at.map(|index| (index.saturating_sub(1), SIEVE_DOWN_MS));
        let seeds = self.rng.split();
        let mut plague = Plague::draw(seeds, self.managers.len(), self.workers.len());
        let mut next = self.now + plague.pause_ms() * MILLI;
        while self.now < end {
            if self.now >= next && !self.options.calm {
                let fault = plague.strike();
                self.strike(fault);
                next = self.now + plague.pause_ms() * MILLI;
            }
            self.step()?;
        }
        Ok(())
    }

    /// The manager that leads and may plan.
    fn leader(&self) -> Option<usize> {
        self.managers.iter().position(|manager| {
            !manager.host.is_frozen()
                && manager.context().is_some_and(|context| {
                    context.raft.leadership().borrow().this_node_leads_and_caught_up
                })
        })
    }

    /// One tick of everything, then judgement.
    fn step(&mut self) -> anyhow::Result<()> {
        let (now, until) = (self.now, self.now + TICK);
        os::set_now(now);
        self.wires.deliver(now);
        for manager in &mut self.managers {
            manager.host.run(now, until);
        }
        for worker in &mut self.workers {
            worker.host.run(now, until);
        }
        self.client.run(now, until);
        self.now = until;
        os::set_now(until);
        if let Some((file, line)) = os::panicked() {
            bail!("a program panicked at {file}:{line}");
        }
        if until.is_multiple_of(WRITES) {
            // Shims do so whatever has become of their worker.
            self.workers.iter().for_each(|worker| worker.runtime.enforce_leases());
        }
        self.judge()?;
        self.make_noise();
        self.spring_trap();
        self.supervise()?;
        self.heal_due();
        Ok(())
    }

    /// Its disk failed, it forgot what it knew, its certificate has expired as far as it can tell, or nobody has
    /// made it a member yet.
    fn may_give_up(&self, number: usize) -> bool {
        self.excused[number]
            || self.managers[number].host.skew > YEAR
            || self.forgetful == Some(number)
            || !self.managers[number].is_enrolled()
    }

    /// Starts what ended by itself again; an end without a cause is a failure.
    fn supervise(&mut self) -> anyhow::Result<()> {
        for number in 0..self.managers.len() {
            let Some(ended) = self.managers[number].host.ended() else { continue };
            self.managers[number].kill();
            match ended {
                Ok(()) => self.tell(format!("manager {} has stopped", number + 1)),
                Err(error) if self.may_give_up(number) => {
                    self.tell(format!("manager {} gave up: {error:#}", number + 1));
                    self.managers[number].last_words = Some(format!("{error:#}"));
                }
                Err(error) => bail!("manager {} ended by itself: {error:#}", number + 1),
            }
            if !self.healing.starts(number) {
                self.healing.start_later(self.now + RESTART_MS * MILLI, number);
            }
        }
        for number in 0..self.workers.len() {
            if let Some(ended) = self.workers[number].host.ended() {
                bail!("{} ended by itself: {ended:?}", self.workers[number].name());
            }
        }
        Ok(())
    }
}
