//! Injects faults into the simulated hosts, disks and network, and heals them when they expire.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster_daemon::lock;
use cluster_raft::disk::sim::WriteLoss;
use cluster_runtime::{ContainerState, SimulationScript};

use super::Simulation;
use crate::faults::Fault;
use crate::net::{LinkConfig, MILLI};
use crate::worker::RegistryBehavior;

/// The actions that end the active faults, ordered by the time at which they are due.
#[derive(Default)]
pub(super) struct HealSchedule {
    due: BTreeMap<(u64, u64), HealAction>,
    sequence: u64,
}

enum HealAction {
    Start(usize),
    Thaw(usize),
    Link(usize, usize),
    Disk(usize),
    DiskSpace(usize),
    Runtime(usize),
    Registry(usize),
}

impl HealSchedule {
    fn add(&mut self, at: u64, action: HealAction) {
        self.sequence += 1;
        self.due.insert((at, self.sequence), action);
    }

    pub(super) fn schedule_start(&mut self, at: u64, host: usize) {
        self.add(at, HealAction::Start(host));
    }

    /// Returns whether a fault affects a host that `is_relevant` selects, its disk, or a link between two such hosts.
    /// Faults of runtimes and registries do not count.
    pub(super) fn has_active_fault(&self, is_relevant: impl Fn(usize) -> bool) -> bool {
        self.due.values().any(|action| match *action {
            HealAction::Start(host)
            | HealAction::Thaw(host)
            | HealAction::Disk(host)
            | HealAction::DiskSpace(host) => is_relevant(host),
            HealAction::Link(from, to) => is_relevant(from) && is_relevant(to),
            HealAction::Runtime(_) | HealAction::Registry(_) => false,
        })
    }

    /// Returns whether a start of this host's process is scheduled.
    pub(super) fn is_start_scheduled(&self, host: usize) -> bool {
        self.due.values().any(|action| matches!(action, HealAction::Start(other) if *other == host))
    }
}

impl Simulation {
    pub(super) fn inject_fault(&mut self, fault: Fault) {
        *self.faults.entry(fault.kind().to_owned()).or_default() += 1;
        self.log_event(&fault);
        let after = |ms: u64| self.now + ms * MILLI;
        match fault {
            Fault::Kill { host, down_ms } => {
                let at = after(down_ms);
                self.kill(host);
                self.heal_schedule.schedule_start(at, host);
            }
            Fault::Stop { host, down_ms } => {
                let at = after(down_ms);
                self.managers[host].request_stop();
                self.heal_schedule.schedule_start(at, host);
            }
            Fault::PowerLoss { host, down_ms } => {
                let at = after(down_ms);
                self.lose_power(host);
                self.heal_schedule.schedule_start(at, host);
            }
            Fault::KillLeaderAtNextWrite { down_ms } => {
                let index = self.leader().and_then(|leader| {
                    Some(self.managers[leader].context()?.raft.view().applied_index)
                });
                self.leader_kill_trigger = index.map(|index| (index, down_ms));
            }
            Fault::Freeze { host, for_ms } => {
                let (now, at) = (self.now, after(for_ms));
                self.host_mut(host).freeze(now);
                self.heal_schedule.add(at, HealAction::Thaw(host));
            }
            Fault::ClockJump { host, seconds } => {
                self.host_mut(host).clock_skew += seconds * 1_000_000_000;
            }
            Fault::SlowDisk { manager, latency_ms, for_ms } => {
                let at = after(for_ms);
                self.managers[manager].disk.sim().set_latency(Duration::from_millis(latency_ms));
                self.heal_schedule.add(at, HealAction::Disk(manager));
            }
            Fault::SyncFails { manager, down_ms } => {
                let at = after(down_ms);
                self.has_disk_fault[manager] = true;
                self.managers[manager].disk.sim().fail_syncs_after(0);
                self.heal_schedule.add(at, HealAction::Disk(manager));
            }
            Fault::DiskFull { manager, for_ms } => {
                let at = after(for_ms);
                self.has_disk_fault[manager] = true;
                self.managers[manager].disk.sim().limit_space(0);
                self.heal_schedule.add(at, HealAction::Disk(manager));
            }
            Fault::NoRoomForSnapshots { manager, everywhere, for_ms } => {
                let at = after(for_ms);
                let full = if everywhere { 0..self.managers.len() } else { manager..manager + 1 };
                for manager in full {
                    self.managers[manager].disk.refuse_growth(true);
                    self.heal_schedule.add(at, HealAction::DiskSpace(manager));
                }
            }
            network @ (Fault::CutOneWay { .. }
            | Fault::CutBoth { .. }
            | Fault::Isolate { .. }
            | Fault::Slow { .. }
            | Fault::Reset { .. }) => self.inject_network_fault(&network),
            other => self.inject_worker_fault(&other),
        }
    }

