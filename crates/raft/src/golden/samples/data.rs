//! Samples of second copies, volume snapshots, backups and restores.
//!
//! A *takeover* makes the second copy's node the home.

use std::sync::Arc;

use cluster_model::ClusterVersion;
use cluster_model::cluster::Secret;
use cluster_model::command::Command;
use cluster_model::volume::backups::{BackupMethod, BackupOperation, BackupRecord, BackupRun};
use cluster_model::volume::change::{
    DataChange, KeyRotation, PartAtEpoch, PartChange, RestorePoint,
};
use cluster_model::volume::copies::{CopyState, TakeoverCause};
use cluster_model::volume::protection::ProtectionSpec;
use cluster_model::volume::restore::PartSnapshot;
use cluster_model::volume::transfer::{ImportLocation, TransferReport};
use cluster_model::volume::{PartName, VolumeSpec};
use cluster_model::{NodeDescription, NodeId, PlanStep, State};

use super::{AT_MS, SERVICE, TASK};

/// The log index at which the first command of [`command_sequence`] is applied.
const FIRST_INDEX: u64 = 900;
const HOME: NodeId = NodeId(901);
const SECONDARY_NODE: NodeId = NodeId(902);
const FIRST_PART: PartName = PartName::Slot(1);
/// The log index of the command that orders the takeover.
const TAKEOVER_INDEX: u64 = 917;

fn spec() -> Box<VolumeSpec> {
    let protection = ProtectionSpec {
        second_copy: true,
        max_loss_ms: 9_000,
        snapshots: Some(2),
        backup_every_ms: 60_000,
        backup_keep: Some("3,7d,4w".parse().unwrap()),
        backup_command: "dump".into(),
        restore_command: "read".into(),
        backup_stop: false,
    };
    Box::new(VolumeSpec { size_bytes: 1 << 30, protection, ..VolumeSpec::default() })
}

fn change_data(change: DataChange) -> Command {
    Command::ChangeData { change, at_ms: AT_MS }
}

/// Identifies the sample part at one epoch. A takeover increments the epoch.
fn part_at(epoch: u64) -> PartAtEpoch {
    PartAtEpoch { volume: "kept".into(), part: FIRST_PART, epoch }
}

fn change_part(epoch: u64, change: PartChange) -> Command {
    change_data(DataChange::Part { at: part_at(epoch), change })
}

fn backup_run(work: BackupOperation) -> BackupRun {
    BackupRun {
        operation_id: 3,
        work,
        node: HOME,
        begun_at_ms: AT_MS,
        task: Some(TASK),
        stops_tasks: true,
        set: Vec::new(),
        awaits_repository: false,
    }
}

fn transfer_report(is_final: bool) -> Command {
    let copied = vec![TransferReport { operation_id: 1, last: is_final, error: None }];
    Command::RecordVolumes { node: HOME, copied, discarded: Vec::new(), at_ms: AT_MS }
}

/// Returns commands in an order in which each is accepted. Commands with an empty name only set up the state.
fn command_sequence() -> Vec<(&'static str, Command)> {
    let mut description = NodeDescription { healthy: true, ..NodeDescription::default() };
    description.worker.version = ClusterVersion::V0_3;
    let register = |id, name: &str| Command::RegisterNode { id, name: name.into(), at_ms: AT_MS };
    let ready =
        |id| Command::NodeReady { id, description: Box::new(description.clone()), at_ms: AT_MS };
    let (backup_to, key) = (Some("/backups".into()), Secret::new("key".into()));
    let (backup_credentials, second_copy) = (Some(String::new()), Some(true));
    let source = ImportLocation { node: HOME, path: "/srv/db".into() };
    let backup =
        BackupRecord { id: "00ff00ff".into(), at_ms: 0, bytes: 7, method: BackupMethod::InUse };
    let snapshot = PartSnapshot {
        number: 8,
        at_ms: AT_MS,
        service: SERVICE,
        of_revision: 1,
        before_revision: 2,
    };
    let (state, trouble) = (CopyState::Current, Some("slow".into()));
    let (name, volume) = ("trial".into(), "kept".into());
    let from = RestorePoint::Backup { id: "00ff00ff".into(), command: String::new() };
    let mut commands = vec![
        ("", register(HOME, "home")),
        ("", ready(HOME)),
        ("", register(SECONDARY_NODE, "other")),
        ("", ready(SECONDARY_NODE)),
        (
            "data-settings",
            change_data(DataChange::Settings { backup_to, backup_credentials, second_copy, key }),
        ),
        (
            "data-state-backed-up",
            change_data(DataChange::StateBackedUp { target: "/backups".into(), error: None }),
        ),
        (
            "data-import-live",
            change_data(DataChange::ImportLive {
                name: "kept".into(),
                spec: spec(),
                source,
                operation_id: 1,
            }),
        ),
        ("", transfer_report(false)),
        ("data-finish-import", change_data(DataChange::FinishImport { name: "kept".into() })),
        ("", transfer_report(true)),
        (
            "data-place-second",
            change_part(
                1,
                PartChange::PlaceSecond { node: SECONDARY_NODE, leased: true, operation_id: 2 },
            ),
        ),
        (
            "data-shipped",
            change_part(
                1,
                PartChange::ReplicationReport {
                    operation_id: 2,
                    state,
                    trouble,
                    home_failed: false,
                },
            ),
        ),
        (
            "data-snapshots",
            change_part(1, PartChange::Snapshots { kept: vec![snapshot], for_room: true }),
        ),
        (
            "data-begin-run",
            change_part(
                1,
                PartChange::BeginRun { run: backup_run(BackupOperation::Backup), after: None },
            ),
        ),
        (
            "data-finished",
            change_part(
                1,
                PartChange::Finished { operation_id: 3, error: None, backup: Some(backup) },
            ),
        ),
        (
            "data-restore-as",
            change_data(DataChange::RestoreAs {
                name,
                spec: spec(),
                volume,
                part: FIRST_PART,
                from,
                node: SECONDARY_NODE,
                operation_id: 4,
            }),
        ),
    ];
    commands.extend(takeover_sequence());
    commands
}

