//! Takes one round in: only what the managers announced, and only into a copy that is nobody's data.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::lock;
use cluster_model::volume::PartCopy;
use cluster_pb::dispatcher::v1 as pb;
use futures::future::select_all;
use serde::Serialize;
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;

use super::store::Store;
use super::{Held, Holder, is_named, told_to_hold};
use crate::replication::protocol::messages::{self, FRAME_MAX, Lines, Offer, Offered, Reply, Step};
use crate::replication::protocol::{AsOf, Listing, Name, Writer};
use crate::storage::subvolumes::Shelf;
use crate::unwind::blocking;

/// The other worker may receive its instructions first.
const PATIENCE: Duration = Duration::from_secs(10);

/// A part of an offer, as the managers announced it.
struct Expected {
    size_bytes: u64,
    /// If it is a second copy, which a move may come to as well.
    hold: Option<pb::HoldPart>,
}

struct Part {
    held: Arc<Held>,
    store: Store,
    expected: Expected,
}

impl Holder {
    pub(super) async fn fetch_images(
        &self,
        sender: Option<&str>,
        ticket: u64,
        to: &PartCopy,
        said: &mut Writer<'_>,
    ) -> io::Result<()> {
        let fetch = async {
            let item = self.once_told(|work| told_to_receive(work, sender, ticket, to).cloned());
            for image in item.await?.images {
                self.volumes.node.services.pull_image(&image).await?;
            }
            Ok(())
        };
        pulsing(said, fetch).await?;
        reply(said, ()).await
    }

    pub(super) async fn take_round(
        &self,
        sender: Option<&str>,
        offer: &Offer,
        heard: &mut Lines<'_>,
        said: &mut Writer<'_>,
    ) -> io::Result<()> {
        let expect = |work: &pb::VolumeWork| -> io::Result<Vec<Expected>> {
            offer.parts.iter().map(|part| expected(work, sender, offer.moves, part)).collect()
        };
        let expected = self.once_told(expect).await?;
        let is_twice =
            |(at, part): (usize, &Offered)| offer.parts[..at].iter().any(|it| it.to == part.to);
        if expected.is_empty() || offer.parts.iter().enumerate().any(is_twice) {
            return Err(io::Error::other("an offer must name each of its parts once"));
        }
        let folders = offer.parts.iter().map(|part| self.volumes.node.data.part(&part.to));
        let held: Vec<Arc<Held>> = folders.map(|folder| self.held(&folder)).collect();
        let replaced = select_all(held.iter().map(|held| {
            held.offers.send_modify(|count| *count += 1);
            let mut offers = held.offers.subscribe();
            Box::pin(async move { offers.changed().await })
        }));
        let mut wanted = self.volumes.wanted.subscribe();
        let withdrawn = async { drop(wanted.wait_for(|work| expect(work).is_err()).await) };
        tokio::select! {
            biased;
            () = withdrawn => Err(io::Error::other("the managers no longer want this data here")),
            _ = replaced => Err(io::Error::other("a later round has begun")),
            taken = self.take(offer, held.iter().cloned().zip(expected).collect(), heard, said) => taken,
        }
    }

    async fn once_told<T>(&self, find: impl Fn(&pb::VolumeWork) -> io::Result<T>) -> io::Result<T> {
        let mut wanted = self.volumes.wanted.subscribe();
        drop(timeout(PATIENCE, wanted.wait_for(|work| find(work).is_ok())).await);
        find(&wanted.borrow())
    }

    async fn take(
        &self,
        offer: &Offer,
        expected: Vec<(Arc<Held>, Expected)>,
        heard: &mut Lines<'_>,
        said: &mut Writer<'_>,
    ) -> io::Result<()> {
        let (mut parts, mut listings) = (Vec::new(), Vec::new());
        for ((held, expected), offered) in expected.into_iter().zip(&offer.parts) {
            let (store, listing) = pulsing(said, self.prepare(&held, &expected, offered)).await?;
            parts.push(Part { held, store, expected });
            listings.push(listing);
        }
        reply(said, listings).await?;
        loop {
            let step = pulsing(said, messages::read(heard)).await?;
            match step.ok_or(io::ErrorKind::UnexpectedEof)? {
                Step::Take { part, name, whole } => {
                    let named = parts.get(part).zip(offer.parts.get(part));
                    let (part, offered) = named.ok_or(io::ErrorKind::InvalidData)?;
                    let take = self.take_snapshot(part, offered, name, whole, offer.urgent, heard);
                    pulsing(said, take).await?;
                    reply(said, ()).await?;
                }
                Step::Commit { round, age_ms } => {
                    pulsing(said, self.commit(&parts, round, AsOf::ago(age_ms))).await?;
                    return reply(said, ()).await;
                }
            }
        }
    }

