//! One round, as its sender makes it: ask what the other node has, make a snapshot, send the difference, and hear
//! that it is durable. Snapshots from before updates that the other node lacks go first.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cluster_daemon::lock;
use cluster_model::volume::PartCopy;
use futures::future::select_all;
use tokio::io::BufReader;

use super::bases::Base;
use super::{Shipment, Shipper};
use crate::replication::protocol::messages::{self, Call, FRAME_MAX, Lines, Offer, Offered, Step};
use crate::replication::protocol::{AsOf, Listing, Name, Peer, Writer, next_round};
use crate::storage::file_systems::{Form, Kind, Space};
use crate::storage::image_files;
use crate::storage::mount_refs::Claim;
use crate::storage::subvolumes::Subvolumes;
use crate::transfer::frames;
use crate::unwind::blocking;

/// A part in a round.
pub(super) struct Parcel {
    pub ticket: u64,
    pub folder: PathBuf,
    pub to: PartCopy,
    pub size_bytes: u64,
    /// If the part is still as this second copy has it, nothing needs to be sent or said.
    pub second: Option<Arc<Shipment>>,
}

impl Parcel {
    fn confirmed(&self) -> Option<Confirmed> {
        lock(&self.second.as_ref()?.standing).confirmed.clone()
    }
}

/// What the other node has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Confirmed {
    pub round: u64,
    snapshots: BTreeMap<u64, String>,
}

#[derive(Clone, Copy)]
pub struct Purpose {
    /// As in [`Offer`].
    pub moves: bool,
    pub urgent: bool,
    /// This one is sent, instead of a new one.
    pub round: Option<u64>,
}

pub struct Delivered {
    pub round: u64,
    /// It has all that was written until then.
    pub as_of: AsOf,
    snapshots: Vec<BTreeMap<u64, String>>,
}

impl Delivered {
    pub fn confirmed(&self, parcel: usize) -> Confirmed {
        let snapshots = self.snapshots.get(parcel).cloned().unwrap_or_default();
        Confirmed { round: self.round, snapshots }
    }
}

/// The home has no usable data of this copy.
#[derive(Debug, thiserror::Error)]
#[error("{problem}")]
struct Lost {
    copy: PathBuf,
    problem: String,
}

pub fn is_lost(error: &io::Error, copy: &Path) -> bool {
    let lost = error.get_ref().and_then(|inner| inner.downcast_ref::<Lost>());
    lost.is_some_and(|lost| lost.copy == copy)
}

/// A parcel whose copy is open.
struct Loaded<'a> {
    parcel: &'a Parcel,
    base: &'a Base,
    subvolumes: Subvolumes,
    listing: Listing,
    space: Space,
    _claim: Arc<Claim>,
}

impl Shipper {
    /// Safe to stop waiting for.
    pub(super) async fn round(
        &self,
        peer: &Peer,
        parcels: &[Parcel],
        purpose: Purpose,
    ) -> io::Result<Delivered> {
        let bases: Vec<Arc<Base>> = parcels.iter().map(|parcel| self.bases.of(parcel)).collect();
        let mut turns = Vec::new();
        for base in &bases {
            turns.push(base.turn.lock().await);
        }
        let crowded = select_all(bases.iter().map(|base| Box::pin(base.crowded(purpose.moves))));
        tokio::select! {
            biased;
            (error, ..) = crowded => Err(error),
            delivered = self.deliver(peer, parcels, &bases, purpose) => delivered,
        }
    }

    async fn deliver(
        &self,
        peer: &Peer,
        parcels: &[Parcel],
        bases: &[Arc<Base>],
        purpose: Purpose,
    ) -> io::Result<Delivered> {
        let as_of = AsOf::now();
        let mut parts = Vec::new();
        for (parcel, base) in parcels.iter().zip(bases) {
            parts.push(self.load(parcel, base).await?);
        }
        let snapshots = parts.iter().map(|part| part.listing.snapshots.clone()).collect();
        if let Some(round) = unchanged_since(&parts) {
            return Ok(Delivered { round, as_of, snapshots });
        }

        let (heard, mut said) = tokio::io::split(self.dialer.connect(peer).await?);
        let mut heard = BufReader::new(heard);
        messages::write(&mut said, &Call::Round(offer(&parts, purpose))).await?;
        let theirs: Vec<Listing> = messages::reply(&mut heard).await?;
        if theirs.len() != parts.len() {
            return Err(io::Error::other("the other node answered for other parts"));
        }
        let parents = parts
            .iter()
            .zip(&theirs)
            .map(|(part, has)| common(&part.listing, has).filter(|_| !part.base.needs_whole()));
        let parents: Vec<Option<Name>> = parents.collect();
        let listings = parts.iter().map(|part| &part.listing).chain(&theirs);
        let newest = listings.flat_map(|listing| listing.rounds.keys()).max();
        let round = purpose.round.map_or_else(|| next_round(*newest.unwrap_or(&0)), Ok)?;
        for (part, parent) in parts.iter().zip(&parents) {
            part.base.begin(*parent, round, part.space);
            self.prune(&part.subvolumes).await;
        }

        let is_whole = parents.iter().any(|parent| !matches!(parent, Some(Name::Round(_))));
        let mut places = Vec::new();
        for (pool, is_needed) in [(&self.places_for_whole, is_whole), (&self.places, true)] {
            if is_needed && !purpose.urgent {
                places.push(pool.acquire().await);
            }
        }
        let as_of = AsOf::now();
        if purpose.round.is_none() {
            let copies: Vec<Subvolumes> = parts.iter().map(|it| it.subvolumes.clone()).collect();
            self.snapshot(&copies, round).await?;
        }
        for (place, (part, has)) in parts.iter().zip(&theirs).enumerate() {
            let mut parent = parents[place];
            for name in lacking(&part.listing, has, round) {
                // The first stream makes room for the later ones too.
                let whole = parent == parents[place] && !matches!(parent, Some(Name::Round(_)));
                let step = Step::Take { part: place, name, whole };
                messages::write(&mut said, &step).await?;
                let sent = self.send(&part.subvolumes, name, parent, &mut heard, &mut said).await;
                sent.inspect_err(|error| part.base.note_failure(error))?;
                parent = Some(name);
            }
        }
        messages::write(&mut said, &Step::Commit { round, age_ms: as_of.age_ms() }).await?;
        messages::reply::<()>(&mut heard).await?;
        for part in &parts {
            part.base.advance(part.space);
            self.prune(&part.subvolumes).await;
        }
        Ok(Delivered { round, as_of, snapshots })
    }

