//! What a worker has to know of volumes: what its tasks get, and what it has to do beside them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cluster_model::understanding::KNOWS_VOLUMES;
use cluster_model::volume::moving::{Copied, Sending};
use cluster_model::volume::{PartCopy, PartName, Volume};
use cluster_model::{Command, NodeId, State, Task};
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::image_request::Ask;
use cluster_planner::transfers;
use cluster_raft::RaftNode;

use super::images::{ImageRequests, with_digest};
use crate::clock::ClusterClock;
use crate::store;

/// A listing of volumes waits this long for the slowest node.
const MEASURING: Duration = Duration::from_secs(2);

/// By volume, part and epoch.
pub type Measured = BTreeMap<(u64, PartName, u64), pb::MeasuredPart>;

pub fn of_task(state: &State, task: &Task) -> Vec<pb::TaskVolume> {
    let Some(service) = state.service(task.service) else { return Vec::new() };
    let spec = service.task_spec(task.revision);
    let Some(spec) = spec.filter(|spec| state.uses_volume_objects(spec)) else { return Vec::new() };
    let kept = state.parts_of_task(task).map(|(name, volume, part, kept)| pb::TaskVolume {
        name: name.to_owned(),
        copy: Some(copy(&volume.copy(name, part, kept.epoch))),
        written: kept.written,
        alone: volume.is_written_alone(service) && spec.writes_volume(name),
        size_bytes: volume.spec.size_bytes,
        ..pb::TaskVolume::default()
    });
    let mounted = spec.volumes().filter_map(|name| {
        let volume: &Volume = state.volume(name).filter(|volume| volume.spec.is_mounted())?;
        let (name, options) = (name.to_owned(), volume.spec.options.clone());
        Some(pb::TaskVolume { name, options, ..pb::TaskVolume::default() })
    });
    kept.chain(mounted).collect()
}

pub fn work(state: &State, node: NodeId) -> pb::VolumeWork {
    let discard = state.discards().filter(|(of, _)| *of == node);
    pb::VolumeWork {
        send: state.sendings(node).filter_map(|sending| send(state, &sending)).collect(),
        receive: receive(state, node),
        discard: discard.map(|(_, of)| copy(of)).collect(),
        sizes: sizes(state, node),
    }
}

fn receive(state: &State, node: NodeId) -> Vec<pb::ReceivePart> {
    let coming = state.transfers().filter(|(.., transfer)| transfer.to == node);
    let receive = coming.map(|(name, volume, part, kept, transfer)| {
        let specs = state.followers(kept, node).filter_map(|task| {
            let service = state.service(task.service)?;
            service.task_spec(task.revision)
        });
        let images: BTreeSet<String> = specs.map(|spec| with_digest(&spec.container)).collect();
        pb::ReceivePart {
            ticket: transfer.ticket,
            to: Some(copy(&volume.copy(name, part, transfer.epoch))),
            size_bytes: volume.spec.size_bytes,
            from_node_id: transfer.from(kept).to_string(),
            images: images.into_iter().collect(),
        }
    });
    receive.collect()
}

/// What the data takes on its nodes, as far as they answer soon.
pub async fn measure(workers: &ImageRequests, state: &State) -> Measured {
    let volumes = state.volumes();
    let kept = volumes.flat_map(|(name, volume)| {
        let there =
            volume.parts.iter().filter(|(_, kept)| kept.epoch > 0 && !state.is_down(kept.home));
        there.map(move |(part, kept)| {
            let copy = Some(copy(&volume.copy(name, *part, kept.epoch)));
            (kept.home, pb::SizedPart { copy, size_bytes: volume.spec.size_bytes })
        })
    });
    let (homes, parts): (BTreeSet<NodeId>, Vec<pb::SizedPart>) = kept.unzip();
    if homes.is_empty() {
        return Measured::new();
    }
    let ask = Some(Ask::Measure(pb::MeasureParts { parts }));
    let request = pb::ImageRequest { ask, ..pb::ImageRequest::default() };
    let homes: Vec<NodeId> = homes.into_iter().collect();
    let answers = workers.ask_everywhere(&homes, &request, MEASURING).await;
    let parts = answers.into_iter().filter_map(|answer| answer.reply).flat_map(|reply| reply.parts);
    let measured = parts.filter_map(|part| {
        let copy = part.copy.as_ref()?;
        Some(((copy.volume_id, copy.part.parse().ok()?, copy.epoch), part))
    });
    measured.collect()
}

fn sizes(state: &State, node: NodeId) -> Vec<pb::SizedPart> {
    let sized = state.volumes().filter(|(_, volume)| volume.spec.size_bytes > 0);
    let parts = sized.flat_map(|(name, volume)| {
        let here = volume.parts.iter().filter(move |(_, kept)| kept.home == node && kept.written);
        here.map(move |(part, kept)| pb::SizedPart {
            copy: Some(copy(&volume.copy(name, *part, kept.epoch))),
            size_bytes: volume.spec.size_bytes,
        })
    });
    parts.collect()
}

/// None while the receiving node cannot take it.
fn send(state: &State, sending: &Sending<'_>) -> Option<pb::SendPart> {
    let transfer = sending.transfer;
    let to = state.node(transfer.to)?;
    if to.description.understands() < KNOWS_VOLUMES {
        return None;
    }
    let of = |epoch| Some(copy(&sending.of.copy(sending.volume, sending.name, epoch)));
    Some(pb::SendPart {
        ticket: transfer.ticket,
        from: of(sending.part.epoch),
        path: transfer.source.as_ref().map(|source| source.path.clone()).unwrap_or_default(),
        to: of(transfer.epoch),
        node_id: transfer.to.to_string(),
        address: to.description.address.clone(),
        mesh_port: to.description.mesh_port.into(),
        last: sending.last,
        size_bytes: sending.of.spec.size_bytes,
        written: sending.part.written,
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
pub async fn record(raft: &RaftNode, clock: &ClusterClock, node: NodeId, report: pb::VolumeReport) {
    let copied = {
        // Kept no longer than that: it keeps alive what changes after it.
        let state = raft.view().state;
        let copied = report.copied.into_iter().map(|copied| {
            let pb::CopiedPart { ticket, last, error } = copied;
            let error = Some(error).filter(|error| !error.is_empty());
            Copied { ticket, last, error: error.or_else(|| objection(&state, ticket)) }
        });
        copied.collect()
    };
    let discarded = report.discarded.into_iter().filter_map(|copy| {
        let pb::PartCopy { volume, volume_id, part, epoch } = copy;
        Some(PartCopy { volume, volume_id, part: part.parse().ok()?, epoch })
    });
    let (discarded, at_ms) = (discarded.collect(), clock.now_ms());
    let command = Command::RecordVolumes { node, copied, discarded, at_ms };
    if let Err(failure) = store::propose(raft, command).await {
        tracing::debug!(node_id = %node, reason = %failure, "could not record a volume report; the worker repeats it");
    }
}

/// The tasks that use the part are stopped next, which must not happen if the other node cannot run them any more.
fn objection(state: &State, ticket: u64) -> Option<String> {
    let mut open = state.transfers().filter(|(.., transfer)| !transfer.closed);
    let (volume, _, part, _, transfer) = open.find(|(.., transfer)| transfer.ticket == ticket)?;
    transfers::objection(state, volume, part, transfer.to)
}