    async fn prepare(
        &self,
        held: &Held,
        expected: &Expected,
        offered: &Offered,
    ) -> io::Result<(Store, Listing)> {
        let store = self.store(held).await;
        self.open(held, &store, expected.size_bytes, expected.hold.as_ref()).await?;
        let mut listing = self.differences.list(store.copy()).await?;
        let is_kept = |number: &u64, it: &String| offered.snapshots.get(number) == Some(it);
        let gone = listing.snapshots.iter().filter(|(number, it)| !is_kept(number, it));
        let gone: Vec<u64> = gone.map(|(number, _)| *number).collect();
        listing.snapshots.retain(|number, it| is_kept(number, it));
        let tidy = move |store: &Store| {
            if store.subvolumes.data().try_exists()? {
                return Err(io::Error::other("that copy is in use as the part itself"));
            }
            gone.iter().try_for_each(|number| store.subvolumes.delete(Shelf::Snapshots, *number))
        };
        store.run(tidy).await?;
        Ok((store, listing))
    }

    async fn take_snapshot(
        &self,
        Part { store, expected, .. }: &Part,
        offered: &Offered,
        name: Name,
        is_whole: bool,
        is_urgent: bool,
        heard: &mut Lines<'_>,
    ) -> io::Result<()> {
        if matches!(name, Name::Snapshot(number) if !offered.snapshots.contains_key(&number)) {
            return Err(io::Error::other("that snapshot was not offered"));
        }
        let mut places = Vec::new();
        for (pool, is_needed) in [(&self.places_for_whole, is_whole), (&self.places, true)] {
            if is_needed && !is_urgent {
                places.push(pool.acquire().await);
            }
        }
        let (is_held, size_bytes) = (expected.hold.is_some(), expected.size_bytes);
        let whole_bytes = is_whole.then_some(offered.used_bytes);
        let make_room = move |store: &Store| {
            store.clear()?;
            // What a move has brought so far protects nobody.
            if is_whole && !is_held {
                store.drop_rounds_but(None)?;
            }
            store.make_room(whole_bytes, size_bytes)
        };
        store.run(make_room).await?;
        let (mut written, mut read) = tokio::io::duplex(FRAME_MAX);
        let unwrap = async move { messages::unwrap(heard, &mut written).await };
        let incoming = store.incoming();
        tokio::try_join!(biased; unwrap, self.differences.receive(&incoming, &mut read))?;
        let finish = move |store: &Store| {
            if !store.has(name)? {
                return Err(io::Error::other(
                    "the stream held another snapshot than was announced",
                ));
            }
            if let Name::Snapshot(_) = name {
                store.sync()?;
                store.place(name)?;
            }
            Ok(())
        };
        store.run(finish).await
    }

    /// All are durable before the first gets its place, which [`Store::settle`] relies on.
    async fn commit(&self, parts: &[Part], round: u64, as_of: AsOf) -> io::Result<()> {
        let stores: Vec<Store> = parts.iter().map(|part| part.store.clone()).collect();
        blocking(move || {
            for store in &stores {
                if !store.has(Name::Round(round))? {
                    return Err(io::Error::other("the round has not arrived"));
                }
                store.sync()?;
            }
            stores.iter().try_for_each(|store| store.place(Name::Round(round)))?;
            for store in &stores {
                store.drop_rounds_but(Some(round))?;
                store.clear()?;
            }
            Ok(())
        })
        .await?;
        for Part { held, expected, .. } in parts {
            let mut known = lock(&held.known);
            known.round = Some(round);
            self.note_age(held, &mut known, expected.hold.as_ref().map(|_| as_of));
            held.changed.notify_one();
        }
        Ok(())
    }
}

fn expected(
    work: &pb::VolumeWork,
    sender: Option<&str>,
    moves: bool,
    Offered { ticket, to, .. }: &Offered,
) -> io::Result<Expected> {
    let size_bytes = match moves {
        true => told_to_receive(work, sender, *ticket, to)?.size_bytes,
        false => told_to_hold(work, sender, *ticket, to)?.size_bytes,
    };
    let hold = work.hold.iter().find(|item| is_named(&item.copy, to));
    if let Some(hold) = hold {
        told_to_hold(work, sender, hold.ticket, to)?;
    }
    Ok(Expected { size_bytes, hold: hold.cloned() })
}

fn told_to_receive<'a>(
    work: &'a pb::VolumeWork,
    sender: Option<&str>,
    ticket: u64,
    to: &PartCopy,
) -> io::Result<&'a pb::ReceivePart> {
    let item = work.receive.iter().find(|item| item.ticket == ticket && is_named(&item.to, to));
    let item = item.filter(|item| sender.is_none_or(|sender| sender == item.from_node_id));
    item.ok_or_else(|| io::Error::other("the managers have not told it to take in this data"))
}

async fn reply<T: Serialize + Sync>(said: &mut Writer<'_>, value: T) -> io::Result<()> {
    messages::write(said, &Reply::Ok(value)).await
}

/// Shows the sender that this end is there, however long the work takes.
async fn pulsing<T>(
    said: &mut Writer<'_>,
    work: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let pulse = async {
        loop {
            tokio::time::sleep(messages::PULSE).await;
            said.write_all(b"\n").await?;
            said.flush().await?;
        }
    };
    tokio::select! {
        biased;
        done = work => done,
        failed = pulse => failed,
    }
}
