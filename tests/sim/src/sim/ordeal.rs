//! What happens to a part with a second copy: to its home, to the node of the copy, or by its owner's wish.

use anyhow::ensure;
use cluster_model::NodeId;
use cluster_model::volume::PartName;
use cluster_model::volume::copies::{CopyState, LEASE_OVER_MS, SecondCopy};
use cluster_runtime::{Script, State};

use super::{CONVERGE, SECOND, Sim, WRITES};
use crate::client::owner::{DATABASE, MAX_LOSS_MS, Wish};
use crate::faults::Fault;
use crate::net::MILLI;

/// Faults of ordeals last until everything heals.
const FOR_GOOD_MS: u64 = 3_600_000;
/// After its home is lost, a task runs elsewhere within this.
const TAKEN_OVER: u64 = 60 * SECOND;
/// A takeover that nothing holds up is over by then.
const OUTLASTED_MS: u64 = LEASE_OVER_MS + 10_000;

macro_rules! ordeals {
    ($($(#[doc = $doc:literal])* $name:ident = $text:literal,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Ordeal { $($(#[doc = $doc])* $name,)* }

        impl Ordeal {
            /// A run begins with the one whose place here its seed has, counted round and round.
            pub const ALL: [Self; [$($text),*].len()] = [$(Self::$name),*];

            pub const fn name(self) -> &'static str {
                match self { $(Self::$name => $text,)* }
            }
        }
    };
}

ordeals! {
    /// To the node of the second copy, or to a third one.
    Move = "move",
    Drain = "drain",
    /// An update, and back with the data.
    Rollback = "rollback-with-data",
    HomeLosesPower = "home-loses-power",
    /// From all others. Its containers do not end when asked.
    HomeIsCutOff = "home-is-cut-off",
    /// It still reaches the second copy.
    HomeLosesManagers = "home-loses-managers",
    /// Its worker hangs or is dead, and its containers go on.
    HomeLosesWorker = "home-loses-worker",
    /// The copy becomes late, and then the home loses power.
    LateCopy = "late-copy",
    /// Both nodes lose power, and the one with the copy comes back.
    BothLosePower = "both-lose-power",
    CopyLosesPower = "copy-loses-power",
    ManagersAreAway = "managers-are-away",
    /// The node of the second copy is drained. The home loses power as soon as the replacement is promoted.
    CopyIsDrained = "copy-is-drained",
}

/// A part, and the hosts that have it.
struct Victim {
    volume: String,
    part: String,
    service: String,
    home: usize,
    second: usize,
}

impl Sim {
    /// One that is not `long` ends at any moment, and nothing is expected of it.
    pub(super) fn undergo(&mut self, ordeal: Ordeal, is_long: bool) -> anyhow::Result<()> {
        let pause = self.rng.below(SECOND..5 * SECOND);
        self.pass(pause)?;
        let Some(victim) = self.victim(ordeal) else { return Ok(()) };
        *self.faults.entry(ordeal.name().to_owned()).or_default() += 1;
        let Victim { volume, part, home, second, .. } = &victim;
        self.tell(format!("{}: {volume}/{part} is on {home}, its copy on {second}", ordeal.name()));
        let before = self.running();
        let lasts_ms = self.begin(ordeal, &victim)?;
        if !is_long || self.is_noisy() {
            let lasts_ms = if is_long { lasts_ms } else { self.rng.below(0..lasts_ms) };
            return self.pass(lasts_ms * MILLI);
        }
        self.expect(ordeal, &victim, lasts_ms)?;
        if matches!(ordeal, Ordeal::ManagersAreAway | Ordeal::CopyLosesPower) {
            let now = self.running();
            let is_spared = |(host, _): &&(usize, String)| host == home;
            let ended = before.iter().filter(is_spared).find(|it| !now.contains(it));
            ensure!(ended.is_none(), "{ended:?} has ended although it was answered");
        }
        Ok(())
    }

    /// Returns how long it takes until all has happened that follows from it.
    fn begin(&mut self, ordeal: Ordeal, victim: &Victim) -> anyhow::Result<u64> {
        let (home, second, for_ms) = (victim.home, victim.second, FOR_GOOD_MS);
        let lose_power = |host| Fault::PowerLoss { host, down_ms: for_ms };
        match ordeal {
            Ordeal::Move => {
                let others = self.workers.iter().filter(|worker| worker.number != home);
                let others: Vec<String> = others.map(|worker| worker.name()).collect();
                let (volume, part) = (victim.volume.clone(), victim.part.clone());
                let node = self.rng.pick(&others).clone();
                self.wish(Wish::Move { volume, part, node });
                return Ok(5_000);
            }
            Ordeal::Drain | Ordeal::CopyIsDrained => {
                let host = if ordeal == Ordeal::Drain { home } else { second };
                self.wish(Wish::Drain { node: self.workers[host - self.managers.len()].name() });
                return Ok(8_000);
            }
            Ordeal::Rollback => {
                self.wish(Wish::Update { service: victim.service.clone() });
                self.pass(10 * SECOND)?;
                self.wish(Wish::RollBackWithData { service: victim.service.clone() });
                return Ok(5_000);
            }
            Ordeal::HomeLosesPower => self.strike(lose_power(home)),
            Ordeal::HomeIsCutOff => {
                let stubborn = Script { ignore_stop: true, ..Script::default() };
                self.workers[home - self.managers.len()].script(stubborn);
                self.strike(Fault::Isolate { host: home, for_ms });
            }
            Ordeal::HomeLosesManagers => (0..self.managers.len())
                .for_each(|other| self.strike(Fault::CutBoth { one: home, other, for_ms })),
            Ordeal::HomeLosesWorker => match self.rng.chance(50) {
                true => self.strike(Fault::Freeze { host: home, for_ms }),
                false => self.strike(Fault::Kill { host: home, down_ms: for_ms }),
            },
            Ordeal::LateCopy => {
                self.strike(Fault::CutBoth { one: home, other: second, for_ms });
                // Writers rest for part of that.
                self.pass(3 * MAX_LOSS_MS * MILLI)?;
                self.strike(lose_power(home));
            }
            Ordeal::BothLosePower => {
                self.strike(lose_power(home));
                let down_ms = self.rng.below(1..10_000);
                self.strike(Fault::PowerLoss { host: second, down_ms });
            }
            Ordeal::CopyLosesPower => {
                self.strike(lose_power(second));
                return Ok(LEASE_OVER_MS);
            }
            Ordeal::ManagersAreAway => {
                for host in 0..self.managers.len() {
                    self.strike(Fault::Kill { host, down_ms: for_ms });
                }
                return Ok(LEASE_OVER_MS);
            }
        }
        Ok(OUTLASTED_MS)
    }

    /// What must come of it while nothing else goes wrong.
    fn expect(&mut self, ordeal: Ordeal, victim: &Victim, lasts_ms: u64) -> anyhow::Result<()> {
        match ordeal {
            Ordeal::ManagersAreAway | Ordeal::CopyLosesPower => return self.pass(lasts_ms * MILLI),
            Ordeal::Rollback => {
                self.pass(lasts_ms * MILLI)?;
                let went_back = self.protected.ledger.counts.contains_key("rollbacks-of-data");
                ensure!(went_back, "no data went back");
                return Ok(());
            }
            Ordeal::LateCopy => {
                self.pass(lasts_ms * MILLI)?;
                let (volume, part) = (victim.volume.clone(), victim.part.clone());
                self.wish(Wish::AcceptLoss { volume, part });
            }
            Ordeal::CopyIsDrained => {
                let deadline = self.now + CONVERGE;
                self.until(deadline, "its second copy is replaced", |sim| {
                    sim.has_new_copies(victim)
                })?;
                self.strike(Fault::PowerLoss { host: victim.home, down_ms: FOR_GOOD_MS });
            }
            _ => {}
        }
        self.until(self.now + TAKEN_OVER, "its task runs elsewhere", |sim| {
            sim.now.is_multiple_of(WRITES) && sim.runs_elsewhere(victim)
        })?;
        self.tell("its task runs elsewhere");
        self.pass(2 * SECOND)
    }

    /// Whether all volumes of its task have current second copies on another host than at first.
    fn has_new_copies(&self, victim: &Victim) -> bool {
        let (Some(state), Ok(name)) = (self.state(), victim.part.parse::<PartName>()) else {
            return false;
        };
        let is_new = |second: &SecondCopy| {
            second.state == CopyState::Current && self.host_of(second.node) != Some(victim.second)
        };
        let volumes = state.volumes().filter(|(_, volume)| volume.owner == victim.service);
        let mut parts = volumes.filter_map(|(_, volume)| volume.parts.get(&name));
        parts.all(|part| part.second.as_ref().is_some_and(is_new))
    }

    fn runs_elsewhere(&self, victim: &Victim) -> bool {
        let volume = self.state().and_then(|state| state.volume(&victim.volume));
        let part = volume.and_then(|it| it.parts.get(&victim.part.parse::<PartName>().ok()?));
        let has_it = |id: &str| part.is_some_and(|it| it.tasks.iter().any(|t| t.to_string() == id));
        self.running().iter().any(|(host, id)| *host != victim.home && has_it(id))
    }

    /// Hosts and ids of the containers that run.
    fn running(&self) -> Vec<(usize, String)> {
        let all = self.workers.iter().flat_map(|worker| {
            let running = worker.containers().into_iter().filter(|it| it.state == State::Running);
            running.map(|container| (worker.number, container.id.to_string()))
        });
        all.collect()
    }

    fn victim(&mut self, ordeal: Ordeal) -> Option<Victim> {
        let mut victims = Vec::new();
        // A move takes one part, and a task with two could run nowhere then.
        let fits = |owner: &str| ordeal != Ordeal::Move || owner == DATABASE;
        for (name, volume) in self.state()?.volumes().filter(|(_, it)| fits(&it.owner)) {
            victims.extend(volume.parts.iter().filter_map(|(part, it)| {
                Some(Victim {
                    volume: name.to_owned(),
                    part: part.to_string(),
                    service: volume.owner.clone(),
                    home: self.host_of(it.home)?,
                    second: self.host_of(it.second.as_ref()?.node)?,
                })
            }));
        }
        (!victims.is_empty()).then(|| victims.swap_remove(self.rng.index(victims.len())))
    }

    fn host_of(&self, node: NodeId) -> Option<usize> {
        let name = self.state().and_then(|state| state.node(node)).map(|node| &node.name);
        let worker = self.workers.iter().find(|worker| Some(&worker.name()) == name);
        worker.map(|worker| worker.number)
    }
}
