//! The steps of the drill, in their order.

use anyhow::Result;

use super::{
    Drill, backup, confinement, connections, disk, docker, memory, metrics, networks, postgres,
    power, tour, upgrade, volumes,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Step {
    /// Two replicas on port 80; a large download and a long connection through every worker.
    Replicas,
    /// The README's stack, over HTTPS at every worker.
    Tour,
    /// Limits and privileges of the ingress process, and the AppArmor profile of tasks.
    Confinement,
    /// Large downloads and long connections that workers relay, by a published port and a route.
    Connections,
    /// TCP, large datagrams and large pings on an encrypted network.
    Encrypted,
    /// The same on a network without encryption, which takes the direct path.
    Direct,
    /// `top` and `/metrics` report a known load.
    Metrics,
    /// A container exceeds its memory limit.
    Memory,
    /// A container writes five times its memory limit to btrfs.
    Btrfs,
    /// Docker's command line in a task, with the scope `view`.
    Docker,
    /// A volume is backed up over SFTP and restored; the manager stores its state there too.
    Backup,
    /// The manager stores its state in a directory, which may be missing when it starts.
    StateBackup,
    /// A volume moves under writes, and then its new home loses power.
    Move,
    /// The home of a volume with a second copy shuts down under writes.
    Shutdown,
    /// The home of a volume reboots under writes.
    Reboot,
    /// A worker with a replica loses power.
    Worker,
    /// The leader loses power, and something is written; needs three managers.
    Leader,
    /// All machines lose power while a volume moves.
    Blackout,
    /// Newer packages on every machine, under load.
    Upgrade,
    /// Restarts of nftables, systemd-networkd and systemd, as system updates cause them.
    SystemUpdate,
    /// PostgreSQL with a second copy goes through reboots, drains, an upgrade, a restore and a power
    /// cut, under inserts.
    Postgres,
    /// No free byte on a worker's disk.
    WorkerDisk,
    /// No free byte on a manager's disk.
    ManagerDisk,
}

impl Step {
    /// These depend most on the kernel and need no boot.
    pub(super) const QUICK: [Self; 10] = [
        Self::Replicas,
        Self::Tour,
        Self::Confinement,
        Self::Connections,
        Self::Encrypted,
        Self::Direct,
        Self::Metrics,
        Self::Memory,
        Self::Btrfs,
        Self::Docker,
    ];

    /// The name that `--step` takes, and the function.
    pub(super) fn definition(self) -> (&'static str, fn(&Drill<'_>) -> Result<()>) {
        match self {
            Self::Replicas => ("replicas", connections::replicas),
            Self::Tour => ("tour", tour::run),
            Self::Confinement => ("confinement", confinement::run),
            Self::Connections => ("connections", connections::relayed),
            Self::Encrypted => ("encrypted", networks::encrypted),
            Self::Direct => ("direct", networks::direct),
            Self::Metrics => ("metrics", metrics::run),
            Self::Memory => ("memory", memory::limit),
            Self::Btrfs => ("btrfs", memory::btrfs),
            Self::Docker => ("docker", docker::run),
            Self::Backup => ("backup", backup::sftp),
            Self::StateBackup => ("state-backup", backup::directory),
            Self::Move => ("move", volumes::moved),
            Self::Shutdown => ("shutdown", volumes::shutdown),
            Self::Reboot => ("reboot", volumes::reboot),
            Self::Worker => ("worker", power::worker),
            Self::Leader => ("leader", power::leader),
            Self::Blackout => ("blackout", power::blackout),
            Self::Upgrade => ("upgrade", upgrade::packages),
            Self::SystemUpdate => ("system-update", upgrade::system),
            Self::Postgres => ("postgres", postgres::run),
            Self::WorkerDisk => ("worker-disk", disk::worker),
            Self::ManagerDisk => ("manager-disk", disk::manager),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum as _;

    use super::*;

    #[test]
    fn a_failed_step_is_reported_by_the_name_that_selects_it() {
        for &step in Step::value_variants() {
            assert_eq!(Step::from_str(step.definition().0, false), Ok(step));
        }
    }
}
