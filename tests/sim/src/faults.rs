//! The faults that can be injected, and a generator that derives their kind, time and duration from the seed.
//!
//! Faults affect messages, processes, power, disks, clocks, containers and image pulls.

use std::fmt;

use crate::rng::SimRng;

/// A fault to inject. Hosts are identified by their index: first the managers, then the workers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Kills the manager or worker process, like SIGKILL.
    Kill {
        host: usize,
        down_ms: u64,
    },
    /// Stops a manager gracefully, like SIGTERM.
    Stop {
        host: usize,
        down_ms: u64,
    },
    /// The host loses power. Unsynced writes are lost or torn.
    PowerLoss {
        host: usize,
        down_ms: u64,
    },
    /// Kills the current leader as soon as it has applied one more log entry.
    KillLeaderAtNextWrite {
        down_ms: u64,
    },
    Freeze {
        host: usize,
        for_ms: u64,
    },
    CutOneWay {
        from: usize,
        to: usize,
        for_ms: u64,
    },
    CutBoth {
        one: usize,
        other: usize,
        for_ms: u64,
    },
    Isolate {
        host: usize,
        for_ms: u64,
    },
    Slow {
        one: usize,
        other: usize,
        delay_ms: u64,
        loss_ppm: u64,
        for_ms: u64,
    },
    Reset {
        one: usize,
        other: usize,
    },
    SlowDisk {
        manager: usize,
        latency_ms: u64,
        for_ms: u64,
    },
    SyncFails {
        manager: usize,
        down_ms: u64,
    },
    DiskFull {
        manager: usize,
        for_ms: u64,
    },
    /// The disk has space for the log but not for a snapshot, on one manager or on all of them.
    NoRoomForSnapshots {
        manager: usize,
        everywhere: bool,
        for_ms: u64,
    },
    ClockJump {
        host: usize,
        seconds: i64,
    },
    ContainerExits {
        worker: usize,
        code: u8,
    },
    /// Containers that are created during the fault ignore the stop signal.
    Stubborn {
        worker: usize,
        for_ms: u64,
    },
    /// Creating a container fails in `per_thousand` of 1000 cases.
    CreatesFail {
        worker: usize,
        per_thousand: u32,
        for_ms: u64,
    },
    /// The container runtime is slow to create containers, or hangs.
    SlowRuntime {
        worker: usize,
        create_ms: u64,
        for_ms: u64,
    },
    PullsFail {
        worker: usize,
        for_ms: u64,
    },
    SlowPulls {
        worker: usize,
        delay_ms: u64,
        for_ms: u64,
    },
}

impl Fault {
    /// Returns the name under which the fault is counted.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Kill { .. } => "kill",
            Self::Stop { .. } => "stop",
            Self::PowerLoss { .. } => "power-loss",
            Self::KillLeaderAtNextWrite { .. } => "kill-leader-at-next-write",
            Self::Freeze { .. } => "freeze",
            Self::CutOneWay { .. } => "cut-one-way",
            Self::CutBoth { .. } => "cut-both-ways",
            Self::Isolate { .. } => "isolate",
            Self::Slow { .. } => "slow-lossy-link",
            Self::Reset { .. } => "reset",
            Self::SlowDisk { .. } => "slow-disk",
            Self::SyncFails { .. } => "fsync-error",
            Self::DiskFull { .. } => "disk-full",
            Self::NoRoomForSnapshots { .. } => "no-room-for-snapshots",
            Self::ClockJump { .. } => "clock-jump",
            Self::ContainerExits { .. } => "container-exit",
            Self::Stubborn { .. } => "refuses-to-stop",
            Self::CreatesFail { .. } => "fails-to-start",
            Self::SlowRuntime { .. } => "slow-or-hung-runtime",
            Self::PullsFail { .. } => "failing-pulls",
            Self::SlowPulls { .. } => "slow-pulls",
        }
    }
}