    fn inject_network_fault(&mut self, fault: &Fault) {
        let hosts = self.managers.len() + self.workers.len();
        let cut = LinkConfig { cut: true, ..LinkConfig::default() };
        let (pairs, link, for_ms) = match *fault {
            Fault::CutOneWay { from, to, for_ms } => (vec![(from, to)], cut, for_ms),
            Fault::CutBoth { one, other, for_ms } => {
                (vec![(one, other), (other, one)], cut, for_ms)
            }
            Fault::Isolate { host, for_ms } => {
                let others = (0..hosts).filter(|other| *other != host);
                (others.flat_map(|other| [(host, other), (other, host)]).collect(), cut, for_ms)
            }
            Fault::Slow { one, other, delay_ms, loss_ppm, for_ms } => {
                let delay = (delay_ms * MILLI / 2, delay_ms * MILLI * 2);
                let slow = LinkConfig { cut: false, delay, loss_ppm };
                (vec![(one, other), (other, one)], slow, for_ms)
            }
            Fault::Reset { one, other } => return self.network.reset(one, other),
            _ => return,
        };
        for (from, to) in pairs {
            self.network.set_link(from, to, link);
            self.heal_schedule.add(self.now + for_ms * MILLI, HealAction::Link(from, to));
        }
    }

    fn inject_worker_fault(&mut self, fault: &Fault) {
        let first = self.managers.len();
        let default_script = SimulationScript::default();
        let (worker, script, for_ms) = match *fault {
            Fault::Stubborn { worker, for_ms } => {
                (worker, SimulationScript { ignore_stop: true, ..default_script }, for_ms)
            }
            Fault::CreatesFail { worker, per_thousand, for_ms } => (
                worker,
                SimulationScript { failures_per_thousand: per_thousand, ..default_script },
                for_ms,
            ),
            Fault::SlowRuntime { worker, create_ms, for_ms } => {
                let create_time = Duration::from_millis(create_ms);
                (
                    worker,
                    SimulationScript { create_duration: create_time, ..default_script },
                    for_ms,
                )
            }
            Fault::ContainerExits { worker, code } => {
                return self.exit_random_container(worker, code);
            }
            Fault::PullsFail { worker, for_ms } => {
                let registry = RegistryBehavior { fails: true, ..RegistryBehavior::default() };
                return self.inject_registry_fault(worker, registry, for_ms);
            }
            Fault::SlowPulls { worker, delay_ms, for_ms } => {
                let delay = Duration::from_millis(delay_ms);
                let registry = RegistryBehavior { delay, fails: false };
                return self.inject_registry_fault(worker, registry, for_ms);
            }
            _ => return,
        };
        self.workers[worker - first].script(script);
        self.heal_schedule.add(self.now + for_ms * MILLI, HealAction::Runtime(worker));
    }

    fn inject_registry_fault(&mut self, worker: usize, registry: RegistryBehavior, for_ms: u64) {
        self.set_registry(worker, registry);
        self.heal_schedule.add(self.now + for_ms * MILLI, HealAction::Registry(worker));
    }

    fn set_registry(&mut self, worker: usize, registry: RegistryBehavior) {
        let shared = &self.workers[worker - self.managers.len()].registry;
        *lock(shared) = registry;
    }

    fn exit_random_container(&mut self, worker: usize, code: u8) {
        let worker = &self.workers[worker - self.managers.len()];
        let mut running = worker.containers();
        running.retain(|container| container.state == ContainerState::Running);
        if !running.is_empty() {
            let container = &running[self.rng.index(running.len())];
            worker.exit_container(&container.id, code);
        }
    }

