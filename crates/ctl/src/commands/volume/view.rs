//! Volumes as `--output json` shows them. Names and types are promised to scripts.

use std::collections::BTreeMap;

use cluster_pb::control::v1::{self as pb, Volume, VolumePart};
use serde::Serialize;

use super::given;
use super::protection::ProtectionView;
use crate::text::bytes;

/// As many characters of an id as restic shows.
const SHORT_ID: usize = 8;

#[derive(Debug, Serialize)]
pub struct VolumeView {
    pub name: String,
    /// slot, node or all; null for what is mounted from elsewhere.
    pub per: Option<String>,
    /// As for Docker's local driver.
    pub options: BTreeMap<String, String>,
    /// Room for each part; null: what the node's disk has.
    pub size_bytes: Option<u64>,
    pub labels: BTreeMap<String, String>,
    pub created_at_ms: u64,
    /// An earlier release made it: a folder of each node that used it.
    pub plain: bool,
    pub services: Vec<String>,
    pub parts: Vec<PartView>,
    pub protection: ProtectionView,
}

#[derive(Debug, Serialize)]
pub struct PartView {
    pub name: String,
    pub node: String,
    /// So many have it now.
    pub tasks: u32,
    /// Null: nowhere.
    pub moves_to: Option<String>,
    /// Why it did not get to another node, or onto btrfs.
    pub trouble: Option<String>,
    /// It is still being brought in from elsewhere.
    pub incoming: bool,
    pub node_down: bool,
    /// Null: its node did not say.
    pub used_bytes: Option<u64>,
    /// The bound that it has now; null: none, or its node did not say.
    pub size_bytes: Option<u64>,
    /// Why that is less than the volume's size; null: it is not.
    pub lacks_room: Option<String>,
    /// folder, ext4 or btrfs; null: the managers are of an earlier release.
    pub stored_as: Option<String>,
    /// It is not on btrfs yet, which its volume asks for.
    pub converting: bool,
    /// A live import waits for `volume finish`.
    pub awaits_finish: bool,
    /// Its home was removed.
    pub lost: bool,
    pub second_copy: Option<SecondCopyView>,
    /// Why it has none although its volume asks for one.
    pub lacks_second: Option<String>,
    /// The copy on another node that becomes the second copy once it is current.
    pub replacement: Option<SecondCopyView>,
    /// The oldest first.
    pub snapshots: Vec<SnapshotView>,
    pub set_aside: Vec<AsideView>,
    pub backup: BackupsView,
    pub restoring: bool,
    /// How the last restore or rollback ended.
    pub restored: Option<OutcomeView>,
}

#[derive(Debug, Serialize)]
pub struct SecondCopyView {
    pub node: String,
    /// filling, current or late
    pub state: String,
    /// It has all that was written until so long ago; null: unknown.
    pub age_ms: Option<u64>,
    pub node_down: bool,
    pub trouble: Option<String>,
    pub takes_over: bool,
}

cluster_wire::state_fields! { SecondCopyView { state: CopyStatus } }

#[derive(Debug, Serialize)]
pub struct SnapshotView {
    pub number: u64,
    pub at_ms: u64,
    pub of_revision: u32,
    pub before_revision: u32,
}

#[derive(Debug, Serialize)]
pub struct AsideView {
    /// As `volume restore` takes it.
    pub name: String,
    pub number: u64,
    pub node: String,
    pub at_ms: u64,
    pub until_ms: u64,
    /// restore, rollback or takeover
    pub cause: String,
}

#[derive(Debug, Serialize)]
pub struct BackupsView {
    /// The newest good one.
    pub last: Option<BackupView>,
    /// backup, check or verify
    pub running: Option<String>,
    pub overdue: bool,
    pub backed_up: Option<OutcomeView>,
    pub checked: Option<OutcomeView>,
}

