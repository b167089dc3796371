//! Which containers here have which copies. The managers see to it that two tasks of a slot never run at once; but a
//! task that was given up while this node was silent may still end while its successor is about to start.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use cluster_model::TaskId;
use cluster_model::mutants::{Mutant, is};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::external;
use super::mount_refs::{Claim, Claims};
use crate::dirs::VolumeDirs;
use crate::orders::GivenVolume;

/// Of containers that have copies: what they hold, for the next start of the worker.
pub const LABEL: &str = "cluster.volumes";

/// What a container has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldData {
    /// Service and slot.
    slot: String,
    copies: Vec<PathBuf>,
    /// It has them before no other container of its slot does.
    alone: bool,
}

impl HeldData {
    /// None for tasks without copies.
    pub fn of(data: &VolumeDirs, slot: String, volumes: &[GivenVolume]) -> Option<Self> {
        let copies = volumes.iter().filter_map(|volume| match &volume.copy {
            Some(copy) => Some(data.part(copy)),
            None => external::shared(data, volume),
        });
        let copies: Vec<PathBuf> = copies.collect();
        let alone = volumes.iter().any(|volume| volume.alone);
        (!copies.is_empty()).then_some(Self { slot, copies, alone })
    }

    /// What a container was made with.
    pub fn from_label(label: Option<&String>) -> Option<Self> {
        label.and_then(|label| serde_json::from_str(label).ok())
    }

    pub fn claim(&self, claims: &Claims, task: TaskId) -> Vec<Claim> {
        self.copies.iter().map(|copy| claims.claim(copy.clone(), task.0)).collect()
    }

    fn meets(&self, other: &Self) -> bool {
        self.slot == other.slot && self.copies.iter().any(|copy| other.copies.contains(copy))
    }
}

pub struct Holds(watch::Sender<BTreeMap<TaskId, HeldData>>);

impl Default for Holds {
    fn default() -> Self {
        Self(watch::Sender::new(BTreeMap::new()))
    }
}

impl Holds {
    /// Returns once no other container of the slot has the copies, and takes them. Safe to stop waiting for.
    pub async fn take(&self, task: TaskId, held: &HeldData) {
        loop {
            let mut changes = self.0.subscribe();
            let taken = self.0.send_if_modified(|all| {
                let is_free = !held.alone
                    || is(Mutant::ForgottenHold)
                    || all.iter().all(|(other, has)| *other == task || !has.meets(held));
                if is_free {
                    all.insert(task, held.clone());
                }
                is_free
            });
            // An error means that the worker is ending.
            if taken || changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// A container that runs already has them.
    pub fn adopt(&self, task: TaskId, label: Option<&String>) {
        if let Some(held) = HeldData::from_label(label) {
            self.0.send_modify(|all| drop(all.insert(task, held)));
        }
    }

    pub fn give_back(&self, task: TaskId) {
        self.0.send_if_modified(|all| all.remove(&task).is_some());
    }

    /// Each with the copies that it has.
    pub fn containers(&self) -> Vec<(TaskId, Vec<PathBuf>)> {
        self.0.borrow().iter().map(|(task, held)| (*task, held.copies.clone())).collect()
    }

    /// Returns once no container has the copy.
    pub async fn idle(&self, copy: &Path) {
        let has = |held: &HeldData| {
            !is(Mutant::CopiedTooEarly) && held.copies.iter().any(|held| held == copy)
        };
        let _ = self.0.subscribe().wait_for(|all| !all.values().any(has)).await;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_slots_next_container_waits_for_the_last_one() {
        let held = |slot: &str, alone| HeldData {
            slot: slot.to_owned(),
            copies: vec![PathBuf::from("/parts/db-1/1-1")],
            alone,
        };
        let holds = Holds::default();
        let takes = |task, held: &HeldData| holds.take(TaskId(task), held).now_or_never().is_some();
        let label = serde_json::to_string(&held("db.1", true)).expect("encoded");
        holds.adopt(TaskId(1), Some(&label));
        assert!(!takes(2, &held("db.1", true)));
        assert!(takes(3, &held("backup.1", true)), "another service shares it");
        assert!(takes(1, &held("db.1", true)), "it has them already");
        let copy = &held("db.1", true).copies[0];
        holds.give_back(TaskId(1));
        assert!(takes(2, &held("db.1", true)));
        assert!(holds.idle(copy).now_or_never().is_none());
        holds.give_back(TaskId(2));
        holds.give_back(TaskId(3));
        assert!(holds.idle(copy).now_or_never().is_some());
    }
}
