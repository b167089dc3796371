//! Moves of parts on btrfs: rounds while the task runs, until they are short, and one more after its end.
//!
//! A move to the second copy is made of that copy's own rounds, so it stays fit to take over throughout. In a move
//! elsewhere the second copy gets the last round too, which the new home then has in common with it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use cluster_pb::dispatcher::v1 as pb;
use tokio::io::BufReader;
use tokio::time::{Instant, sleep, timeout};

use super::round::{Parcel, Purpose};
use super::{RETRY, Shipment, Shipper};
use crate::orders::named;
use crate::replication::protocol::Peer;
use crate::replication::protocol::messages::{self, Call};
use crate::storage::file_systems::Form;
use crate::storage::image_files;
use crate::unwind::blocking;

/// After a round of less than this, or after so many, the task may stop.
const SHORT: Duration = Duration::from_secs(2);
const ROUNDS_MAX: usize = 5;
const TRIES: usize = 3;
/// A stopped task waits so long for a second copy that it does not move to.
const ASIDE: Duration = Duration::from_secs(2);

impl Shipper {
    /// Returns when all of it is on the other node's disk. Safe to stop waiting for.
    pub async fn carry(&self, item: &pb::SendPart) -> io::Result<()> {
        let parcel = Parcel {
            ticket: item.ticket,
            folder: self.volumes.node.data.part(&named(&item.from)?),
            to: named(&item.to)?,
            size_bytes: item.size_bytes,
            second: None,
        };
        let pb::SendPart { node_id, address, mesh_port, .. } = item.clone();
        let peer = Peer { node_id, address, mesh_port };
        if item.last {
            self.volumes.holds.idle(&parcel.folder).await;
        }
        if !item.written {
            self.make_empty(&parcel).await?;
        }
        if item.last {
            return self.carry_rest(&peer, &parcel).await;
        }
        let mut connection = BufReader::new(self.dialer.connect(&peer).await?);
        let images = Call::Images { ticket: parcel.ticket, to: parcel.to.clone() };
        messages::write(&mut connection, &images).await?;
        messages::reply::<()>(&mut connection).await?;
        drop(connection);
        let mut before = Duration::MAX;
        for _ in 0..ROUNDS_MAX {
            let begun = Instant::now();
            with_retries(|| self.carry_more(&peer, &parcel)).await?;
            if begun.elapsed() < SHORT || begun.elapsed() >= before {
                break;
            }
            before = begun.elapsed();
        }
        Ok(())
    }

    async fn carry_more(&self, peer: &Peer, parcel: &Parcel) -> io::Result<()> {
        match self.shipment_of(parcel).filter(|second| second.to == parcel.to) {
            Some(second) => {
                let (group, is_complete) = self.group_of(&second);
                self.ship(&group, is_complete, false).await.map(drop)
            }
            None => {
                let purpose = Purpose { moves: true, urgent: false, round: None };
                self.round(peer, std::slice::from_ref(parcel), purpose).await.map(drop)
            }
        }
    }

    async fn carry_rest(&self, peer: &Peer, parcel: &Parcel) -> io::Result<()> {
        let mut round = None;
        if let Some(second) = self.shipment_of(parcel) {
            let (group, is_complete) = self.group_of(&second);
            let ship = self.ship(&group, is_complete, true);
            // It may fail: a partner may have moved already.
            let shipped = match second.to == parcel.to {
                true => Some(ship.await),
                false => timeout(ASIDE, ship).await.ok(),
            };
            round = shipped.and_then(Result::ok).map(|delivered| delivered.round);
        }
        let parcels = std::slice::from_ref(parcel);
        let purpose = |round| Purpose { moves: true, urgent: true, round };
        with_retries(|| self.round(peer, parcels, purpose(round.take()))).await.map(drop)
    }

    fn shipment_of(&self, parcel: &Parcel) -> Option<Arc<Shipment>> {
        self.all().into_iter().find(|shipment| shipment.folder == parcel.folder)
    }

    /// No task has used it yet, so it goes over empty.
    async fn make_empty(&self, parcel: &Parcel) -> io::Result<()> {
        let claim = self.volumes.claims.claim(parcel.folder.clone(), parcel.ticket);
        let file_systems = self.volumes.node.file_systems.clone();
        let form = Form { size_bytes: parcel.size_bytes, btrfs: true };
        blocking(move || image_files::make_empty(&image_files::open(&file_systems, &claim, form)?))
            .await
    }
}

/// Retries a round, because a snapshot may be deleted while it is sent.
pub(super) async fn with_retries<T, F: Future<Output = io::Result<T>>>(
    mut work: impl FnMut() -> F,
) -> io::Result<T> {
    for _ in 1..TRIES {
        match work().await {
            Ok(done) => return Ok(done),
            Err(error) => tracing::debug!(%error, "retrying a round"),
        }
        sleep(RETRY).await;
    }
    work().await
}
