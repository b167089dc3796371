//! Looks after one second copy: opens it, goes on from an earlier copy, writes down what the home said, and takes over.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::lock;
use cluster_model::mutants::{Mutant, is};
use cluster_model::volume::PartCopy;
use cluster_model::volume::copies::LEASE_OVER_MS;
use cluster_pb::dispatcher::v1 as pb;
use tokio::time::{sleep, sleep_until, timeout};

use super::store::{Note, Store};
use super::{Held, Holder};
use crate::orders::named;
use crate::replication::protocol::AsOf;
use crate::storage::image_files;
use crate::storage::mount_refs::Claim;
use crate::storage::subvolumes::Shelf;
use crate::unwind::{blocking, catch_panic, restart_on_panic};

/// How often a copy that gets no rounds is looked at, and how soon after a failure.
const LOOK: Duration = Duration::from_secs(60);
const RETRY: Duration = Duration::from_secs(2);
/// Before a takeover is reported as impossible.
const TRIES: usize = 3;

impl Holder {
    /// Ends only when it has reported on a takeover. After a panic it starts again.
    pub(super) async fn keep(self: Arc<Self>, item: pb::HoldPart, held: Arc<Held>) {
        // The home passes this on to the managers.
        let report = |error| lock(&held.known).trouble = self.here(&io::Error::other(error));
        restart_on_panic(|| self.keep_once(&item, &held), report).await;
    }

    async fn keep_once(&self, item: &pb::HoldPart, held: &Held) {
        let fetch = async {
            for image in &item.images {
                if let Err(why) = self.volumes.node.services.pull_image(image).await {
                    tracing::info!(image, %why, "an image for a second copy was not fetched");
                }
            }
        };
        match item.takeover {
            0 => drop(tokio::join!(fetch, self.look_after(item, held), self.write_down(held))),
            _ => drop(tokio::join!(fetch, self.take_over(item, held))),
        }
    }

    pub(super) async fn store(&self, held: &Held) -> Store {
        Store {
            _turn: Arc::new(held.turn.clone().lock_owned().await),
            subvolumes: self.volumes.subvolumes(&held.folder),
            file_systems: self.volumes.node.file_systems.clone(),
            claim: Arc::new(self.volumes.claims.claim(held.folder.clone(), 0)),
        }
    }

    /// Makes it if it is not there, and finishes what was cut off.
    pub(super) async fn open(
        &self,
        held: &Held,
        store: &Store,
        size_bytes: u64,
        hold: Option<&pb::HoldPart>,
    ) -> io::Result<()> {
        if let Some(hold) = hold {
            self.go_on(store, hold).await?;
        }
        if self.differences.has_failed(store.copy()).await {
            // A new mount may take writes again.
            store.run(|store| store.file_systems.unmount(store.copy())).await?;
        }
        store.run(move |store| store.mount(size_bytes)).await?;
        let others = self.others(hold, store);
        let read = move |store: &Store| {
            let has_arrivals = store.incoming().read_dir().is_ok_and(|mut it| it.next().is_some());
            let mut mounted = Vec::new();
            for (other, size_bytes) in others.iter().filter(|_| has_arrivals) {
                // One that does not open takes nothing over either.
                let _ = image_files::keep(&*store.file_systems, other, *size_bytes);
                mounted.push(other.copy().to_owned());
            }
            store.settle(&mounted)?;
            Ok((store.subvolumes.newest_whole_round()?, Note::read(store.copy())))
        };
        let (round, note) = store.run(read).await?;
        let mut known = lock(&held.known);
        (known.round, known.trouble) = (round.or(Some(0)), String::new());
        known.is_late.get_or_insert(note.is_late);
        let as_of = known.as_of.or(note.age_ms().map(AsOf::ago));
        self.note_age(held, &mut known, as_of.filter(|_| round.is_some() && hold.is_some()));
        Ok(())
    }

    /// The other copies that are held for the same home, with their sizes.
    fn others(&self, hold: Option<&pb::HoldPart>, store: &Store) -> Vec<(Claim, u64)> {
        let work = self.volumes.wanted.borrow();
        let home = hold.map(|hold| &hold.from_node_id);
        let others = work.hold.iter().filter(|other| Some(&other.from_node_id) == home);
        let others = others.filter_map(|other| {
            let folder = self.volumes.node.data.part(&named(&other.copy).ok()?);
            (folder != store.copy())
                .then(|| (self.volumes.claims.claim(folder, 0), other.size_bytes))
        });
        others.collect()
    }

