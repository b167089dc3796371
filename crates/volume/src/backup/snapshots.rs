//! Snapshots before updates: made between two revisions of a service, while the data is at rest, and kept in the image.
//!
//! *Flow*: [`before_start`] runs when the last container has let go of a part, and notes in the image who has it next.
//! [`run`] removes what is too much and finds what to report. *Guarantee*: snapshots give way to the writer, except
//! for the one from before the last update while it holds less than a tenth of the image.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use cluster_daemon::{blocking, date_ms, lock};
use cluster_pb::dispatcher::v1 as pb;
use tokio::sync::Notify;

use crate::orders::{GivenVolume, copy_from_pb};
use crate::storage::file_systems::{Form, Kind};
use crate::storage::subvolumes::{Shelf, SnapshotNote, Subvolumes, Writer};
use crate::volumes::Volumes;

/// How often images with snapshots are asked whether they are nearly full.
const WATCHING: Duration = Duration::from_secs(1);
/// How often all are looked after, if nothing happens.
const KEEPING: Duration = Duration::from_secs(600);
/// A nearly full image that keeps its last snapshot is measured again after this multiple of the time that it took.
const RECHECK_FACTOR: u32 = 20;
/// Services of one part whose revisions are remembered.
const WRITERS_MAX: usize = 16;

/// What the parts on btrfs whose home this is have, by their folders.
#[derive(Default)]
pub struct Snapshots {
    kept: Mutex<BTreeMap<PathBuf, Kept>>,
    made: Notify,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Kept {
    /// The oldest first.
    notes: Vec<SnapshotNote>,
    for_room: bool,
    /// The image is nearly full and keeps its last snapshot, so it is not watched before this time.
    recheck_at: Option<Instant>,
}

impl Kept {
    fn is_known(&self, part: &pb::SizedPart) -> bool {
        self.notes.iter().map(|note| &note.number).eq(&part.known_snapshots)
    }
}

/// Before a task's container starts, with its copies held and claimed. Blocking.
pub fn before_start<'a>(
    volumes: &Volumes,
    writer: &Writer,
    written: impl Iterator<Item = &'a GivenVolume>,
) {
    let at_ms = date_ms();
    for given in written.filter(|given| given.btrfs) {
        let Some(copy) = &given.copy else { continue };
        let subvolumes = volumes.subvolumes(&volumes.node.data.part(copy));
        // Managers may not have said yet how many are kept.
        let keeps_none = |part: &pb::SizedPart| {
            part.snapshots == 0 && folder(volumes, part).as_deref() == Some(subvolumes.copy())
        };
        let is_wanted = !volumes.wanted.borrow().sizes.iter().any(keeps_none);
        let turn = Turn { writer, at_ms, is_wanted, alone: given.alone };
        if let Err(error) = hand_over(&subvolumes, &turn) {
            tracing::warn!(%error, volume = given.name, "a volume has no snapshot from before this revision");
        }
        volumes.snapshots.made.notify_one();
    }
}

/// A container that is about to write a part.
struct Turn<'a> {
    writer: &'a Writer,
    at_ms: u64,
    is_wanted: bool,
    /// No others of its service write meanwhile.
    alone: bool,
}

fn hand_over(subvolumes: &Subvolumes, turn: &Turn<'_>) -> io::Result<()> {
    let _alone = subvolumes.alone()?;
    let data = subvolumes.data();
    let mut history = subvolumes.history(&data)?;
    let is_own = |writer: &Writer| writer.service == turn.writer.service;
    let last = history.writers.iter().find(|writer| is_own(writer)).cloned();
    if last.as_ref() == Some(turn.writer) {
        return Ok(());
    }
    let mut made = Ok(());
    if let Some(of) = last.filter(|_| turn.is_wanted) {
        let (notes, before_revision) = (notes(subvolumes)?, turn.writer.revision);
        // Replicas of both revisions take turns during an update. Only the first snapshot has nothing of the new one.
        let is_same =
            |note: &SnapshotNote| note.of == of && note.before_revision == before_revision;
        if turn.alone || !notes.iter().any(is_same) {
            let newest = notes.last().map_or(0, |note| note.number).max(history.snapshot.number);
            let number = newest.saturating_add(1);
            history.snapshot = SnapshotNote { number, at_ms: turn.at_ms, of, before_revision };
            subvolumes.set_history(&data, &history)?;
            made = subvolumes.snapshot(Shelf::Snapshots, number).map(drop);
        }
    }
    // Also without a snapshot: a later one would be taken for the last revision's data.
    history.writers.retain(|writer| !is_own(writer));
    history.writers.push(turn.writer.clone());
    history.writers.drain(..history.writers.len().saturating_sub(WRITERS_MAX));
    subvolumes.set_history(&data, &history).and(made)
}

