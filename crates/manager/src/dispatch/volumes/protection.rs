//! What a worker has to do for second copies, backups and restores.

use std::collections::BTreeSet;

use cluster_model::ClusterVersion;
use cluster_model::secrets::FileKind;
use cluster_model::volume::backup_hosts;
use cluster_model::volume::backups::{CHECK_SUBSETS, Keep, Work};
use cluster_model::volume::copies::{Cause, CopyState, SecondCopy};
use cluster_model::volume::protection::Form;
use cluster_model::volume::restoring::Origin;
use cluster_model::volume::{Part, PartName, Volume};
use cluster_model::{Changes, NodeId, State};
use cluster_pb::dispatcher::v1 as pb;
use cluster_planner::data::backups::serving_task;

use super::{NodeVolumes, backup_sets, copy, images_of, isolation};

/// A part with its names.
#[derive(Clone, Copy)]
pub(super) struct Named<'a> {
    pub name: &'a str,
    pub volume: &'a Volume,
    pub part: PartName,
    pub kept: &'a Part,
}

impl Named<'_> {
    pub fn copy(&self, epoch: u64) -> Option<pb::PartCopy> {
        Some(copy(&self.volume.copy(self.name, self.part, epoch)))
    }

    pub fn stored(&self, epoch: u64, form: Option<Form>) -> pb::StoredCopy {
        let size_bytes = self.volume.spec.size_of(form);
        pb::StoredCopy { copy: self.copy(epoch), size_bytes, btrfs: form == Some(Form::Btrfs) }
    }

    /// The numbers of what stays set aside on a node.
    pub fn asides(&self, node: NodeId) -> Vec<u64> {
        let here = self.kept.asides.iter().filter(|aside| aside.node == node);
        here.map(|aside| aside.number).collect()
    }
}

pub(super) fn parts(state: &State) -> impl Iterator<Item = Named<'_>> {
    state.volumes().flat_map(|(name, volume)| {
        volume.parts.iter().map(move |(part, kept)| Named { name, volume, part: *part, kept })
    })
}

pub(super) fn add(state: &State, node: NodeId, volumes: &NodeVolumes, work: &mut pb::VolumeWork) {
    for part in volumes.parts(state) {
        for second in part.kept.replicas() {
            work.ship.extend((part.kept.home == node).then(|| ship(state, part, second)).flatten());
            work.hold.extend((second.node == node).then(|| hold(state, part, second)));
        }
        work.back_up.extend(back_up(state, part, node));
        work.restore.extend(restore(state, part, node));
    }
}

fn ship(state: &State, part: Named<'_>, second: &SecondCopy) -> Option<pb::ShipPart> {
    let to = &state.node(second.node)?.description;
    let known = pb::ShippedPart {
        ticket: second.ticket,
        state: match second.state {
            CopyState::Current => pb::shipped_part::State::Current,
            CopyState::Late { .. } if second.confirmed => pb::shipped_part::State::Late,
            CopyState::Late { .. } | CopyState::Filling => pb::shipped_part::State::Filling,
        }
        .into(),
        age_ms: 0,
        trouble: second.trouble.clone().unwrap_or_default(),
        home_failed: second.home_failed,
    };
    Some(pb::ShipPart {
        ticket: second.ticket,
        from: part.copy(part.kept.epoch),
        to: part.copy(second.epoch),
        size_bytes: part.volume.spec.size_bytes,
        node_id: second.node.to_string(),
        address: to.address.clone(),
        mesh_port: to.mesh_port.into(),
        max_loss_ms: part.volume.spec.protection.max_loss_ms(),
        leased: second.leased,
        known: Some(known),
    })
}

fn hold(state: &State, part: Named<'_>, second: &SecondCopy) -> pb::HoldPart {
    // A home whose file system has failed is waited for by the managers, to whom it reports.
    let home_has_stopped = second.takeover.as_ref().is_some_and(|it| it.cause != Cause::Down);
    pb::HoldPart {
        ticket: second.ticket,
        copy: part.copy(second.epoch),
        size_bytes: part.volume.spec.size_bytes,
        from_node_id: part.kept.home.to_string(),
        continues: second.continues.clone(),
        set_aside: second.sets_aside,
        asides: part.asides(second.node),
        removed_asides: part.kept.removed_asides.clone(),
        images: images_of(state, part.kept, second.node),
        takeover: second.takeover.as_ref().map_or(0, |takeover| takeover.order),
        home_has_stopped,
    }
}

fn back_up(state: &State, part: Named<'_>, node: NodeId) -> Option<pb::BackUpPart> {
    let Named { name, volume, kept, .. } = part;
    let run = kept.backups.run.as_ref().filter(|run| run.node == node)?;
    let closed = backup_sets::closed_parts(state, kept, run);
    if closed.iter().any(|part| part.is_held()) {
        return None;
    }
    let second = kept.second.as_ref().filter(|second| second.node == node);
    let protection = &volume.spec.protection;
    let Keep { last, hourly, daily, weekly, monthly, yearly } =
        protection.backup_keep.unwrap_or(Keep::USUAL).with_newest();
    Some(pb::BackUpPart {
        ticket: if run.awaits_repository { run.opening_ticket() } else { run.ticket },
        work: match run.work {
            Work::Backup if run.awaits_repository => pb::back_up_part::Work::Open,
            Work::Backup => pb::back_up_part::Work::Backup,
            Work::Check => pb::back_up_part::Work::Check,
            Work::Verify => pb::back_up_part::Work::Verify,
        }
        .into(),
        repository: Some(repository(state, name, part.part)),
        from: Some(part.stored(second.map_or(kept.epoch, |second| second.epoch), kept.form)),
        keep: Some(pb::KeepBackups { last, hourly, daily, weekly, monthly, yearly }),
        command: run.task.map(|_| protection.backup_command.clone()).unwrap_or_default(),
        task_id: run.task.map(|task| task.to_string()).unwrap_or_default(),
        stopped: !closed.is_empty(),
        subset: kept.backups.checks % CHECK_SUBSETS + 1,
        newest: kept.backups.last.as_ref().map(|last| last.id.clone()).unwrap_or_default(),
        set: run.set.iter().map(ToString::to_string).collect(),
        target_has_backups: state.target_has_backups(),
    })
}