/// Continues [`command_sequence`]: the home fails, and its second copy takes over.
fn takeover_sequence() -> Vec<(&'static str, Command)> {
    let node_down =
        PlanStep::NodeDown { node: HOME, version: FIRST_INDEX + 1, message: Arc::from("silent") };
    vec![
        ("", Command::Plan { at_ms: AT_MS, changes: vec![node_down] }),
        (
            "data-order-takeover",
            change_data(DataChange::OrderTakeover {
                parts: vec![part_at(1)],
                cause: TakeoverCause::Down,
                accepts_loss: true,
            }),
        ),
        (
            "data-ready",
            change_part(
                1,
                PartChange::TakeoverResponse { order: TAKEOVER_INDEX, is_late: true, error: None },
            ),
        ),
        (
            "data-take-over",
            change_data(DataChange::TakeOver {
                parts: vec![part_at(1)],
                order: TAKEOVER_INDEX,
                operation_id: 5,
            }),
        ),
        (
            "data-restore",
            change_part(
                2,
                PartChange::Restore {
                    from: RestorePoint::Snapshot(8),
                    node: None,
                    home_is_off: false,
                    operation_id: 6,
                },
            ),
        ),
    ]
}

fn rotate_key() -> Command {
    change_data(DataChange::RotateKey(Box::new(KeyRotation {
        backup_to: "/backups-2".into(),
        backup_credentials: Some(String::new()),
        key: Secret::new("second key".into()),
    })))
}

pub fn commands() -> Vec<(&'static str, Command)> {
    let (state, parts) = (CopyState::Late { as_of_ms: Some(AT_MS) }, vec![(part_at(1), 8)]);
    let (from, node) = (RestorePoint::Aside(3), Some(HOME));
    let runs = vec![(part_at(1), backup_run(BackupOperation::Backup), Some(2))];
    let restores = vec![(
        part_at(1),
        RestorePoint::Backup { id: "00ff00ff".into(), command: String::new() },
        node,
    )];
    let unapplied = [
        ("update-protected-volume", Command::UpdateVolume { name: "kept".into(), spec: *spec() }),
        ("data-separate-passwords", change_data(DataChange::SeparatePasswords)),
        ("data-convert", change_part(1, PartChange::Convert { operation_id: 7 })),
        (
            "data-place-replacement",
            change_part(1, PartChange::PlaceReplacement { node, operation_id: 7 }),
        ),
        (
            "data-promote-replacements",
            change_data(DataChange::PromoteReplacements { parts: vec![part_at(1)], node: HOME }),
        ),
        ("data-drop-second", change_part(1, PartChange::DropSecond)),
        (
            "data-late",
            change_part(
                1,
                PartChange::ReplicationReport {
                    operation_id: 2,
                    state,
                    trouble: None,
                    home_failed: true,
                },
            ),
        ),
        ("data-call-off", change_part(1, PartChange::CancelTakeover { order: TAKEOVER_INDEX })),
        ("data-rotate-key", rotate_key()),
        ("data-remember-target", change_data(DataChange::RememberBackupTarget)),
        ("data-drop-aside", change_part(1, PartChange::DropAside { number: 3 })),
        ("data-remove-aside", change_part(1, PartChange::RemoveAside { number: 3 })),
        (
            "data-verify",
            change_part(
                1,
                PartChange::BeginRun { run: backup_run(BackupOperation::Verify), after: Some(3) },
            ),
        ),
        (
            "data-restore-aside",
            change_part(1, PartChange::Restore { from, node, home_is_off: true, operation_id: 6 }),
        ),
        (
            "data-try-restore",
            change_part(1, PartChange::TryRestore { node: HOME, operation_id: 7 }),
        ),
        (
            "data-roll-back",
            change_data(DataChange::RollBack {
                id: SERVICE,
                version: 9,
                to: 1,
                parts,
                operation_id: 7,
            }),
        ),
        (
            "data-roll-back-sets",
            change_data(DataChange::RollBackSets {
                id: SERVICE,
                version: 9,
                to: 1,
                parts: vec![(part_at(1), 8)],
                operation_id: 7,
            }),
        ),
        (
            "data-cancel-restores",
            change_data(DataChange::CancelRestores { restores: vec![(part_at(1), 6)] }),
        ),
        ("data-lose-machines", change_data(DataChange::DeclareWorkersLost)),
        ("data-begin-backups", change_data(DataChange::BeginBackups { runs })),
        (
            "data-repository-opened",
            change_part(1, PartChange::RepositoryOpened { operation_id: 3 }),
        ),
        (
            "data-restore-set",
            change_data(DataChange::RestoreSet {
                parts: restores,
                home_is_off: true,
                operation_id: 6,
            }),
        ),
    ];
    command_sequence().into_iter().filter(|(name, _)| !name.is_empty()).chain(unapplied).collect()
}

/// Extends the state of the certificate samples (snapshot format 7) with a part that was taken over and is being
/// restored.
pub fn state() -> State {
    let mut state = super::certificates::state();
    for (index, (name, command)) in (FIRST_INDEX..).zip(command_sequence()) {
        let outcome = cluster_model::apply(&mut state, index, &command);
        outcome.reply.unwrap_or_else(|refusal| panic!("{index} {name}: {refusal}"));
    }
    assert_eq!(state.volume("kept").unwrap().parts[&FIRST_PART].home, SECONDARY_NODE);
    state
}
