//! Second copies, takeovers, backups and restores, as the leader plans them and workers report them.

mod asides;
mod backups;
mod btrfs;
mod cancelling;
mod copies;
mod grouped_backups;
mod interrupted;
mod moves;
mod random;
mod restores;
mod rollbacks;
mod withholding;

use cluster_model::spec::{Mount, MountKind, ServiceSpec};
use cluster_model::volume::change::{DataChange, PartAt, PartChange};
use cluster_model::volume::copies::{CopyState, SecondCopy};
use cluster_model::volume::protection::Protection;
use cluster_model::volume::{Part, PartName, VolumeSpec};
use cluster_model::{Command, NodeId, Refusal, Reply, ServiceId};
use cluster_planner::Now;

use crate::world::{MIB, World, spec};

const DB: ServiceId = ServiceId(1);
const FIRST: PartName = PartName::Slot(1);

fn copied() -> Protection {
    Protection { second_copy: true, ..Protection::default() }
}

fn database(replicas: u32, volumes: &[&str]) -> ServiceSpec {
    let mut db = spec("db", replicas);
    let mount = |name: &&str| {
        let kind = MountKind::Volume { name: (*name).into() };
        Mount { kind, target: format!("/{name}"), read_only: false }
    };
    db.task.container.mounts = volumes.iter().map(mount).collect();
    db
}

impl World {
    fn protected_volume(&mut self, name: &str, protection: Protection) {
        let spec = VolumeSpec { size_bytes: 200 * MIB, protection, ..VolumeSpec::default() };
        let (name, at_ms) = (name.to_owned(), self.now_ms);
        self.apply(Command::CreateVolume { name, spec, from: None, at_ms }).expect("created");
    }

    fn change(&mut self, change: DataChange) -> Result<Reply, Refusal> {
        self.apply(Command::ChangeData { change, at_ms: self.now_ms })
    }

    fn at(&self, volume: &str) -> PartAt {
        PartAt { volume: volume.into(), part: FIRST, epoch: self.part(volume).epoch }
    }

    fn change_part(&mut self, volume: &str, change: PartChange) -> Result<Reply, Refusal> {
        self.change(DataChange::Part { at: self.at(volume), change })
    }

    fn part(&self, volume: &str) -> &Part {
        &self.state.volume(volume).expect("the volume is there").parts[&FIRST]
    }

    fn second(&self, volume: &str) -> &SecondCopy {
        self.part(volume).second.as_ref().expect("it has a second copy")
    }

    /// So many seconds pass, in each of which the leader plans. Workers say nothing of protection by themselves.
    fn protect(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.advance(1000);
            let (now, mut ticket) = (Now { set: self.set, ..self.now_ms.into() }, self.now_ms);
            let mut mint = || {
                ticket += 1;
                ticket
            };
            for change in cluster_planner::data::plan(&self.state, now, &mut mint) {
                self.change(change).expect("a planner's change is taken");
            }
            self.settle();
            self.check_discards();
        }
    }

    /// Nothing is thrown away that a part still names.
    fn check_discards(&self) {
        for (node, copy) in self.state.discards() {
            let part = self.state.volume(&copy.volume).and_then(|it| it.parts.get(&copy.part));
            let Some(part) = part else { continue };
            let is_second = part
                .second
                .iter()
                .any(|it| it.node == node && it.epochs().any(|e| e == copy.epoch));
            let is_aside =
                part.asides.iter().any(|it| it.node == node && it.epochs.contains(&copy.epoch));
            assert!((part.home, part.epoch) != (node, copy.epoch) && !is_second && !is_aside);
        }
    }

    fn ship(&mut self, volume: &str, state: CopyState) {
        let ticket = self.second(volume).ticket;
        let shipped = PartChange::Shipped { ticket, state, trouble: None, home_failed: false };
        self.change_part(volume, shipped).expect("reported");
    }

    fn finish(&mut self, volume: &str, error: Option<&str>) {
        let part = self.part(volume);
        let run = part.backups.run.as_ref().map(|run| run.ticket);
        let ticket = part.restore.as_ref().map(|it| it.ticket).or(run).expect("work is under way");
        let backup = (run.is_some() && error.is_none()).then(backups::made);
        let error = error.map(str::to_owned);
        self.change_part(volume, PartChange::Finished { ticket, error, backup }).expect("reported");
    }

    fn runs_on(&self) -> Option<NodeId> {
        self.running(DB).first().and_then(|task| task.node)
    }
}