    fn host_mut(&mut self, host: usize) -> &mut crate::host::SimHost {
        let managers = self.managers.len();
        if host < managers {
            &mut self.managers[host].host
        } else {
            &mut self.workers[host - managers].host
        }
    }

    pub(super) fn kill(&mut self, host: usize) {
        if host < self.managers.len() {
            self.managers[host].kill()
        } else {
            self.host_mut(host).kill()
        }
    }

    fn lose_power(&mut self, host: usize) {
        self.network.set_power(host, false);
        self.kill(host);
        if host >= self.managers.len() {
            if let Err(error) = self.workers[host - self.managers.len()].lose_power() {
                self.log_event(format!("host {host} keeps what it should lose: {error}"));
            }
            return;
        }
        let loss = match self.rng.in_range(0..3) {
            0 => WriteLoss::All,
            1 => WriteLoss::AfterBytes(self.rng.index(4096)),
            _ => WriteLoss::RandomSectors(self.rng.next_u64()),
        };
        self.managers[host].lose_unsynced(loss);
    }

    /// Kills the leader once it has applied an entry beyond the index in `leader_kill_trigger`.
    pub(super) fn kill_leader_if_triggered(&mut self) {
        let Some((index, down_ms)) = self.leader_kill_trigger else { return };
        let Some(leader) = self.leader() else { return };
        let applied = self.managers[leader].context().map(|c| c.raft.view().applied_index);
        if applied.is_some_and(|applied| applied > index) {
            self.leader_kill_trigger = None;
            self.log_event(format!("manager {} is killed at index {applied:?}", leader + 1));
            self.kill(leader);
            self.heal_schedule.schedule_start(self.now + down_ms * MILLI, leader);
        }
    }

    pub(super) fn heal_due(&mut self) {
        while let Some(entry) = self.heal_schedule.due.first_entry() {
            if entry.key().0 > self.now {
                return;
            }
            let action = entry.remove();
            self.heal(action);
        }
    }

    fn heal(&mut self, heal: HealAction) {
        let now = self.now;
        match heal {
            HealAction::Start(host) => self.start(host),
            HealAction::Thaw(host) => self.host_mut(host).thaw(now),
            HealAction::Link(from, to) => self.network.set_link(from, to, LinkConfig::default()),
            HealAction::Disk(manager) => self.managers[manager].disk.sim().clear_faults(),
            HealAction::DiskSpace(manager) => self.managers[manager].disk.refuse_growth(false),
            HealAction::Runtime(worker) => {
                self.workers[worker - self.managers.len()].script(SimulationScript::default());
            }
            HealAction::Registry(worker) => self.set_registry(worker, RegistryBehavior::default()),
        }
    }

    pub(super) fn start(&mut self, host: usize) {
        self.network.set_power(host, true);
        if self.host_mut(host).is_running() {
            return;
        }
        let (now, managers) = (self.now, self.managers.len());
        let started = if host < managers {
            self.has_disk_fault[host] = self.managers[host].disk.sim().is_failing();
            self.managers[host].start(now)
        } else {
            self.workers[host - managers].start(now)
        };
        match started {
            Ok(()) => self.log_event(format!("host {host} starts")),
            Err(error) => self.log_event(format!("host {host} does not start: {error:#}")),
        }
    }

    /// Heals all faults, corrects the clocks, and starts every process that is down.
    pub(super) fn heal_all(&mut self) {
        self.leader_kill_trigger = None;
        for action in std::mem::take(&mut self.heal_schedule.due).into_values() {
            self.heal(action);
        }
        self.network.heal();
        for host in 0..self.managers.len() + self.workers.len() {
            let now = self.now;
            if host < self.managers.len() {
                self.heal(HealAction::Disk(host));
                self.heal(HealAction::DiskSpace(host));
            } else {
                self.heal(HealAction::Runtime(host));
                self.heal(HealAction::Registry(host));
            }
            self.host_mut(host).clock_skew = 0;
            self.host_mut(host).thaw(now);
            self.start(host);
        }
    }
}
