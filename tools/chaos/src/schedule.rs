//! Generates the fault plan from a seed before the run: the time, target and duration of each fault.
//!
//! Fault kinds are drawn from a shuffled list without replacement, so every kind occurs before any kind repeats. The
//! plan never impairs more managers than the Raft group tolerates, nor so many workers that the storm guard would stop
//! replacing tasks. Only a blackout affects all nodes at once. A node counts as impaired until it has had time to
//! recover.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

macro_rules! faults {
    ($($name:ident $word:literal $doc:literal;)*) => {
        /// A kind of fault, named as in `--kill`.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Fault { $(#[doc = $doc] $name,)* }

        impl Fault {
            pub const ALL: &[Fault] = &[$(Fault::$name,)*];

            pub fn word(self) -> &'static str {
                match self { $(Fault::$name => $word,)* }
            }
        }
    };
}

faults! {
    Workers "workers" "kill -9 of a worker process; its containers keep running";
    Managers "managers" "kill -9 of a manager process";
    Leader "leader" "kill -9 of the leader, three times in a row";
    Shims "shims" "kill -9 of a container's shim";
    Containers "containers" "kill -9 of a container's process";
    Hosts "hosts" "a host loses power";
    Pauses "pauses" "SIGSTOP of a daemon, or a whole host frozen";
    Hangs "hangs" "SIGSTOP of a container's shim: its runtime hangs";
    Cuts "cuts" "a network partition that drops packets in one or both directions";
    Links "links" "latency, packet loss or low bandwidth on a link";
    Disks "disks" "a full disk";
    SlowDisks "slow-disks" "a disk that takes up to 2 s for each fsync";
    Files "files" "state files corrupted or deleted between restarts";
    Blackout "blackout" "all hosts lose power at once";
}

impl std::str::FromStr for Fault {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.iter().find(|fault| fault.word() == text);
        found.copied().ok_or_else(|| {
            let names: Vec<_> = Self::ALL.iter().map(|fault| fault.word()).collect();
            format!("`{text}` is not a fault; valid faults are {}", names.join(", "))
        })
    }
}

/// One fault of the plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedFault {
    pub at: Duration,
    pub fault: Fault,
    /// The target node. `None` means the leader at that time, or all nodes for a blackout.
    pub node: Option<String>,
    /// A random number that selects the variant of the fault or its target process.
    pub selector: u64,
    pub duration: Duration,
}

impl PlannedFault {
    pub fn end_time(&self) -> Duration {
        self.at + self.duration
    }
}

/// The nodes on which faults can be injected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FaultTargets {
    pub managers: Vec<String>,
    pub workers: Vec<String>,
    /// Whether the nodes' disks have a size limit and can therefore be filled or slowed down.
    pub bounded_disks: bool,
}

/// Delay before the first fault.
const INITIAL_DELAY: Duration = Duration::from_secs(3);
const GAP_MILLIS: std::ops::Range<u64> = 1000..3000;
/// Time that a node needs to recover after its fault is reverted.
const RECOVERY_TIME: Duration = Duration::from_secs(4);
/// Maximum time by which a fault may be scheduled before a fault that was drawn earlier.
const MAX_REORDERING: Duration = Duration::from_secs(6);
const LEADER_KILLS: u32 = 3;
const LEADER_KILL_INTERVAL: Duration = Duration::from_secs(4);

fn duration_range_secs(fault: Fault) -> std::ops::Range<u64> {
    match fault {
        Fault::Workers => 0..6,
        Fault::Managers => 1..6,
        Fault::Leader => 1..3,
        Fault::Shims | Fault::Containers => 0..1,
        Fault::Hosts => 1..8,
        Fault::Pauses => 1..8,
        Fault::Hangs => 3..12,
        Fault::Cuts => 1..8,
        Fault::Links | Fault::SlowDisks => 4..10,
        Fault::Disks => 3..7,
        Fault::Files => 1..3,
        Fault::Blackout => 1..4,
    }
}

