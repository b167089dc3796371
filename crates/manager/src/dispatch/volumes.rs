//! What a worker has to know of volumes: what its tasks get, and what it has to do beside them.

mod backup_sets;
mod index;
mod isolation;
mod protection;
mod reports;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cluster_model::ClusterVersion;
use cluster_model::volume::moving::{Copied, Sending};
use cluster_model::volume::protection::Form;
use cluster_model::volume::{Part, PartCopy, PartName, Volume};
use cluster_model::{Command, NodeId, State, Task};
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::image_request::Ask;
use cluster_planner::transfers;
use cluster_raft::RaftNode;

use super::Dispatch;
use super::images::{ImageRequests, with_digest};
use crate::store;
pub(super) use index::{NodeVolumes, VolumeIndex};
pub(super) use isolation::{is_hidden, tasks_awaiting_restore};
use protection::Named;
pub use protection::{repository, wake_protected};

/// A listing of volumes waits this long for the slowest node.
const MEASURING: Duration = Duration::from_secs(2);
/// Each node of a request receives the parts of all its nodes, so one request for all would take quadratic time.
const NODES_PER_REQUEST: usize = 8;

/// By the volume's name, part and epoch. Volumes that one command made have the same id.
pub type Measured = BTreeMap<(String, PartName, u64), pb::MeasuredPart>;

pub fn of_task(state: &State, task: &Task) -> Vec<pb::TaskVolume> {
    let Some(service) = state.service(task.service) else { return Vec::new() };
    let spec = service.task_spec(task.revision);
    let Some(spec) = spec.filter(|spec| state.uses_volume_objects(spec)) else { return Vec::new() };
    let kept = state.parts_of_task(task).map(|(name, volume, part, kept)| pb::TaskVolume {
        name: name.to_owned(),
        copy: Some(copy(&volume.copy(name, part, kept.epoch))),
        written: kept.written,
        alone: volume.is_written_alone(service) && spec.writes_volume(name),
        size_bytes: volume.spec.size_of(kept.form),
        btrfs: kept.is_btrfs(),
        ..pb::TaskVolume::default()
    });
    let mounted = spec.volumes().filter_map(|name| {
        let volume: &Volume = state.volume(name).filter(|volume| volume.spec.is_mounted())?;
        let (name, options) = (name.to_owned(), volume.spec.options.clone());
        Some(pb::TaskVolume { name, options, ..pb::TaskVolume::default() })
    });
    kept.chain(mounted).collect()
}

pub(super) fn work(state: &State, node: NodeId, volumes: &NodeVolumes) -> pb::VolumeWork {
    let discard = state.discards().filter(|(of, _)| *of == node);
    let mut work = pb::VolumeWork {
        discard: discard.map(|(_, of)| copy(of)).collect(),
        sizes: sizes(state, node, volumes),
        ..pb::VolumeWork::default()
    };
    if volumes.has_transfers(state) {
        work.send = state.sendings(node).filter_map(|sending| send(state, &sending)).collect();
        work.receive = receive(state, node);
    }
    if state.has_had_protection() {
        protection::add(state, node, volumes, &mut work);
        backup_sets::add_partners(state, &mut work.restore);
        work.isolate = isolation::isolated_tasks(state, node, volumes);
    }
    work
}

fn receive(state: &State, node: NodeId) -> Vec<pb::ReceivePart> {
    let coming = state.transfers().filter(|(.., transfer)| transfer.to == node);
    let receive = coming.map(|(name, volume, part, kept, transfer)| pb::ReceivePart {
        ticket: transfer.ticket,
        to: Some(copy(&volume.copy(name, part, transfer.epoch))),
        size_bytes: volume.spec.size_bytes,
        from_node_id: transfer.from(kept).to_string(),
        images: images_of(state, kept, node),
        btrfs: transfer.form == Some(Form::Btrfs),
    });
    receive.collect()
}

/// What the tasks that have a part would need on another node.
fn images_of(state: &State, part: &Part, node: NodeId) -> Vec<String> {
    let specs = state.followers(part, node).filter_map(|task| {
        let service = state.service(task.service)?;
        service.task_spec(task.revision)
    });
    let images: BTreeSet<String> = specs.map(|spec| with_digest(&spec.container)).collect();
    images.into_iter().collect()
}

/// What the data takes on its nodes, as far as they answer soon.
pub async fn measure(workers: &ImageRequests, state: &State) -> Measured {
    ask_sizes(workers, parts_by_node(state, false)).await
}

/// Measures only the parts that have a size. That is cheap, because their nodes need not count files.
pub async fn measure_sized(workers: &ImageRequests, state: &State) -> Measured {
    ask_sizes(workers, parts_by_node(state, true)).await
}

fn parts_by_node(state: &State, only_sized: bool) -> Vec<(NodeId, Vec<pb::SizedPart>)> {
    let kept = protection::parts(state).flat_map(|part| {
        let Named { volume, kept, .. } = part;
        let own = (kept.epoch > 0 && !kept.lost).then_some((kept.home, kept.epoch));
        let second = kept.second.as_ref().map(|second| (second.node, second.epoch));
        let there = own.into_iter().chain(second).filter(|(node, _)| !state.is_down(*node));
        there.map(move |(node, epoch)| {
            let (copy, size_bytes) = (part.copy(epoch), volume.spec.size_of(kept.form));
            (node, pb::SizedPart { copy, size_bytes, ..pb::SizedPart::default() })
        })
    });
    let mut by_node = BTreeMap::<NodeId, Vec<pb::SizedPart>>::new();
    for (node, part) in kept.filter(|(_, part)| !only_sized || part.size_bytes > 0) {
        by_node.entry(node).or_default().push(part);
    }
    by_node.into_iter().collect()
}