fn notes(subvolumes: &Subvolumes) -> io::Result<Vec<SnapshotNote>> {
    let note = |number| {
        let history = subvolumes.history(&subvolumes.path(Shelf::Snapshots, number))?;
        Ok(SnapshotNote { number, ..history.snapshot })
    };
    subvolumes.list(Shelf::Snapshots)?.into_iter().map(note).collect()
}

/// Of each part that has other snapshots than the managers know.
pub(crate) fn report(volumes: &Volumes) -> Vec<pb::KeptSnapshots> {
    let (work, now_ms) = (volumes.wanted.borrow(), date_ms());
    let all = lock(&volumes.snapshots.kept);
    let told = |note: &SnapshotNote| pb::KeptSnapshot {
        number: note.number,
        age_ms: now_ms.saturating_sub(note.at_ms),
        service_id: note.of.service.clone(),
        of_revision: note.of.revision,
        before_revision: note.before_revision,
    };
    let news = work.sizes.iter().filter_map(|part| {
        let kept = all.get(&folder(volumes, part)?).filter(|kept| !kept.is_known(part))?;
        let snapshots = kept.notes.iter().map(told).collect();
        Some(pb::KeptSnapshots { copy: part.copy.clone(), snapshots, for_room: kept.for_room })
    });
    news.collect()
}

/// Does not end.
pub(crate) async fn run(volumes: &Volumes) {
    let mut wanted = volumes.wanted.subscribe();
    loop {
        let work = wanted.borrow_and_update().clone();
        let parts: BTreeMap<PathBuf, &pb::SizedPart> =
            work.sizes.iter().filter_map(|part| Some((folder(volumes, part)?, part))).collect();
        lock(&volumes.snapshots.kept).retain(|copy, _| parts.contains_key(copy));
        for (copy, part) in parts {
            look_after(volumes, copy, part, needed(&work, part)).await;
        }
        tokio::select! {
            biased;
            _ = wanted.changed() => {}
            () = volumes.snapshots.made.notified() => {}
            _ = tokio::time::timeout(KEEPING, one_is_tight(volumes)) => {}
        }
    }
}

async fn look_after(volumes: &Volumes, copy: PathBuf, part: &pb::SizedPart, needed: Vec<u64>) {
    let file_systems = volumes.node.file_systems.clone();
    let (claim, subvolumes) = (volumes.claims.claim(copy.clone(), 0), volumes.subvolumes(&copy));
    let wanted = part.clone();
    let pruned = blocking(move || {
        if file_systems.kind(claim.copy())? != Some(Kind::Btrfs) {
            return Ok(None);
        }
        file_systems.mount(&claim, Form { size_bytes: wanted.size_bytes, btrfs: true })?;
        prune(&subvolumes, &wanted, &needed).map(Some)
    });
    match pruned.await.unwrap_or_else(|error| Err(io::Error::other(error))) {
        Ok(Some(now)) => {
            let mut all = lock(&volumes.snapshots.kept);
            let kept = all.entry(copy).or_default();
            // The reason stays until the managers have heard of it.
            let for_room = now.for_room || kept.for_room && !kept.is_known(part);
            *kept = Kept { for_room, ..now };
            if !kept.is_known(part) {
                volumes.news.notify_one();
            }
        }
        Ok(None) => {}
        Err(error) => {
            tracing::warn!(%error, copy = %copy.display(), "the snapshots of a volume were not looked after");
            lock(&volumes.snapshots.kept).remove(&copy);
        }
    }
}