/// Returns the plan for a run of length `total`. All faults end within that time.
pub fn plan(
    seed: u64,
    total: Duration,
    faults: &[Fault],
    targets: &FaultTargets,
) -> Vec<PlannedFault> {
    let mut rng = StdRng::seed_from_u64(seed);
    let possible: Vec<Fault> = faults
        .iter()
        .copied()
        .filter(|fault| !matches!(fault, Fault::Disks | Fault::SlowDisks) || targets.bounded_disks)
        .collect();
    let mut remaining: Vec<Fault> = Vec::new();
    let mut availability = NodeAvailability::new(targets);
    let mut planned = Vec::new();
    let mut now = INITIAL_DELAY;
    while !possible.is_empty() {
        if remaining.is_empty() {
            remaining.clone_from(&possible);
            remaining.shuffle(&mut rng);
        }
        let Some(fault) = remaining.pop() else { break };
        let duration = Duration::from_millis(rng.random_range(0..1000))
            + Duration::from_secs(rng.random_range(duration_range_secs(fault)));
        let selector = rng.random::<u32>().into();
        let Some((at, node)) = availability.reserve(fault, now, duration, &mut rng) else {
            continue;
        };
        let kills = if fault == Fault::Leader { LEADER_KILLS } else { 1 };
        let first = PlannedFault { at, fault, node, selector, duration };
        if first.end_time() + LEADER_KILL_INTERVAL * (kills - 1) > total {
            break;
        }
        for kill in 0..kills {
            planned.push(PlannedFault { at: at + LEADER_KILL_INTERVAL * kill, ..first.clone() });
        }
        // A fault that waits for its node delays later faults only if the wait exceeds `MAX_REORDERING`.
        let gap = Duration::from_millis(rng.random_range(GAP_MILLIS));
        now = (now + gap).max(at.saturating_sub(MAX_REORDERING));
    }
    planned.sort_by_key(|entry| entry.at);
    planned
}

/// For each node, the time until which the faults planned so far impair it.
struct NodeAvailability<'a> {
    targets: &'a FaultTargets,
    managers: Vec<Duration>,
    workers: Vec<Duration>,
}

impl<'a> NodeAvailability<'a> {
    fn new(targets: &'a FaultTargets) -> Self {
        let managers = vec![Duration::ZERO; targets.managers.len()];
        let workers = vec![Duration::ZERO; targets.workers.len()];
        Self { targets, managers, workers }
    }