/// Names of all kinds of faults. The summary lists each one, so a kind that was never injected is noticed.
pub const FAULT_KINDS: [&str; 21] = [
    "kill",
    "stop",
    "power-loss",
    "kill-leader-at-next-write",
    "freeze",
    "cut-one-way",
    "cut-both-ways",
    "isolate",
    "slow-lossy-link",
    "reset",
    "slow-disk",
    "fsync-error",
    "disk-full",
    "no-room-for-snapshots",
    "clock-jump",
    "container-exit",
    "refuses-to-stop",
    "fails-to-start",
    "slow-or-hung-runtime",
    "failing-pulls",
    "slow-pulls",
];

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// Generates the random faults of a run. Some runs enable many kinds and others only a few, so that frequent
/// combinations do not crowd out rare ones.
#[derive(Clone, Debug)]
pub struct FaultGenerator {
    rng: SimRng,
    managers: usize,
    workers: usize,
    enabled_kinds: Vec<usize>,
    /// Mean interval between two faults, in milliseconds.
    mean_interval_ms: u64,
}

impl FaultGenerator {
    pub fn new(mut rng: SimRng, managers: usize, workers: usize) -> Self {
        let kinds = rng.in_range(3..FAULT_KINDS.len() as u64 + 1);
        let enabled_kinds = (0..kinds).map(|_| rng.index(FAULT_KINDS.len())).collect();
        let mean_interval_ms = *rng.pick(&[150, 400, 1_000]);
        Self { rng, managers, workers, enabled_kinds, mean_interval_ms }
    }

    pub fn next_interval_ms(&mut self) -> u64 {
        self.rng.in_range(1..2 * self.mean_interval_ms)
    }

    /// Returns a random fault of one of the enabled kinds.
    pub fn next_fault(&mut self) -> Fault {
        let kind = *self.rng.pick(&self.enabled_kinds.clone());
        let hosts = self.managers + self.workers;
        let rng = &mut self.rng;
        let host = rng.index(hosts);
        let other = (host + 1 + rng.index(hosts - 1)) % hosts;
        let manager = rng.index(self.managers);
        let worker = self.managers + rng.index(self.workers);
        let for_ms = *rng.pick(&[50, 300, 1_000, 2_500, 4_500]);
        let down_ms = *rng.pick(&[1, 100, 600, 2_500, 5_000]);
        match FAULT_KINDS[kind] {
            "kill" => Fault::Kill { host, down_ms },
            "stop" => Fault::Stop { host: manager, down_ms },
            "power-loss" => Fault::PowerLoss { host, down_ms },
            "kill-leader-at-next-write" => Fault::KillLeaderAtNextWrite { down_ms },
            "freeze" => Fault::Freeze { host, for_ms },
            "cut-one-way" => Fault::CutOneWay { from: host, to: other, for_ms },
            "cut-both-ways" => Fault::CutBoth { one: host, other, for_ms },
            "isolate" => Fault::Isolate { host, for_ms },
            "slow-lossy-link" => {
                let delay_ms = *rng.pick(&[5, 40, 200]);
                let loss_ppm = *rng.pick(&[0, 10_000, 100_000]);
                Fault::Slow { one: host, other, delay_ms, loss_ppm, for_ms }
            }
            "reset" => Fault::Reset { one: host, other },
            "slow-disk" => {
                let latency_ms = *rng.pick(&[5, 60, 500, 1_500]);
                Fault::SlowDisk { manager, latency_ms, for_ms }
            }
            "fsync-error" => Fault::SyncFails { manager, down_ms },
            "disk-full" => Fault::DiskFull { manager, for_ms },
            "no-room-for-snapshots" => {
                // The longer duration lasts until the next snapshot is due.
                let for_ms = *rng.pick(&[1_000, 8_000]);
                Fault::NoRoomForSnapshots { manager, everywhere: rng.chance(50), for_ms }
            }
            "clock-jump" => {
                // Certificates are backdated by an hour and are valid for 90 days.
                let seconds = *rng.pick(&[-1_500, -60, -1, 1, 90, 1_500, 7_200, 400 * 86_400]);
                Fault::ClockJump { host, seconds }
            }
            "container-exit" => Fault::ContainerExits { worker, code: *rng.pick(&[0, 1, 137]) },
            "refuses-to-stop" => Fault::Stubborn { worker, for_ms },
            "fails-to-start" => {
                Fault::CreatesFail { worker, per_thousand: *rng.pick(&[300, 1_000]), for_ms }
            }
            "slow-or-hung-runtime" => {
                let create_ms = *rng.pick(&[30, 400, 15_000]);
                Fault::SlowRuntime { worker, create_ms, for_ms }
            }
            "failing-pulls" => Fault::PullsFail { worker, for_ms },
            _ => Fault::SlowPulls { worker, delay_ms: *rng.pick(&[50, 2_000]), for_ms },
        }
    }
}