async fn ask_sizes(workers: &ImageRequests, parts: Vec<(NodeId, Vec<pb::SizedPart>)>) -> Measured {
    let mut requests = Vec::new();
    for chunk in parts.chunks(NODES_PER_REQUEST) {
        let (nodes, parts): (Vec<_>, Vec<_>) = chunk.iter().cloned().unzip();
        let ask = Some(Ask::Measure(pb::MeasureParts { parts: parts.concat() }));
        let request = pb::ImageRequest { ask, ..pb::ImageRequest::default() };
        requests.push(async move { workers.ask_everywhere(&nodes, &request, MEASURING).await });
    }
    let answers = futures::future::join_all(requests).await.into_iter().flatten();
    let parts = answers.filter_map(|answer| answer.reply).flat_map(|reply| reply.parts);
    let measured = parts.filter_map(|part| {
        let copy = part.copy.as_ref()?;
        Some(((copy.volume.clone(), copy.part.parse().ok()?, copy.epoch), part))
    });
    measured.collect()
}

fn sizes(state: &State, node: NodeId, volumes: &NodeVolumes) -> Vec<pb::SizedPart> {
    let here = volumes.parts(state).filter(|it| it.kept.home == node && it.kept.written);
    let parts = here.map(|part| pb::SizedPart {
        copy: part.copy(part.kept.epoch),
        size_bytes: part.volume.spec.size_of(part.kept.form),
        snapshots: part.volume.spec.protection.snapshots_kept(),
        known_snapshots: part.kept.snapshots.iter().map(|snapshot| snapshot.number).collect(),
        asides: part.asides(node),
        removed_asides: part.kept.removed_asides.clone(),
    });
    parts.filter(|part| part.size_bytes > 0).collect()
}

/// None while the receiving node cannot take it.
fn send(state: &State, sending: &Sending<'_>) -> Option<pb::SendPart> {
    let transfer = sending.transfer;
    let to = state.node(transfer.to)?;
    if !to.supports(ClusterVersion::V0_2) {
        return None;
    }
    let (volume, kept) = (sending.of, sending.part);
    let part = Named { name: sending.volume, volume, part: sending.name, kept };
    let of = |epoch| part.copy(epoch);
    let is_converted = volume.form(kept) != volume.spec.form(transfer.form);
    Some(pb::SendPart {
        ticket: transfer.ticket,
        from: of(sending.part.epoch),
        path: transfer.source.as_ref().map(|source| source.path.clone()).unwrap_or_default(),
        to: of(transfer.epoch),
        node_id: transfer.to.to_string(),
        address: to.description.address.clone(),
        mesh_port: to.description.mesh_port.into(),
        last: sending.last,
        size_bytes: volume.spec.size_of(kept.form),
        written: kept.written,
        btrfs: kept.is_btrfs(),
        stored: is_converted.then(|| part.stored(transfer.epoch, transfer.form)),
    })
}

fn copy(copy: &PartCopy) -> pb::PartCopy {
    pb::PartCopy {
        volume: copy.volume.clone(),
        volume_id: copy.volume_id,
        part: copy.part.to_string(),
        epoch: copy.epoch,
    }
}

/// Records what a worker did. It repeats its report until the work that it is sent reflects it.
pub async fn record(dispatch: &Dispatch, node: NodeId, report: pb::VolumeReport) {
    let Dispatch { raft, clock, volumes, .. } = dispatch;
    let at_ms = clock.now_ms();
    let changes = raft.look(|view| {
        let volumes = volumes.of_node(&view.state, node);
        reports::changes(&view.state, node, &volumes, &report, at_ms)
    });
    let changes = changes.into_iter().map(|change| Command::ChangeData { change, at_ms });
    for command in changes.chain(moved(raft, node, report, at_ms)).collect::<Vec<_>>() {
        if let Err(failure) = store::propose(raft, command).await {
            tracing::debug!(node_id = %node, reason = %failure, "could not record a volume report; the worker repeats it");
        }
    }
}

/// What a report says of moves and discards, if anything.
fn moved(raft: &RaftNode, node: NodeId, report: pb::VolumeReport, at_ms: u64) -> Option<Command> {
    if report.copied.is_empty() && report.discarded.is_empty() {
        return None;
    }
    let copied = {
        // Kept no longer than that: it keeps alive what changes after it.
        let state = raft.view().state;
        let copied = report.copied.into_iter().map(|copied| {
            let pb::CopiedPart { ticket, last, error } = copied;
            let error = Some(error).filter(|error| !error.is_empty());
            Copied { ticket, last, error: error.or_else(|| objection(&state, ticket)) }
        });
        transfers::outcomes_to_record(&state, &copied.collect::<Vec<_>>())
    };
    if copied.is_empty() && report.discarded.is_empty() {
        return None;
    }
    let discarded = report.discarded.into_iter().filter_map(|copy| {
        let pb::PartCopy { volume, volume_id, part, epoch } = copy;
        Some(PartCopy { volume, volume_id, part: part.parse().ok()?, epoch })
    });
    Some(Command::RecordVolumes { node, copied, discarded: discarded.collect(), at_ms })
}

/// The tasks that use the part are stopped next, which must not happen if the other node cannot run them any more.
fn objection(state: &State, ticket: u64) -> Option<String> {
    let mut open = state.transfers().filter(|(.., transfer)| !transfer.closed);
    let (volume, _, part, _, transfer) = open.find(|(.., transfer)| transfer.ticket == ticket)?;
    transfers::objection(state, volume, part, transfer.to)
}