    /// Reserves a target for the fault, and returns the earliest possible time from `now` with that target. Returns
    /// `None` if there is no target.
    fn reserve(
        &mut self,
        fault: Fault,
        now: Duration,
        duration: Duration,
        rng: &mut StdRng,
    ) -> Option<(Duration, Option<String>)> {
        let managers_only = matches!(fault, Fault::Managers | Fault::Leader);
        let workers_only =
            matches!(fault, Fault::Workers | Fault::Shims | Fault::Containers | Fault::Hangs);
        let both = !managers_only && !workers_only;
        let targets_manager = managers_only || (both && rng.random_ratio(2, 5));
        let free_at = |times: &[Duration], count: usize| {
            let mut times = times.to_vec();
            times.sort_unstable();
            // `count` nodes must stay healthy, and one more must be available as the target.
            times.get(count).copied().unwrap_or(Duration::ZERO)
        };
        match fault {
            Fault::Blackout => {
                let times = self.managers.iter().chain(&self.workers).copied();
                let at = times.max().unwrap_or_default().max(now);
                let until = at + duration + RECOVERY_TIME;
                self.managers.fill(until);
                self.workers.fill(until);
                Some((at, None))
            }
            Fault::Leader => {
                let at = self.managers.iter().copied().max()?.max(now);
                self.managers.fill(at + LEADER_KILL_INTERVAL * LEADER_KILLS + RECOVERY_TIME);
                Some((at, None))
            }
            _ => {
                let (names, busy_until) = if targets_manager {
                    (&self.targets.managers, &mut self.managers)
                } else {
                    (&self.targets.workers, &mut self.workers)
                };
                // Only a minority may be impaired (or one node, if the group is too small for that).
                let min_healthy =
                    names.len() - (names.len().saturating_sub(1) / 2).max(1).min(names.len());
                // Killing a container or a shim does not impair its node.
                let container_only = matches!(fault, Fault::Shims | Fault::Containers);
                let at = free_at(busy_until, if container_only { 0 } else { min_healthy }).max(now);
                let free: Vec<usize> =
                    (0..busy_until.len()).filter(|index| busy_until[*index] <= at).collect();
                let index = *free.get(rng.random_range(0..free.len().max(1)))?;
                if !container_only {
                    busy_until[index] = at + duration + RECOVERY_TIME;
                }
                Some((at, Some(names[index].clone())))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn targets(managers: usize, workers: usize) -> FaultTargets {
        let named = |role: &str, count| (1..=count).map(|n| format!("{role}-{n}")).collect();
        FaultTargets {
            managers: named("manager", managers),
            workers: named("worker", workers),
            bounded_disks: true,
        }
    }

    const TOTAL: Duration = Duration::from_secs(300);

    #[test]
    fn same_seed_gives_same_plan() {
        let targets = targets(3, 3);
        assert_eq!(plan(7, TOTAL, Fault::ALL, &targets), plan(7, TOTAL, Fault::ALL, &targets));
        assert_ne!(plan(7, TOTAL, Fault::ALL, &targets), plan(8, TOTAL, Fault::ALL, &targets));
    }

    #[test]
    fn plan_has_every_fault_and_ends_in_time() {
        for seed in 0..50 {
            let planned = plan(seed, TOTAL, Fault::ALL, &targets(3, 3));
            for fault in Fault::ALL {
                assert!(planned.iter().any(|entry| entry.fault == *fault), "{seed}: {fault:?}");
            }
            assert!(planned.iter().all(|entry| entry.end_time() <= TOTAL));
            assert!(planned.len() > 30, "{}", planned.len());
        }
    }

    #[test]
    fn majority_of_nodes_is_always_healthy() {
        for seed in 0..50 {
            for (managers, workers) in [(3, 3), (5, 6), (3, 2)] {
                let planned = plan(seed, TOTAL, Fault::ALL, &targets(managers, workers));
                for time in planned.iter().map(|entry| entry.at) {
                    let container_only = [Fault::Shims, Fault::Containers];
                    let impaired = |role: &str| {
                        let active = planned.iter().filter(|entry| {
                            !container_only.contains(&entry.fault)
                                && entry.at <= time
                                && time < entry.end_time()
                        });
                        let nodes = active.filter_map(|entry| entry.node.as_ref());
                        nodes.filter(|node| node.starts_with(role)).count()
                    };
                    assert!(impaired("manager") <= (managers - 1) / 2, "{seed}: {time:?}");
                    assert!(impaired("worker") <= ((workers - 1) / 2).max(1), "{seed}: {time:?}");
                }
            }
        }
    }

    #[test]
    fn plan_has_only_selected_and_possible_faults() {
        let planned = plan(1, TOTAL, &[Fault::Leader, Fault::Hosts], &targets(3, 3));
        assert!(planned.iter().all(|entry| matches!(entry.fault, Fault::Leader | Fault::Hosts)));
        assert!(planned.is_sorted_by_key(|entry| entry.at));
        let unbounded = FaultTargets { bounded_disks: false, ..targets(3, 3) };
        assert_eq!(plan(1, TOTAL, &[Fault::Disks], &unbounded), []);
        assert!("leaders".parse::<Fault>().is_err());
        assert_eq!("leader".parse(), Ok(Fault::Leader));
    }
}
