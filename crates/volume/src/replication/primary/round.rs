//! The sending side of one round: requests the secondary's snapshot list, takes a snapshot, sends it incrementally, and
//! waits for confirmation that it is durable. Pre-update snapshots (taken before a service update) that the secondary
//! lacks are sent first.
//!
//! A *round* is one replicated snapshot.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cluster_daemon::lock;
use cluster_model::volume::PartCopy;
use futures::future::select_all;
use tokio::io::BufReader;

use super::bases::IncrementalBase;
use super::{Primaries, ReplicationLink};
use crate::replication::protocol::messages::{
    self, DynBufReader, MAX_FRAME_BYTES, OfferedPart, ReplicationRequest, RoundOffer, RoundStep,
};
use crate::replication::protocol::{
    DynWriter, PastInstant, PeerWorker, SnapshotId, SnapshotListing, next_round,
};
use crate::storage::file_systems::{FileSystemKind, FileSystemSpace, StorageFormat};
use crate::storage::image_files;
use crate::storage::mount_refs::MountRef;
use crate::storage::subvolumes::CopySubvolumes;
use crate::transfer::frames;
use crate::unwind::blocking;

/// A part to send in a round.
pub(super) struct OutgoingPart {
    pub operation_id: u64,
    pub copy_dir: PathBuf,
    /// The destination copy on the secondary.
    pub to: PartCopy,
    pub size_bytes: u64,
    /// If this is set and the part is unchanged since the link's last confirmed round, the secondary is not contacted.
    pub link: Option<Arc<ReplicationLink>>,
    /// Whether the secondary has only rounds that this copy has made, but none of them was confirmed to this process. If it
    /// has a newer round than this copy, this disk was restored from an earlier state.
    pub may_be_outdated: bool,
}

impl OutgoingPart {
    fn confirmed_round(&self) -> Option<ConfirmedRound> {
        lock(&self.link.as_ref()?.status).confirmed.clone()
    }
}

/// The round and the pre-update snapshots that the secondary has confirmed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfirmedRound {
    pub round: u64,
    snapshots: BTreeMap<u64, String>,
}

#[derive(Clone, Copy)]
pub struct RoundOptions {
    /// The round belongs to a volume move.
    pub is_move: bool,
    /// A stopped task is waiting for the round, so it bypasses the concurrency limits of both nodes.
    pub urgent: bool,
    /// An existing round to send instead of a new snapshot.
    pub existing_round: Option<u64>,
}

pub struct RoundResult {
    pub round: u64,
    /// The round contains all writes up to this time.
    pub as_of: PastInstant,
    /// The pre-update snapshots of each part, in the order in which the parts were sent.
    snapshots: Vec<BTreeMap<u64, String>>,
}

impl RoundResult {
    pub fn confirmed_round(&self, index: usize) -> ConfirmedRound {
        let snapshots = self.snapshots.get(index).cloned().unwrap_or_default();
        ConfirmedRound { round: self.round, snapshots }
    }
}

/// The primary has no usable data for this copy.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
struct DataLostError {
    copy_dir: PathBuf,
    loss: DataLoss,
    reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataLoss {
    Unreadable,
    /// The data of this copy, or of another one of its consistency group, is older than that of the secondary.
    Outdated,
}

pub fn data_loss(error: &io::Error, copy_dir: &Path) -> Option<DataLoss> {
    let lost = error.get_ref()?.downcast_ref::<DataLostError>()?;
    (lost.copy_dir == copy_dir || lost.loss == DataLoss::Outdated).then_some(lost.loss)
}

/// An outgoing part whose copy is mounted and listed.
struct MountedPart<'a> {
    outgoing: &'a OutgoingPart,
    base: &'a IncrementalBase,
    subvolumes: CopySubvolumes,
    listing: SnapshotListing,
    space: FileSystemSpace,
    _mount_ref: Arc<MountRef>,
}

impl Primaries {
    /// Runs one round, and aborts it if one of its base snapshots is deleted to free space. Cancel-safe.
    pub(super) async fn run_round(
        &self,
        peer: &PeerWorker,
        outgoing_parts: &[OutgoingPart],
        options: RoundOptions,
    ) -> io::Result<RoundResult> {
        let bases: Vec<Arc<IncrementalBase>> =
            outgoing_parts.iter().map(|outgoing| self.bases.for_part(outgoing)).collect();
        let mut guards = Vec::new();
        for base in &bases {
            guards.push(base.round_lock.lock().await);
        }
        let evicted =
            select_all(bases.iter().map(|base| Box::pin(base.wait_for_eviction(options.is_move))));
        tokio::select! {
            biased;
            (error, ..) = evicted => Err(error),
            result = self.send_round(peer, outgoing_parts, &bases, options) => result,
        }
    }