/// Removes what has had its time, what is too much, and the oldest snapshots while the image is nearly full.
///
/// The last in [`deletion_order`] is the way back from an update that fills the image, so it goes only if that frees
/// enough space. The others are not measured: blocks that they share count as exclusive to none of them.
fn prune(subvolumes: &Subvolumes, part: &pb::SizedPart, needed: &[u64]) -> io::Result<Kept> {
    if subvolumes.prune_asides(&part.asides, &part.removed_asides)? {
        subvolumes.reclaim()?;
    }
    let numbers = subvolumes.list(Shelf::Snapshots)?;
    let surplus = numbers.len().saturating_sub(part.snapshots as usize);
    let numbers = deletion_order(subvolumes, numbers)?;
    let way_back = numbers.last().copied();
    let (mut for_room, mut recheck_at) = (false, None);
    for (place, number) in numbers.into_iter().enumerate() {
        if needed.contains(&number) {
            continue;
        }
        let begun = Instant::now();
        if place >= surplus && !stays_tight(subvolumes)? {
            break;
        }
        if place >= surplus && Some(number) == way_back && !frees_enough(subvolumes, number)? {
            recheck_at = Some(Instant::now() + begun.elapsed() * RECHECK_FACTOR);
            break;
        }
        match subvolumes.delete(Shelf::Snapshots, number) {
            Ok(()) => for_room |= place >= surplus,
            // The kernel refuses while a move sends it.
            Err(error) => {
                tracing::debug!(%error, number, "a snapshot stays for now");
                break;
            }
        }
    }
    if for_room {
        subvolumes.reclaim()?;
    }
    Ok(Kept { notes: notes(subvolumes)?, for_room, recheck_at })
}

/// Orders the snapshots from old to new, except that the one from the start of the last update comes last. If that
/// update was reverted or resumed, the later snapshots contain the changes of its failed revision.
fn deletion_order(subvolumes: &Subvolumes, mut numbers: Vec<u64>) -> io::Result<Vec<u64>> {
    let (mut last_update, mut start) = (None, None);
    for (place, number) in numbers.iter().enumerate().rev() {
        let history = subvolumes.history(&subvolumes.path(Shelf::Snapshots, *number))?;
        let (from, to) = (history.snapshot.of.revision, history.snapshot.before_revision);
        // A restore changes `replaced`, and removes the changes of the attempts before it.
        let update = (history.snapshot.of.service, from.min(to), from.max(to), history.replaced);
        if *last_update.get_or_insert_with(|| update.clone()) != update {
            break;
        }
        if from < to {
            start = Some(place);
        }
    }
    if let Some(start) = start {
        numbers[start..].rotate_left(1);
    }
    Ok(numbers)
}

/// Whether deleting the snapshot would leave even a full image with its reserve. If that is unknown, the writer wins.
fn frees_enough(subvolumes: &Subvolumes, number: u64) -> io::Result<bool> {
    match subvolumes.exclusive_bytes(Shelf::Snapshots, number) {
        Ok(bytes) => Ok(bytes >= subvolumes.space()?.reserve_bytes()),
        Err(error) => {
            tracing::warn!(%error, number, "failed to measure a snapshot");
            Ok(true)
        }
    }
}

/// Also with the room of all that was deleted.
fn stays_tight(subvolumes: &Subvolumes) -> io::Result<bool> {
    if !subvolumes.space()?.is_tight() {
        return Ok(false);
    }
    subvolumes.reclaim()?;
    Ok(subvolumes.space()?.is_tight())
}

/// Returns when an image that has snapshots is nearly full.
async fn one_is_tight(volumes: &Volumes) {
    let watched: Vec<(Subvolumes, Option<Instant>)> = {
        let all = lock(&volumes.snapshots.kept);
        let with_snapshots = all.iter().filter(|(_, kept)| !kept.notes.is_empty());
        with_snapshots.map(|(copy, kept)| (volumes.subvolumes(copy), kept.recheck_at)).collect()
    };
    if watched.is_empty() {
        return std::future::pending().await;
    }
    loop {
        tokio::time::sleep(WATCHING).await;
        let watched = watched.clone();
        let is_tight = |(copy, recheck_at): &(Subvolumes, Option<Instant>)| {
            recheck_at.is_none_or(|at| at <= Instant::now())
                && copy.space().is_ok_and(|space| space.is_tight())
        };
        if blocking(move || watched.iter().any(is_tight)).await.unwrap_or(false) {
            return;
        }
    }
}

/// The snapshots of a part that restores read.
fn needed(work: &pb::VolumeWork, part: &pb::SizedPart) -> Vec<u64> {
    let sources = work.restore.iter().filter_map(|item| match &item.source {
        Some(pb::restore_part::Source::Copy(from)) => Some(from),
        _ => None,
    });
    let own = |from: &&pb::FromCopy| part.copy.iter().any(|copy| from.copies.contains(copy));
    sources.filter(own).map(|from| from.snapshot).collect()
}

fn folder(volumes: &Volumes, part: &pb::SizedPart) -> Option<PathBuf> {
    Some(volumes.node.data.part(&copy_from_pb(part.copy.clone()?).ok()?))
}

#[cfg(test)]
mod tests;
