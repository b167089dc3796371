//! The JSON representation of volumes for `--output json`. Field names and types are a stable interface for scripts.
//!
//! *Set-aside* data was replaced by a restore, rollback or takeover, and is kept for a limited time.

use std::collections::BTreeMap;

use cluster_client::view::LossView;
use cluster_pb::control::v1::{self as pb, Volume, VolumePart};
use serde::Serialize;

use super::none_if_empty;
use super::protection::ProtectionView;
use crate::text::format_bytes;

/// Length of an abbreviated backup id, the same as in restic.
const SHORT_ID_LEN: usize = 8;

#[derive(Debug, Serialize)]
pub struct VolumeView {
    pub name: String,
    /// The scope of each part: `slot`, `node` or `all`. Null for a volume that mounts external storage.
    pub per: Option<String>,
    /// Mount options, as for Docker's `local` driver.
    pub options: BTreeMap<String, String>,
    /// Size limit of each part; null if only the node's disk limits it.
    pub size_bytes: Option<u64>,
    pub labels: BTreeMap<String, String>,
    pub created_at_ms: u64,
    /// Whether an earlier release created the volume, as a plain directory on each node that used it.
    pub plain: bool,
    pub services: Vec<String>,
    pub parts: Vec<PartView>,
    pub protection: ProtectionView,
}

#[derive(Debug, Serialize)]
pub struct PartView {
    pub name: String,
    pub node: String,
    /// Number of tasks that currently use the part.
    pub tasks: u32,
    /// The destination node of a move; null if the part is not moving.
    pub moves_to: Option<String>,
    /// The error of a failed move or conversion to btrfs.
    pub trouble: Option<String>,
    /// Whether the part's data is still being imported.
    pub incoming: bool,
    pub node_down: bool,
    /// Null if the node did not report it.
    pub used_bytes: Option<u64>,
    /// The current size limit; null if there is none or the node did not report it.
    pub size_bytes: Option<u64>,
    /// The reason why `size_bytes` is below the volume's size; null if it is not.
    pub lacks_room: Option<String>,
    /// The image file that holds the part and its reserve; null unless it is btrfs and the node reported it.
    pub image: Option<ImageView>,
    /// `folder`, `ext4` or `btrfs`; null if the managers run an earlier release.
    pub stored_as: Option<String>,
    /// Whether the volume requires btrfs and the part has not been converted yet.
    pub converting: bool,
    /// Whether a live import is waiting for `volume finish`.
    pub awaits_finish: bool,
    /// Whether the part's home was removed from the cluster.
    pub lost: bool,
    pub second_copy: Option<SecondCopyView>,
    /// The reason why the part has no second copy although its volume requires one.
    pub lacks_second: Option<String>,
    /// The copy on another node that becomes the second copy once it is current.
    pub replacement: Option<SecondCopyView>,
    /// Snapshots, oldest first.
    pub snapshots: Vec<SnapshotView>,
    pub set_aside: Vec<SetAsideView>,
    pub backup: BackupStatusView,
    pub restoring: bool,
    /// Whether that restore has failed so often that it is not retried.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub restore_waits_for_user: bool,
    /// The outcome of the last restore or rollback.
    pub restored: Option<OutcomeView>,
    /// The data that would be lost if the part's home failed now.
    pub loss: LossView,
}

#[derive(Debug, Serialize)]
pub struct ImageView {
    pub size_bytes: u64,
    /// Includes snapshots and set-aside data.
    pub used_bytes: u64,
    /// The part of the reserve for which the node's disk has no room.
    pub missing_reserve_bytes: u64,
}

#[derive(Debug, Serialize)]
pub struct SecondCopyView {
    pub node: String,
    /// `filling`, `current` or `late`.
    pub state: String,
    /// Replication lag: the copy has all writes that are older than this. Null if unknown.
    pub age_ms: Option<u64>,
    pub node_down: bool,
    /// The last replication error; null if there is none.
    pub trouble: Option<String>,
    /// Whether a failover to this copy is in progress.
    pub takes_over: bool,
}

cluster_wire::state_fields! { SecondCopyView { state: CopyStatus } }

#[derive(Debug, Serialize)]
pub struct SnapshotView {
    pub number: u64,
    pub at_ms: u64,
    /// The last revision of the service that wrote to the part before the snapshot.
    pub of_revision: u32,
    /// The revision that followed `of_revision`.
    pub before_revision: u32,
}

#[derive(Debug, Serialize)]
pub struct SetAsideView {
    /// The name that `volume restore` accepts, such as `db/1~7`.
    pub name: String,
    pub number: u64,
    pub node: String,
    pub at_ms: u64,
    pub until_ms: u64,
    /// The operation that set the data aside: `restore`, `rollback` or `takeover`.
    pub cause: String,
}

#[derive(Debug, Serialize)]
pub struct BackupStatusView {
    /// The newest successful backup.
    pub last: Option<BackupView>,
    /// The operation in progress: `backup`, `check` or `verify`.
    pub running: Option<String>,
    pub overdue: bool,
    /// The outcome of the last backup attempt.
    pub backed_up: Option<OutcomeView>,
    /// The outcome of the last check or trial restore.
    pub checked: Option<OutcomeView>,
}