    async fn send_round(
        &self,
        peer: &PeerWorker,
        outgoing_parts: &[OutgoingPart],
        bases: &[Arc<IncrementalBase>],
        options: RoundOptions,
    ) -> io::Result<RoundResult> {
        let as_of = PastInstant::now();
        let mut parts = Vec::new();
        for (outgoing, base) in outgoing_parts.iter().zip(bases) {
            parts.push(self.mount_part(outgoing, base).await?);
        }
        let snapshots = parts.iter().map(|part| part.listing.snapshots.clone()).collect();
        if let Some(round) = unchanged_round(&parts) {
            return Ok(RoundResult { round, as_of, snapshots });
        }

        let (reader, mut writer) = tokio::io::split(self.dialer.connect(peer).await?);
        let mut reader = BufReader::new(reader);
        messages::write(&mut writer, &ReplicationRequest::Round(build_offer(&parts, options)))
            .await?;
        let remote_listings: Vec<SnapshotListing> = messages::read_reply(&mut reader).await?;
        if remote_listings.len() != parts.len() {
            return Err(io::Error::other("the other node answered for other parts"));
        }
        for (part, remote_listing) in parts.iter().zip(&remote_listings) {
            check_not_outdated(part, remote_listing)?;
        }
        for link in outgoing_parts.iter().filter_map(|part| part.link.as_ref()) {
            lock(&link.status).comparison_deadline = None;
        }
        let parents = parts.iter().zip(&remote_listings).map(|(part, remote_listing)| {
            newest_common_snapshot(&part.listing, remote_listing)
                .filter(|_| !part.base.needs_full_send())
        });
        let parents: Vec<Option<SnapshotId>> = parents.collect();
        let listings = parts.iter().map(|part| &part.listing).chain(&remote_listings);
        let newest = listings.flat_map(|listing| listing.rounds.keys()).max();
        let round = options.existing_round.map_or_else(|| next_round(*newest.unwrap_or(&0)), Ok)?;
        for (part, parent) in parts.iter().zip(&parents) {
            part.base.start_round(*parent, round, part.space);
            self.prune(&part.subvolumes).await;
        }

        let is_full_send =
            parents.iter().any(|parent| !matches!(parent, Some(SnapshotId::Round(_))));
        let mut permits = Vec::new();
        for (pool, is_needed) in
            [(&self.full_send_permits, is_full_send), (&self.round_permits, true)]
        {
            if is_needed && !options.urgent {
                permits.push(pool.acquire().await);
            }
        }
        let as_of = PastInstant::now();
        if options.existing_round.is_none() {
            let copies: Vec<CopySubvolumes> =
                parts.iter().map(|mounted| mounted.subvolumes.clone()).collect();
            self.snapshot_group(&copies, round).await?;
        }
        for (index, (part, remote_listing)) in parts.iter().zip(&remote_listings).enumerate() {
            let mut parent = parents[index];
            for id in missing_snapshots(&part.listing, remote_listing, round) {
                // If the nodes have no round in common, the first stream is announced as a full send. The secondary
                // then reserves space for all data, which covers the later streams too.
                let is_full_stream =
                    parent == parents[index] && !matches!(parent, Some(SnapshotId::Round(_)));
                let step =
                    RoundStep::SendSnapshot { part: index, name: id, is_full_send: is_full_stream };
                messages::write(&mut writer, &step).await?;
                let sent = self
                    .send_snapshot(&part.subvolumes, id, parent, &mut reader, &mut writer)
                    .await;
                sent.inspect_err(|error| part.base.record_failure(error))?;
                parent = Some(id);
            }
        }
        messages::write(&mut writer, &RoundStep::Commit { round, age_ms: as_of.age_ms() }).await?;
        messages::read_reply::<()>(&mut reader).await?;
        for part in &parts {
            part.base.confirm_round(part.space);
            self.prune(&part.subvolumes).await;
        }
        Ok(RoundResult { round, as_of, snapshots })
    }

