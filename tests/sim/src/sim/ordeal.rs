//! Ordeals: scripted scenarios for a part with a second copy. Each one is a failure of the part's home, of the second
//! copy's node or of the managers, or an operation that the user requests.

use anyhow::ensure;
use cluster_model::NodeId;
use cluster_model::volume::PartName;
use cluster_model::volume::copies::{CopyState, LEASE_EXPIRY_MS, SecondCopy};
use cluster_runtime::{ContainerState, SimulationScript};

use super::{CONVERGENCE_TIMEOUT, SECOND, Simulation, VOLUME_WRITE_INTERVAL};
use crate::client::owner::{DATABASE, MAX_LOSS_MS, OwnerRequest};
use crate::faults::Fault;
use crate::net::MILLI;

/// A fault duration that is longer than any run, so that the fault lasts until all faults are healed.
const UNTIL_HEALED_MS: u64 = 3_600_000;
/// Time within which a task must run on another node after its home is lost.
const TAKEOVER_TIMEOUT: u64 = 60 * SECOND;
/// Time after which an unobstructed takeover has finished.
const TAKEOVER_DURATION_MS: u64 = LEASE_EXPIRY_MS + 10_000;

macro_rules! ordeals {
    ($($(#[doc = $doc:literal])* $name:ident = $text:literal,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Ordeal { $($(#[doc = $doc])* $name,)* }

        impl Ordeal {
            /// All ordeals. A run starts with the ordeal whose index is the seed modulo the number of ordeals.
            pub const ALL: [Self; [$($text),*].len()] = [$(Self::$name),*];

            pub const fn name(self) -> &'static str {
                match self { $(Self::$name => $text,)* }
            }
        }
    };
}

ordeals! {
    /// The part moves to the node of its second copy, or to a third node.
    Move = "move",
    Drain = "drain",
    /// The service is updated, and then rolled back together with its data.
    Rollback = "rollback-with-data",
    HomeLosesPower = "home-loses-power",
    /// The home is partitioned from all other nodes, and its containers ignore the stop signal.
    HomeIsCutOff = "home-is-cut-off",
    /// The home is partitioned from the managers, but still reaches the second copy.
    HomeLosesManagers = "home-loses-managers",
    /// The home's worker is frozen or killed, while its containers keep running.
    HomeLosesWorker = "home-loses-worker",
    /// The second copy falls behind by more than `max-loss`, and then the home loses power.
    LateCopy = "late-copy",
    /// Both nodes lose power, and only the node of the second copy comes back.
    BothLosePower = "both-lose-power",
    CopyLosesPower = "copy-loses-power",
    ManagersAreAway = "managers-are-away",
    /// The node of the second copy is drained. The home loses power as soon as the replacement is promoted.
    CopyIsDrained = "copy-is-drained",
    /// The managers' disks are slow, and the home and the leader pause three times.
    ServersPause = "servers-pause",
    /// After shorter pauses have given the servers different allowances, the home is partitioned from the managers.
    SlowHomeLosesManagers = "slow-home-loses-managers",
    /// The home loses power, and the leader is killed more often than a takeover waits.
    LeadersChange = "leaders-change",
    /// The home's disk is restored from a provider's backup, which is older than two starts of its worker.
    DiskIsRolledBack = "disk-is-rolled-back",
    /// Another server boots from a snapshot of the home's disk.
    DiskIsCloned = "disk-is-cloned",
}

/// The part that an ordeal affects, with the host indexes of its home and its second copy.
struct TargetPart {
    volume: String,
    part: String,
    service: String,
    home: usize,
    second: usize,
}

impl Simulation {
    /// Runs an ordeal on a random part. Without `run_to_end`, the ordeal is cut short at a random time, and its result
    /// is not verified.
    pub(super) fn run_ordeal(&mut self, ordeal: Ordeal, run_to_end: bool) -> anyhow::Result<()> {
        let delay = self.rng.in_range(SECOND..5 * SECOND);
        self.run_for(delay)?;
        let Some(target) = self.pick_target(ordeal) else { return Ok(()) };
        *self.faults.entry(ordeal.name().to_owned()).or_default() += 1;
        let TargetPart { volume, part, home, second, .. } = &target;
        self.log_event(format!(
            "{}: {volume}/{part} is on {home}, its copy on {second}",
            ordeal.name()
        ));
        let before = self.running_containers();
        let duration_ms = self.start_ordeal(ordeal, &target)?;
        if !run_to_end || self.has_background_faults() {
            let duration_ms =
                if run_to_end { duration_ms } else { self.rng.in_range(0..duration_ms) };
            return self.run_for(duration_ms * MILLI);
        }
        self.verify_ordeal(ordeal, &target, duration_ms)?;
        if matches!(
            ordeal,
            Ordeal::ManagersAreAway
                | Ordeal::CopyLosesPower
                | Ordeal::ServersPause
                | Ordeal::DiskIsCloned
        ) {
            let now = self.running_containers();
            let is_on_home = |(host, _): &&(usize, String)| host == home;
            let stopped =
                before.iter().filter(is_on_home).find(|container| !now.contains(container));
            ensure!(
                stopped.is_none(),
                "{stopped:?} was stopped although its lease could be renewed"
            );
        }
        Ok(())
    }

    /// Injects the faults or sends the requests of an ordeal. Returns the milliseconds that its effects take to
    /// complete.
    fn start_ordeal(&mut self, ordeal: Ordeal, target: &TargetPart) -> anyhow::Result<u64> {
        let (home, second, for_ms) = (target.home, target.second, UNTIL_HEALED_MS);
        let lose_power = |host| Fault::PowerLoss { host, down_ms: for_ms };
        match ordeal {
            Ordeal::Move => {
                let others = self.workers.iter().filter(|worker| worker.number != home);
                let others: Vec<String> = others.map(|worker| worker.name()).collect();
                let (volume, part) = (target.volume.clone(), target.part.clone());
                let node = self.rng.pick(&others).clone();
                self.request(OwnerRequest::Move { volume, part, node });
                return Ok(5_000);
            }
            Ordeal::Drain | Ordeal::CopyIsDrained => {
                let host = if ordeal == Ordeal::Drain { home } else { second };
                self.request(OwnerRequest::Drain {
                    node: self.workers[host - self.managers.len()].name(),
                });
                return Ok(8_000);
            }
            Ordeal::Rollback => {
                self.request(OwnerRequest::Update { service: target.service.clone() });
                self.run_for(10 * SECOND)?;
                self.request(OwnerRequest::RollBackWithData { service: target.service.clone() });
                return Ok(5_000);
            }
            Ordeal::ServersPause => return self.pause_servers(home, 5_000).map(|()| 5_000),
            Ordeal::DiskIsRolledBack => return self.roll_back_disk(home).map(|()| 0),
            Ordeal::DiskIsCloned => return self.clone_disk(home).map(|()| 0),
            Ordeal::HomeLosesPower | Ordeal::LeadersChange => self.inject_fault(lose_power(home)),
            Ordeal::SlowHomeLosesManagers => {
                self.pause_servers(home, 1_900)?;
                return self.start_ordeal(Ordeal::HomeLosesManagers, target);
            }
            Ordeal::HomeIsCutOff => {
                let ignore_stop =
                    SimulationScript { ignore_stop: true, ..SimulationScript::default() };
                self.workers[home - self.managers.len()].script(ignore_stop);
                self.inject_fault(Fault::Isolate { host: home, for_ms });
            }
            Ordeal::HomeLosesManagers => (0..self.managers.len())
                .for_each(|other| self.inject_fault(Fault::CutBoth { one: home, other, for_ms })),
            Ordeal::HomeLosesWorker => {
                if self.rng.chance(50) {
                    self.inject_fault(Fault::Freeze { host: home, for_ms })
                } else {
                    self.inject_fault(Fault::Kill { host: home, down_ms: for_ms })
                }
            }
            Ordeal::LateCopy => {
                self.inject_fault(Fault::CutBoth { one: home, other: second, for_ms });
                // Wait for longer than `max-loss`, because the writers are idle for part of the time.
                self.run_for(3 * MAX_LOSS_MS * MILLI)?;
                self.inject_fault(lose_power(home));
            }
            Ordeal::BothLosePower => {
                self.inject_fault(lose_power(home));
                let down_ms = self.rng.in_range(1..10_000);
                self.inject_fault(Fault::PowerLoss { host: second, down_ms });
            }
            Ordeal::CopyLosesPower => {
                self.inject_fault(lose_power(second));
                return Ok(LEASE_EXPIRY_MS);
            }
            Ordeal::ManagersAreAway => {
                for host in 0..self.managers.len() {
                    self.inject_fault(Fault::Kill { host, down_ms: for_ms });
                }
                return Ok(LEASE_EXPIRY_MS);
            }
        }
        Ok(TAKEOVER_DURATION_MS)
    }

    fn pause_servers(&mut self, home: usize, home_pause_ms: u64) -> anyhow::Result<()> {
        for manager in 0..self.managers.len() {
            self.inject_fault(Fault::SlowDisk {
                manager,
                latency_ms: 300,
                for_ms: UNTIL_HEALED_MS,
            });
        }
        for _ in 0..3 {
            self.inject_fault(Fault::Freeze { host: home, for_ms: home_pause_ms });
            self.run_for(7 * SECOND)?;
            if let Some(host) = self.leader() {
                self.inject_fault(Fault::Freeze { host, for_ms: 2_000 });
            }
            self.run_for(4 * SECOND)?;
        }
        Ok(())
    }

    /// Checks the expected result of an ordeal. Valid only if no other faults are injected.
    fn verify_ordeal(
        &mut self,
        ordeal: Ordeal,
        target: &TargetPart,
        duration_ms: u64,
    ) -> anyhow::Result<()> {
        match ordeal {
            Ordeal::ManagersAreAway
            | Ordeal::CopyLosesPower
            | Ordeal::ServersPause
            | Ordeal::DiskIsCloned => {
                return self.run_for(duration_ms * MILLI);
            }
            Ordeal::Rollback => {
                self.run_for(duration_ms * MILLI)?;
                let was_rolled_back =
                    self.second_copies.write_history.counts.contains_key("rollbacks-of-data");
                ensure!(was_rolled_back, "no data was rolled back");
                return Ok(());
            }
            Ordeal::LateCopy => {
                self.run_for(duration_ms * MILLI)?;
                let (volume, part) = (target.volume.clone(), target.part.clone());
                self.request(OwnerRequest::AcceptLoss { volume, part });
            }
            Ordeal::CopyIsDrained => {
                let deadline = self.now + CONVERGENCE_TIMEOUT;
                self.step_until(deadline, "the second copy is replaced", |sim| {
                    sim.has_replaced_copies(target)
                })?;
                self.inject_fault(Fault::PowerLoss { host: target.home, down_ms: UNTIL_HEALED_MS });
            }
            Ordeal::LeadersChange => {
                for _ in 0..3 {
                    self.run_for(12 * SECOND)?;
                    if let Some(host) = self.leader() {
                        self.inject_fault(Fault::Kill { host, down_ms: 1_000 });
                    }
                }
                self.run_for(12 * SECOND)?;
                ensure!(self.has_failed_over(target), "each leader waited anew for the takeover");
            }
            _ => {}
        }
        self.step_until(self.now + TAKEOVER_TIMEOUT, "the task runs on another node", |sim| {
            sim.now.is_multiple_of(VOLUME_WRITE_INTERVAL) && sim.has_failed_over(target)
        })?;
        self.log_event("its task runs elsewhere");
        self.run_for(2 * SECOND)
    }

    /// Returns whether all volumes of the target's task have a current second copy on a different host than before.
    fn has_replaced_copies(&self, target: &TargetPart) -> bool {
        let (Some(state), Ok(name)) = (self.latest_state(), target.part.parse::<PartName>()) else {
            return false;
        };
        let is_new = |second: &SecondCopy| {
            second.state == CopyState::Current
                && self.host_index(second.node) != Some(target.second)
        };
        let volumes = state.volumes().filter(|(_, volume)| volume.owner == target.service);
        let mut parts = volumes.filter_map(|(_, volume)| volume.parts.get(&name));
        parts.all(|part| part.second.as_ref().is_some_and(is_new))
    }

    fn has_failed_over(&self, target: &TargetPart) -> bool {
        let volume = self.latest_state().and_then(|state| state.volume(&target.volume));
        let part =
            volume.and_then(|volume| volume.parts.get(&target.part.parse::<PartName>().ok()?));
        let uses_part =
            |id: &str| part.is_some_and(|part| part.tasks.iter().any(|t| t.to_string() == id));
        self.running_containers().iter().any(|(host, id)| *host != target.home && uses_part(id))
    }

    /// Returns the host index and the ID of each running container.
    pub(super) fn running_containers(&self) -> Vec<(usize, String)> {
        let all = self.workers.iter().flat_map(|worker| {
            let running = worker
                .containers()
                .into_iter()
                .filter(|container| container.state == ContainerState::Running);
            running.map(|container| (worker.number, container.id.to_string()))
        });
        all.collect()
    }

    fn pick_target(&mut self, ordeal: Ordeal) -> Option<TargetPart> {
        let mut targets = Vec::new();
        // A move affects a single part, so a task with two volumes could not run on any node afterwards.
        let is_eligible = |owner: &str| ordeal != Ordeal::Move || owner == DATABASE;
        for (name, volume) in
            self.latest_state()?.volumes().filter(|(_, candidate)| is_eligible(&candidate.owner))
        {
            targets.extend(volume.parts.iter().filter_map(|(part, candidate)| {
                Some(TargetPart {
                    volume: name.to_owned(),
                    part: part.to_string(),
                    service: volume.owner.clone(),
                    home: self.host_index(candidate.home)?,
                    second: self.host_index(candidate.second.as_ref()?.node)?,
                })
            }));
        }
        (!targets.is_empty()).then(|| targets.swap_remove(self.rng.index(targets.len())))
    }

    fn host_index(&self, node: NodeId) -> Option<usize> {
        let name = self.latest_state().and_then(|state| state.node(node)).map(|node| &node.name);
        let worker = self.workers.iter().find(|worker| Some(&worker.name()) == name);
        worker.map(|worker| worker.number)
    }
}