fn restore(state: &State, part: Named<'_>, node: NodeId) -> Option<pb::RestorePart> {
    let Named { volume, kept, .. } = part;
    let restore = kept.restore.as_ref().filter(|it| it.node == Some(node) && !it.set.is_staged)?;
    let task = match restore.is_dump() {
        true => Some(serving_task(state, volume, kept)?),
        false if kept.is_held() => return None,
        false => None,
    };
    let from_copy = |copies: &[_], snapshot, set_aside| {
        let copies = copies.iter().map(copy).collect();
        pb::restore_part::Source::Copy(pb::FromCopy { copies, snapshot, set_aside })
    };
    let source = match &restore.origin {
        Origin::Backup { volume: of, part, id, command } => {
            let keeps_dump = restore.is_dump() && !restore.is_needed && restore.sets_aside == 0;
            let backup_command = &volume.spec.protection.backup_command;
            pb::restore_part::Source::Backup(pb::FromBackup {
                repository: Some(repository_for_restore(state, node, of, *part, id)),
                id: id.clone(),
                command: command.clone(),
                task_id: task.map(|task| task.id.to_string()).unwrap_or_default(),
                backup_command: if keeps_dump { backup_command.clone() } else { String::new() },
                partners: Default::default(),
            })
        }
        Origin::Snapshot { copies, number } => from_copy(copies, *number, 0),
        Origin::Aside { copies, number } => from_copy(copies, 0, *number),
    };
    Some(pb::RestorePart {
        ticket: restore.ticket,
        to: Some(part.stored(restore.epoch, restore.form)),
        source: Some(source),
        set_aside: if restore.epoch == kept.epoch { restore.sets_aside } else { 0 },
    })
}

/// Only nodes with work on it get this: it has the target's credentials and the password of all volumes.
pub fn repository(state: &State, volume: &str, part: PartName) -> pb::Repository {
    let settings = state.data_settings();
    let secret = state.file(FileKind::Secret, &settings.backup_credentials);
    let credentials = secret.and_then(|secret| secret.contents.values().next_back());
    let name = format!("{volume}-{}", state.volume(volume).map_or(0, |volume| volume.id));
    pb::Repository {
        address: settings.part_repository(volume, part),
        password: crate::backup_passwords::for_workers(settings),
        credentials: credentials.map(|content| content.expose().to_vec()).unwrap_or_default(),
        host: backup_hosts::host(&name, &settings.recoveries_ms),
    }
}

/// Asked for the newest backup after a recovery, a worker of 0.3.0 looks only at the host name that it is given.
fn repository_for_restore(
    state: &State,
    node: NodeId,
    volume: &str,
    part: PartName,
    id: &str,
) -> pb::Repository {
    let mut repository = repository(state, volume, part);
    let is_older = state.node(node).is_some_and(|it| !it.supports(ClusterVersion::V0_4));
    if is_older && id.is_empty() {
        repository.host = backup_hosts::predecessor(&repository.host).to_owned();
    }
    repository
}

/// Nodes whose orders may have changed although their volumes have not.
pub fn wake_protected(
    old: &State,
    new: &State,
    changes: &Changes,
    has_restores: bool,
) -> impl Iterator<Item = NodeId> {
    let credentials = |state: &State| {
        let name = &state.data_settings().backup_credentials;
        state.file(FileKind::Secret, name).map(|secret| (secret.id, secret.newest()))
    };
    let has_other_credentials = credentials(old) != credentials(new);
    let mut nodes = BTreeSet::new();
    for state in [old, new].into_iter().filter(|_| has_restores) {
        nodes.extend(isolation::nodes_with_changed_peers(state, changes));
    }
    let changed = changes.tasks.iter().filter_map(|change| new.task(change.task));
    for (.., part) in changed.flat_map(|task| new.parts_of_task(task)) {
        nodes.extend(part.restore.as_ref().and_then(|restore| restore.node));
        nodes.extend(part.replicas().map(|replica| replica.node));
    }
    for part in parts(new).take_while(|_| has_other_credentials || !changes.nodes.is_empty()) {
        let Part { home, backups, restore, .. } = part.kept;
        let changed = part.kept.replicas().filter(|it| changes.nodes.contains(&it.node));
        nodes.extend(changed.map(|_| *home));
        let working = backups.run.iter().map(|run| run.node);
        let working = working.chain(restore.as_ref().and_then(|restore| restore.node));
        nodes.extend(working.filter(|_| has_other_credentials));
    }
    nodes.into_iter()
}