#[derive(Debug, Serialize)]
pub struct BackupView {
    pub id: String,
    pub at_ms: u64,
    /// Null: unknown.
    pub bytes: Option<u64>,
    /// dump, snapshot, stopped or in-use
    pub method: String,
    /// All parts of its backup set. Only `volume backups` knows them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub set: Vec<String>,
}

#[derive(Debug, Serialize)]
pub struct OutcomeView {
    pub at_ms: u64,
    /// Null: it went well.
    pub error: Option<String>,
}

impl From<Volume> for VolumeView {
    fn from(volume: Volume) -> Self {
        let protection = ProtectionView::of(volume.spec.as_ref());
        let spec = volume.spec.unwrap_or_default();
        let per = match (spec.per.as_str(), spec.options.is_empty(), volume.plain) {
            ("", true, false) => Some("slot".to_owned()),
            ("", true, true) => Some("node".to_owned()),
            ("", false, _) => None,
            (per, ..) => Some(per.to_owned()),
        };
        Self {
            parts: volume.parts.into_iter().map(|part| PartView::of(&volume.name, part)).collect(),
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
    fn of(volume: &str, part: VolumePart) -> Self {
        let shown = format!("{volume}/{}", part.name);
        let backups = part.backups.unwrap_or_default();
        Self {
            name: part.name,
            node: part.node,
            tasks: part.tasks,
            moves_to: given(part.moves_to),
            trouble: given(part.trouble),
            incoming: part.incoming,
            node_down: part.node_down,
            used_bytes: part.used_bytes,
            size_bytes: Some(part.size_bytes).filter(|size| *size > 0),
            lacks_room: given(part.lacks_room),
            stored_as: given(part.stored_as),
            converting: part.converting,
            awaits_finish: part.awaits_finish,
            lost: part.lost,
            second_copy: part.second.map(Into::into),
            lacks_second: given(part.lacks_second),
            replacement: part.replacement.map(Into::into),
            snapshots: part.snapshots.into_iter().map(Into::into).collect(),
            set_aside: part.set_aside.into_iter().map(|it| AsideView::of(&shown, it)).collect(),
            backup: BackupsView {
                last: backups.last.map(Into::into),
                running: given(backups.running),
                overdue: backups.overdue,
                backed_up: backups.backed_up.map(Into::into),
                checked: backups.checked.map(Into::into),
            },
            restoring: part.restoring,
            restored: part.restored.map(Into::into),
        }
    }
}

impl From<pb::SecondCopy> for SecondCopyView {
    fn from(copy: pb::SecondCopy) -> Self {
        let pb::SecondCopy { node, state, age_ms, node_down, trouble, takes_over } = copy;
        Self { node, state, age_ms, node_down, trouble: given(trouble), takes_over }
    }
}

impl From<pb::VolumeSnapshot> for SnapshotView {
    fn from(snapshot: pb::VolumeSnapshot) -> Self {
        let pb::VolumeSnapshot { number, at_ms, of_revision, before_revision } = snapshot;
        Self { number, at_ms, of_revision, before_revision }
    }
}

impl AsideView {
    pub fn of(part: &str, aside: pb::SetAside) -> Self {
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
        self.id.get(..SHORT_ID).unwrap_or(&self.id)
    }

    pub fn is_of_files_in_use(&self) -> bool {
        self.method == "in-use"
    }

    /// Its method, for people.
    pub fn how(&self) -> &str {
        match self.method.as_str() {
            "in-use" => "taken while in use",
            "stopped" => "taken while stopped",
            method => method,
        }
    }

    /// `dump, 3.2MiB`
    pub fn facts(&self) -> String {
        match self.bytes {
            Some(size) => format!("{}, {}", self.how(), bytes(size)),
            None => self.how().to_owned(),
        }
    }
}

impl From<pb::WorkOutcome> for OutcomeView {
    fn from(outcome: pb::WorkOutcome) -> Self {
        Self { at_ms: outcome.at_ms, error: given(outcome.error) }
    }
}