    /// Mounts and lists a part. A missing image is never created, because an empty one would replace the data on the
    /// secondary.
    async fn mount_part<'a>(
        &self,
        outgoing: &'a OutgoingPart,
        base: &'a IncrementalBase,
    ) -> io::Result<MountedPart<'a>> {
        let mount_ref = Arc::new(
            self.volumes.mount_refs.acquire(outgoing.copy_dir.clone(), outgoing.operation_id),
        );
        let (file_systems, ref_clone) = (self.volumes.node.file_systems.clone(), mount_ref.clone());
        let format = StorageFormat { size_bytes: outgoing.size_bytes, btrfs: true };
        let space = blocking(move || {
            let copy_dir = ref_clone.copy_dir();
            let lost_error = |reason| {
                io::Error::other(DataLostError {
                    copy_dir: copy_dir.to_owned(),
                    loss: DataLoss::Unreadable,
                    reason,
                })
            };
            let missing_reason =
                |path: &Path| format!("its data is missing: {} is not there", path.display());
            match file_systems.kind(copy_dir)? {
                Some(FileSystemKind::Btrfs) => {}
                Some(FileSystemKind::Ext4) => {
                    return Err(io::Error::other("its data is not on btrfs"));
                }
                None => return Err(lost_error(missing_reason(&image_files::image_path(copy_dir)))),
            }
            let data = image_files::open(&file_systems, &ref_clone, format)?;
            if !data.try_exists()? {
                return Err(io::Error::other(missing_reason(&data)));
            }
            file_systems.sync(copy_dir).map_err(|error| match error.raw_os_error() {
                Some(libc::EIO) => lost_error(format!("writing its data to the disk: {error}")),
                _ => error,
            })?;
            file_systems.space(copy_dir)
        });
        let mut space = space.await?;
        let subvolumes = self.volumes.subvolumes(&outgoing.copy_dir);
        // The task may overwrite all blocks of the next snapshot, so deleted rounds must have freed theirs by then.
        if space.is_nearly_full() && lock(&self.pruned).contains(&outgoing.copy_dir) {
            let owned = subvolumes.clone();
            space = blocking(move || owned.reclaim_space().and_then(|()| owned.space())).await?;
        }
        let listing = self.transport.list(&outgoing.copy_dir).await?;
        if let Some(nested) = &listing.nested {
            return Err(io::Error::other(format!(
                "`{nested}` in it is a btrfs subvolume, which copies would leave out: replace it by a directory"
            )));
        }
        Ok(MountedPart { outgoing, base, subvolumes, listing, space, _mount_ref: mount_ref })
    }

    /// Streams one snapshot. The reply is read concurrently, because the secondary may refuse the stream at any point.
    async fn send_snapshot(
        &self,
        subvolumes: &CopySubvolumes,
        id: SnapshotId,
        parent: Option<SnapshotId>,
        reader: &mut DynBufReader<'_>,
        mut writer: &mut DynWriter<'_>,
    ) -> io::Result<()> {
        let (snapshot, parent) =
            (id.path(subvolumes), parent.map(|parent| parent.path(subvolumes)));
        let (mut pipe_writer, mut pipe_reader) = tokio::io::duplex(MAX_FRAME_BYTES);
        let produce = async move {
            self.transport.send(&snapshot, parent.as_deref(), &mut pipe_writer).await
        };
        let transmit = async {
            tokio::try_join!(biased; produce, frames::encode(&mut pipe_reader, &mut writer))?;
            messages::write_end_marker(writer).await
        };
        tokio::try_join!(biased; messages::read_reply::<()>(reader), transmit).map(drop)
    }
}

/// Returns the round that the secondary has confirmed for all parts, if no part has changed since that round.
fn unchanged_round(parts: &[MountedPart<'_>]) -> Option<u64> {
    let round = parts.first()?.outgoing.confirmed_round()?.round;
    let is_unchanged = |MountedPart { outgoing, listing, .. }: &MountedPart<'_>| {
        let current = ConfirmedRound { round, snapshots: listing.snapshots.clone() };
        outgoing.confirmed_round() == Some(current) && listing.unchanged_since.contains(&round)
    };
    parts.iter().all(is_unchanged).then_some(round)
}

/// Keeps a disk that was restored from a provider's backup from overwriting the newer data on the secondary. A copy without
/// any round proves nothing, because its rounds may have been deleted to free space.
fn check_not_outdated(part: &MountedPart<'_>, remote: &SnapshotListing) -> io::Result<()> {
    let newest = part.listing.rounds.keys().next_back();
    if part.outgoing.may_be_outdated
        && newest.is_some()
        && newest < remote.rounds.keys().next_back()
    {
        return Err(io::Error::other(DataLostError {
            copy_dir: part.outgoing.copy_dir.clone(),
            loss: DataLoss::Outdated,
            reason: "the disk of its primary was restored from an older snapshot, and the second copy is newer"
                .into(),
        }));
    }
    Ok(())
}

fn build_offer(parts: &[MountedPart<'_>], options: RoundOptions) -> RoundOffer {
    let offered = parts.iter().map(|part| OfferedPart {
        operation_id: part.outgoing.operation_id,
        to: part.outgoing.to.clone(),
        used_bytes: part.space.size_bytes.saturating_sub(part.space.free_bytes),
        snapshots: part.listing.snapshots.clone(),
    });
    RoundOffer { parts: offered.collect(), is_move: options.is_move, urgent: options.urgent }
}

/// Returns the newest snapshot that both nodes have.
fn newest_common_snapshot(local: &SnapshotListing, remote: &SnapshotListing) -> Option<SnapshotId> {
    let newest = |local: &BTreeMap<u64, String>, remote: &BTreeMap<u64, String>| {
        let both = local.iter().rfind(|(number, identity)| remote.get(number) == Some(identity));
        both.map(|(number, _)| *number)
    };
    let round = newest(&local.rounds, &remote.rounds).map(SnapshotId::Round);
    round.or_else(|| newest(&local.snapshots, &remote.snapshots).map(SnapshotId::Snapshot))
}

/// Returns the snapshots that the secondary lacks, oldest first, so that each differs little from its predecessor.
fn missing_snapshots(
    local: &SnapshotListing,
    remote: &SnapshotListing,
    round: u64,
) -> Vec<SnapshotId> {
    let snapshots = local
        .snapshots
        .iter()
        .filter(|(number, identity)| remote.snapshots.get(number) != Some(identity));
    let round = (!remote.rounds.contains_key(&round)).then_some(SnapshotId::Round(round));
    snapshots.map(|(number, _)| SnapshotId::Snapshot(*number)).chain(round).collect()
}