    /// Never makes an image: an empty one would take the place of the data on the other node.
    async fn load<'a>(&self, parcel: &'a Parcel, base: &'a Base) -> io::Result<Loaded<'a>> {
        let claim = Arc::new(self.volumes.claims.claim(parcel.folder.clone(), parcel.ticket));
        let (file_systems, own) = (self.volumes.node.file_systems.clone(), claim.clone());
        let form = Form { size_bytes: parcel.size_bytes, btrfs: true };
        let space = blocking(move || {
            let copy = own.copy();
            let lost = |problem| io::Error::other(Lost { copy: copy.to_owned(), problem });
            let missing =
                |path: &Path| format!("its data is missing: {} is not there", path.display());
            match file_systems.kind(copy)? {
                Some(Kind::Btrfs) => {}
                Some(Kind::Ext4) => return Err(io::Error::other("its data is not on btrfs")),
                None => return Err(lost(missing(&image_files::image(copy)))),
            }
            let data = image_files::open(&file_systems, &own, form)?;
            if !data.try_exists()? {
                return Err(io::Error::other(missing(&data)));
            }
            file_systems.sync(copy).map_err(|error| match error.raw_os_error() {
                Some(libc::EIO) => lost(format!("writing its data to the disk: {error}")),
                _ => error,
            })?;
            file_systems.space(copy)
        });
        let space = space.await?;
        let listing = self.differences.list(&parcel.folder).await?;
        if let Some(nested) = &listing.nested {
            return Err(io::Error::other(format!(
                "`{nested}` in it is a btrfs subvolume, which copies would leave out: replace it by a folder"
            )));
        }
        let subvolumes = self.volumes.subvolumes(&parcel.folder);
        Ok(Loaded { parcel, base, subvolumes, listing, space, _claim: claim })
    }

    /// Listens meanwhile, as the other node may refuse at any point.
    async fn send(
        &self,
        copy: &Subvolumes,
        name: Name,
        parent: Option<Name>,
        heard: &mut Lines<'_>,
        mut said: &mut Writer<'_>,
    ) -> io::Result<()> {
        let (snapshot, parent) = (name.path(copy), parent.map(|parent| parent.path(copy)));
        let (mut made, mut read) = tokio::io::duplex(FRAME_MAX);
        let make =
            async move { self.differences.send(&snapshot, parent.as_deref(), &mut made).await };
        let say = async {
            tokio::try_join!(biased; make, frames::wrap(&mut read, &mut said))?;
            messages::end_frames(said).await
        };
        tokio::try_join!(biased; messages::reply::<()>(heard), say).map(drop)
    }
}

/// The round that the other node has of all of them, if none was changed since.
fn unchanged_since(parts: &[Loaded<'_>]) -> Option<u64> {
    let round = parts.first()?.parcel.confirmed()?.round;
    let is_unchanged = |Loaded { parcel, listing, .. }: &Loaded<'_>| {
        let now = Confirmed { round, snapshots: listing.snapshots.clone() };
        parcel.confirmed() == Some(now) && listing.unchanged_since.contains(&round)
    };
    parts.iter().all(is_unchanged).then_some(round)
}

fn offer(parts: &[Loaded<'_>], purpose: Purpose) -> Offer {
    let offered = parts.iter().map(|part| Offered {
        ticket: part.parcel.ticket,
        to: part.parcel.to.clone(),
        used_bytes: part.space.size_bytes.saturating_sub(part.space.free_bytes),
        snapshots: part.listing.snapshots.clone(),
    });
    Offer { parts: offered.collect(), moves: purpose.moves, urgent: purpose.urgent }
}

/// The newest snapshot that both have.
fn common(ours: &Listing, theirs: &Listing) -> Option<Name> {
    let newest = |ours: &BTreeMap<u64, String>, theirs: &BTreeMap<u64, String>| {
        let both = ours.iter().rfind(|(number, identity)| theirs.get(number) == Some(identity));
        both.map(|(number, _)| *number)
    };
    let round = newest(&ours.rounds, &theirs.rounds).map(Name::Round);
    round.or_else(|| newest(&ours.snapshots, &theirs.snapshots).map(Name::Snapshot))
}

/// The oldest first, so that each differs little from the one before.
fn lacking(ours: &Listing, theirs: &Listing, round: u64) -> Vec<Name> {
    let snapshots = ours.snapshots.iter().filter(|(at, it)| theirs.snapshots.get(at) != Some(it));
    let round = (!theirs.rounds.contains_key(&round)).then_some(Name::Round(round));
    snapshots.map(|(number, _)| Name::Snapshot(*number)).chain(round).collect()
}