    /// From the newest earlier copy, unless this one is there.
    async fn go_on(&self, store: &Store, hold: &pb::HoldPart) -> io::Result<()> {
        let copy = named(&hold.copy)?;
        let mut epochs = hold.continues.clone();
        epochs.retain(|epoch| *epoch < copy.epoch);
        epochs.sort_unstable();
        let folder = |epoch| self.volumes.node.data.part(&PartCopy { epoch, ..copy.clone() });
        let folders: Vec<PathBuf> = epochs.into_iter().rev().map(folder).collect();
        let find = move |store: &Store| {
            if store.exists()? {
                return Ok(None);
            }
            for folder in folders {
                if store.file_systems.kind(&folder)?.is_some() {
                    return Ok(Some(folder));
                }
            }
            Ok(None)
        };
        let Some(earlier) = store.run(find).await? else { return Ok(()) };
        // A container that is being stopped writes its last words.
        self.volumes.holds.idle(&earlier).await;
        let claim = self.volumes.claims.claim(earlier, hold.ticket);
        while !claim.is_only() {
            sleep(RETRY / 10).await;
        }
        let set_aside = hold.set_aside;
        store.run(move |store| store.continue_from(&claim, set_aside)).await?;
        tracing::info!(volume = copy.volume, part = %copy.part, set_aside, "an earlier copy becomes the second copy");
        Ok(())
    }

    async fn look_after(&self, item: &pb::HoldPart, held: &Held) {
        loop {
            let looked = async {
                let store = self.store(held).await;
                self.open(held, &store, item.size_bytes, Some(item)).await?;
                let (kept, removed) = (item.asides.clone(), item.removed_asides.clone());
                let tidy = move |store: &Store| {
                    store.subvolumes.prune_asides(&kept, &removed)?;
                    store.subvolumes.space()
                };
                io::Result::Ok((store.run(tidy).await?, store.claim))
            };
            let (space, claim) = match looked.await {
                Ok(found) => found,
                Err(error) => {
                    lock(&held.known).trouble = self.here(&error);
                    sleep(RETRY).await;
                    continue;
                }
            };
            // It may have grown for a whole copy. Rounds go on meanwhile.
            if space.size_bytes - space.free_bytes < item.size_bytes / 4 * 3
                && let Err(error) = self.differences.shrink(&held.folder, item.size_bytes).await
            {
                tracing::debug!(%error, "a second copy keeps more room than its size for now");
            }
            drop(claim);
            sleep(LOOK).await;
        }
    }

    /// Apart from answers, which must not wait for a disk.
    async fn write_down(&self, held: &Held) {
        loop {
            let written = self.write_note(held).await;
            if let Err(error) = &written {
                tracing::debug!(%error, "how a second copy stands was not written down");
            }
            let _ =
                timeout(if written.is_ok() { LOOK } else { RETRY }, held.changed.notified()).await;
        }
    }

    async fn write_note(&self, held: &Held) -> io::Result<()> {
        let note = {
            let known = lock(&held.known);
            // Else it may not be mounted.
            let is_open = known.round.is_some_and(|round| round != 0);
            let Some(is_late) = known.is_late.filter(|_| is_open) else { return Ok(()) };
            Note::new(is_late, known.as_of.map(AsOf::age_ms))
        };
        let claim = self.volumes.claims.claim(held.folder.clone(), 0);
        let copy = self.volumes.subvolumes(&held.folder);
        blocking(move || match copy.list(Shelf::Shipped)?.is_empty() {
            true => Err(io::Error::other("it is not mounted")),
            false => note.write(claim.copy()),
        })
        .await
    }

    async fn take_over(&self, item: &pb::HoldPart, held: &Held) {
        // The home may be down, so only this report can tell the managers of a panic.
        let check = || async {
            let checked = catch_panic(self.check(item, held)).await;
            checked.unwrap_or_else(|error| Err(io::Error::other(error)))
        };
        let mut checked = check().await;
        for _ in 1..TRIES {
            if checked.is_err() {
                sleep(RETRY).await;
                checked = check().await;
            }
        }
        // The last word may have come just before the order.
        let _ = self.write_note(held).await;
        if checked.is_ok() && !item.home_has_stopped && !is(Mutant::TakeoverTooEarly) {
            // The list with the order has come, so no answer follows this one.
            let answered_at = lock(&held.known).answered_at;
            sleep_until(answered_at + Duration::from_millis(LEASE_OVER_MS)).await;
        }
        let ready = pb::ReadyPart {
            takeover: item.takeover,
            copy: item.copy.clone(),
            late: lock(&held.known).is_late.unwrap_or(true),
            error: checked.err().map(|error| self.here(&error)).unwrap_or_default(),
        };
        tracing::info!(copy = %held.folder.display(), late = ready.late, error = ready.error, "a second copy has done its waiting");
        lock(&self.volumes.findings.ready).insert(item.ticket, ready);
        self.volumes.news.notify_one();
    }

    /// Waits for a commit that is under way.
    async fn check(&self, item: &pb::HoldPart, held: &Held) -> io::Result<()> {
        let store = self.store(held).await;
        self.go_on(&store, item).await?;
        if !store.run(Store::exists).await? {
            return Err(io::Error::other("the second copy is missing"));
        }
        self.open(held, &store, item.size_bytes, Some(item)).await?;
        match lock(&held.known).round {
            Some(1..) => Ok(()),
            _ => Err(io::Error::other("the second copy is not whole")),
        }
    }
}