#[derive(Debug, Serialize)]
pub struct BackupView {
    pub id: String,
    pub at_ms: u64,
    /// Null if the size is unknown.
    pub bytes: Option<u64>,
    /// `dump`, `snapshot`, `stopped` or `in-use`.
    pub method: String,
    /// All parts that were backed up together with this backup, including its own. Only `volume backups` fills this in.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub set: Vec<String>,
}

#[derive(Debug, Serialize)]
pub struct OutcomeView {
    pub at_ms: u64,
    /// Null on success.
    pub error: Option<String>,
}

impl VolumeView {
    pub fn new(volume: Volume, now_ms: u64) -> Self {
        let protection = ProtectionView::from_spec(volume.spec.as_ref());
        let spec = volume.spec.unwrap_or_default();
        let per = match (spec.per.as_str(), spec.options.is_empty(), volume.plain) {
            ("", true, false) => Some("slot".to_owned()),
            ("", true, true) => Some("node".to_owned()),
            ("", false, _) => None,
            (per, ..) => Some(per.to_owned()),
        };
        Self {
            parts: volume
                .parts
                .into_iter()
                .map(|part| PartView::new(&volume.name, part, now_ms))
                .collect(),
            name: volume.name,
            per,
            options: spec.options,
            size_bytes: Some(spec.size_bytes).filter(|size| *size > 0),
            labels: spec.labels,
            created_at_ms: volume.created_at_ms,
            plain: volume.plain,
            services: volume.services,
            protection,
        }
    }
}

impl PartView {
    fn new(volume: &str, part: VolumePart, now_ms: u64) -> Self {
        let full_name = format!("{volume}/{}", part.name);
        let loss = LossView::new(&part, now_ms);
        let backups = part.backups.unwrap_or_default();
        Self {
            name: part.name,
            node: part.node,
            tasks: part.tasks,
            moves_to: none_if_empty(part.moves_to),
            trouble: none_if_empty(part.trouble),
            incoming: part.incoming,
            node_down: part.node_down,
            used_bytes: part.used_bytes,
            size_bytes: Some(part.size_bytes).filter(|size| *size > 0),
            lacks_room: none_if_empty(part.lacks_room),
            image: (part.image_bytes > 0).then_some(ImageView {
                size_bytes: part.image_bytes,
                used_bytes: part.image_used_bytes,
                missing_reserve_bytes: part.missing_reserve_bytes,
            }),
            stored_as: none_if_empty(part.stored_as),
            converting: part.converting,
            awaits_finish: part.awaits_finish,
            lost: part.lost,
            second_copy: part.second.map(Into::into),
            lacks_second: none_if_empty(part.lacks_second),
            replacement: part.replacement.map(Into::into),
            snapshots: part.snapshots.into_iter().map(Into::into).collect(),
            set_aside: part
                .set_aside
                .into_iter()
                .map(|aside| SetAsideView::new(&full_name, aside))
                .collect(),
            backup: BackupStatusView {
                last: backups.last.map(Into::into),
                running: none_if_empty(backups.running),
                overdue: backups.overdue,
                backed_up: backups.backed_up.map(Into::into),
                checked: backups.checked.map(Into::into),
            },
            restoring: part.restoring,
            restore_waits_for_user: part.restore_waits_for_user,
            restored: part.restored.map(Into::into),
            loss,
        }
    }
}

impl From<pb::SecondCopy> for SecondCopyView {
    fn from(copy: pb::SecondCopy) -> Self {
        let pb::SecondCopy { node, state, age_ms, node_down, trouble, takes_over } = copy;
        Self { node, state, age_ms, node_down, trouble: none_if_empty(trouble), takes_over }
    }
}

impl From<pb::VolumeSnapshot> for SnapshotView {
    fn from(snapshot: pb::VolumeSnapshot) -> Self {
        let pb::VolumeSnapshot { number, at_ms, of_revision, before_revision } = snapshot;
        Self { number, at_ms, of_revision, before_revision }
    }
}

impl SetAsideView {
    pub fn new(part: &str, aside: pb::SetAside) -> Self {
        let pb::SetAside { number, node, at_ms, until_ms, cause } = aside;
        Self { name: format!("{part}~{number}"), number, node, at_ms, until_ms, cause }
    }
}

impl From<pb::Backup> for BackupView {
    fn from(pb::Backup { id, at_ms, bytes, method, set }: pb::Backup) -> Self {
        Self { id, at_ms, bytes: Some(bytes).filter(|bytes| *bytes > 0), method, set }
    }
}

impl BackupView {
    pub fn short_id(&self) -> &str {
        self.id.get(..SHORT_ID_LEN).unwrap_or(&self.id)
    }

    pub fn was_taken_in_use(&self) -> bool {
        self.method == "in-use"
    }

    /// Returns the backup method in human-readable form.
    pub fn display_method(&self) -> &str {
        match self.method.as_str() {
            "in-use" => "taken while in use",
            "stopped" => "taken while stopped",
            method => method,
        }
    }

    /// Returns the method and size, for example `dump, 3.2MiB`.
    pub fn summary(&self) -> String {
        match self.bytes {
            Some(size) => format!("{}, {}", self.display_method(), format_bytes(size)),
            None => self.display_method().to_owned(),
        }
    }
}

impl From<pb::WorkOutcome> for OutcomeView {
    fn from(outcome: pb::WorkOutcome) -> Self {
        Self { at_ms: outcome.at_ms, error: none_if_empty(outcome.error) }
    }
}
