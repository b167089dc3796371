//! Tracks which containers on this node use which copies (local instances of a volume's data). The managers ensure that
//! two tasks of a slot (one replica position of a service) never run at once. However, a task that they abandoned while
//! this node was unreachable may still be stopping when its successor is about to start.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use cluster_model::TaskId;
use cluster_model::mutants::{Mutant, is};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::external;
use super::mount_refs::{MountRef, MountRefs};
use crate::dirs::VolumeDirs;
use crate::orders::AssignedVolume;

/// Container label that stores the container's attachment, so that a restarted worker can restore it.
pub const LABEL: &str = "cluster.volumes";

/// The copies that one container uses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeAttachment {
    /// The service name and the slot number.
    slot: String,
    copies: Vec<PathBuf>,
    /// The container must wait until no other container of its slot uses these copies.
    alone: bool,
}

impl VolumeAttachment {
    /// Returns the attachment for a task's volumes, or `None` if the task uses no copies.
    pub fn for_task(dirs: &VolumeDirs, slot: String, volumes: &[AssignedVolume]) -> Option<Self> {
        let copies = volumes.iter().filter_map(|volume| match &volume.copy {
            Some(copy) => Some(dirs.copy_dir(copy)),
            None => external::shared_mount_point(dirs, volume),
        });
        let copies: Vec<PathBuf> = copies.collect();
        let alone = volumes.iter().any(|volume| volume.alone);
        (!copies.is_empty()).then_some(Self { slot, copies, alone })
    }

    /// Parses the attachment from the label that a container was created with.
    pub fn from_label(label: Option<&String>) -> Option<Self> {
        label.and_then(|label| serde_json::from_str(label).ok())
    }

    pub fn acquire_mount_refs(&self, mount_refs: &MountRefs, task: TaskId) -> Vec<MountRef> {
        self.copies.iter().map(|copy| mount_refs.acquire(copy.clone(), task.0)).collect()
    }

    fn conflicts_with(&self, other: &Self) -> bool {
        self.slot == other.slot && self.copies.iter().any(|copy| other.copies.contains(copy))
    }
}

pub struct AttachmentTable(watch::Sender<BTreeMap<TaskId, VolumeAttachment>>);

impl Default for AttachmentTable {
    fn default() -> Self {
        Self(watch::Sender::new(BTreeMap::new()))
    }
}

impl AttachmentTable {
    /// Attaches the copies to the task. An exclusive attachment first waits until no other container of the slot uses
    /// them. Cancel-safe.
    pub async fn attach(&self, task: TaskId, attachment: &VolumeAttachment) {
        loop {
            let mut changes = self.0.subscribe();
            let attached = self.0.send_if_modified(|table| {
                let is_free = !attachment.alone
                    // A mutant is a deliberate bug that tests can switch on, to prove that they detect it.
                    || is(Mutant::ForgottenHold)
                    || table.iter().all(|(other, existing)| {
                        *other == task || !existing.conflicts_with(attachment)
                    });
                if is_free {
                    table.insert(task, attachment.clone());
                }
                is_free
            });
            // An error means that the worker is shutting down.
            if attached || changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Registers the attachment of a container that is already running.
    pub fn adopt(&self, task: TaskId, label: Option<&String>) {
        if let Some(attachment) = VolumeAttachment::from_label(label) {
            self.0.send_modify(|table| drop(table.insert(task, attachment)));
        }
    }

    pub fn detach(&self, task: TaskId) {
        self.0.send_if_modified(|table| table.remove(&task).is_some());
    }

    /// Returns each attached task with the directories of its copies.
    pub fn copies_by_task(&self) -> Vec<(TaskId, Vec<PathBuf>)> {
        self.0
            .borrow()
            .iter()
            .map(|(task, attachment)| (*task, attachment.copies.clone()))
            .collect()
    }

    /// Waits until no container uses the copy.
    pub async fn wait_detached(&self, copy_dir: &Path) {
        let uses_copy = |attachment: &VolumeAttachment| {
            // The mutant is a deliberate bug that only tests switch on.
            !is(Mutant::CopiedTooEarly) && attachment.copies.iter().any(|dir| dir == copy_dir)
        };
        let _ = self.0.subscribe().wait_for(|table| !table.values().any(uses_copy)).await;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn next_container_of_slot_waits_for_previous_one() {
        let attachment = |slot: &str, alone| VolumeAttachment {
            slot: slot.to_owned(),
            copies: vec![PathBuf::from("/parts/db-1/1-1")],
            alone,
        };
        let attachments = AttachmentTable::default();
        let can_attach = |task, attachment: &VolumeAttachment| {
            attachments.attach(TaskId(task), attachment).now_or_never().is_some()
        };
        let label = serde_json::to_string(&attachment("db.1", true)).expect("encoded");
        attachments.adopt(TaskId(1), Some(&label));
        assert!(!can_attach(2, &attachment("db.1", true)));
        assert!(can_attach(3, &attachment("backup.1", true)), "another service shares it");
        assert!(can_attach(1, &attachment("db.1", true)), "the task is already attached");
        let copy = &attachment("db.1", true).copies[0];
        attachments.detach(TaskId(1));
        assert!(can_attach(2, &attachment("db.1", true)));
        assert!(attachments.wait_detached(copy).now_or_never().is_none());
        attachments.detach(TaskId(2));
        attachments.detach(TaskId(3));
        assert!(attachments.wait_detached(copy).now_or_never().is_some());
    }
}
