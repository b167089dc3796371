//! Tests of data protection: second copies (replicas), takeovers, backups and restores, as the leader plans them and
//! workers report them.
//!
//! An *epoch* numbers a part's authoritative copy. Replaced data is *set aside*: it is kept for a while, in the part's
//! `set_aside`, instead of being deleted.

mod backups;
mod btrfs;
mod copies;
mod copy_replacement;
mod dump_readiness;
mod grouped_backups;
mod interruptions;
mod moves;
mod random;
mod restore_cancellation;
mod restores;
mod rollbacks;
mod set_aside;
mod sleeping_dumps;

use cluster_model::spec::{Mount, MountKind, ServiceSpec};
use cluster_model::volume::change::{DataChange, PartAtEpoch, PartChange};
use cluster_model::volume::copies::{CopyState, SecondCopy};
use cluster_model::volume::protection::ProtectionSpec;
use cluster_model::volume::{Part, PartName, VolumeSpec};
use cluster_model::{ApplyError, ApplyReply, Command, NodeId, ServiceId};
use cluster_planner::PlanTime;

use crate::world::{MIB, TestWorld, spec};

const DB: ServiceId = ServiceId(1);
const FIRST_PART: PartName = PartName::Slot(1);

fn with_second_copy() -> ProtectionSpec {
    ProtectionSpec { second_copy: true, ..ProtectionSpec::default() }
}

pub(crate) fn database_spec(replicas: u32, volumes: &[&str]) -> ServiceSpec {
    let mut db = spec("db", replicas);
    let mount = |name: &&str| {
        let kind = MountKind::Volume { name: (*name).into() };
        Mount { kind, target: format!("/{name}"), read_only: false }
    };
    db.task.container.mounts = volumes.iter().map(mount).collect();
    db
}

impl TestWorld {
    fn create_protected_volume(&mut self, name: &str, protection: ProtectionSpec) {
        let spec = VolumeSpec { size_bytes: 200 * MIB, protection, ..VolumeSpec::default() };
        let (name, at_ms) = (name.to_owned(), self.now_ms);
        self.apply(Command::CreateVolume { name, spec, from: None, at_ms }).expect("created");
    }

    fn change_data(&mut self, change: DataChange) -> Result<ApplyReply, ApplyError> {
        self.apply(Command::ChangeData { change, at_ms: self.now_ms })
    }

    fn part_ref(&self, volume: &str) -> PartAtEpoch {
        PartAtEpoch { volume: volume.into(), part: FIRST_PART, epoch: self.part(volume).epoch }
    }

    fn change_part(&mut self, volume: &str, change: PartChange) -> Result<ApplyReply, ApplyError> {
        self.change_data(DataChange::Part { at: self.part_ref(volume), change })
    }

    fn part(&self, volume: &str) -> &Part {
        &self.state.volume(volume).expect("the volume exists").parts[&FIRST_PART]
    }

    fn second_copy(&self, volume: &str) -> &SecondCopy {
        self.part(volume).second.as_ref().expect("the part has a second copy")
    }

    /// Advances time and runs the data planner once per second. The simulated workers send no reports about copies,
    /// backups or restores; tests send these explicitly.
    fn run_data_planner(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.advance_time(1000);
            let (now, mut operation_id) =
                (PlanTime { adjustment: self.last_clock_jump, ..self.now_ms.into() }, self.now_ms);
            let mut next_operation_id = || {
                operation_id += 1;
                operation_id
            };
            for change in cluster_planner::data::plan(&self.state, now, &mut next_operation_id) {
                self.change_data(change).expect("planned changes are accepted");
            }
            self.settle();
            self.check_discards();
        }
    }

    /// Asserts that no copy that a part still references is scheduled for deletion.
    fn check_discards(&self) {
        for (node, copy) in self.state.discards() {
            let part =
                self.state.volume(&copy.volume).and_then(|volume| volume.parts.get(&copy.part));
            let Some(part) = part else { continue };
            let is_second = part
                .second
                .iter()
                .any(|second| second.node == node && second.epochs().any(|e| e == copy.epoch));
            let is_aside = part
                .set_aside
                .iter()
                .any(|aside| aside.node == node && aside.epochs.contains(&copy.epoch));
            assert!((part.home, part.epoch) != (node, copy.epoch) && !is_second && !is_aside);
        }
    }

    /// Sends the home's replication report (`ReplicationReport`) for the part's second copy.
    fn report_copy_state(&mut self, volume: &str, state: CopyState) {
        let operation_id = self.second_copy(volume).operation_id;
        let shipped = PartChange::ReplicationReport {
            operation_id,
            state,
            trouble: None,
            home_failed: false,
        };
        self.change_part(volume, shipped).expect("reported");
    }

    /// Reports the result of the part's current restore or backup run.
    fn report_finished(&mut self, volume: &str, error: Option<&str>) {
        let part = self.part(volume);
        let backup_operation_id = part.backups.run.as_ref().map(|run| run.operation_id);
        let operation_id = part
            .restore
            .as_ref()
            .map(|restore| restore.operation_id)
            .or(backup_operation_id)
            .expect("a restore or backup is running");
        let backup =
            (backup_operation_id.is_some() && error.is_none()).then(backups::sample_backup);
        let error = error.map(str::to_owned);
        self.change_part(volume, PartChange::Finished { operation_id, error, backup })
            .expect("reported");
    }

    fn db_node(&self) -> Option<NodeId> {
        self.serving_tasks(DB).first().and_then(|task| task.node)
    }
}
