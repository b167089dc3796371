//! Second copies and moves by differences, put together: this node as a home ([`super::shipping`]) and as the other
//! node ([`super::holding`]), and what the managers are to hear of both.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use cluster_daemon::{chain, lock};
use cluster_pb::dispatcher::v1 as pb;

use super::holding::Holder;
use super::receiving::Opened;
use super::rounds::{AsOf, Connection, Dialer, Differences};
use super::shipping::Shipper;
use super::work::Carrier;
use super::{Volumes, receiving};

pub struct Copies {
    shipper: Arc<Shipper>,
    holder: Arc<Holder>,
}

impl Copies {
    pub fn new(
        volumes: Arc<Volumes>,
        differences: Arc<dyn Differences>,
        dialer: Arc<dyn Dialer>,
    ) -> Arc<Self> {
        let holder = Arc::new(Holder::new(volumes.clone(), differences.clone()));
        Arc::new(Self { shipper: Arc::new(Shipper::new(volumes, differences, dialer)), holder })
    }

    /// Does what is wanted. Does not end.
    pub async fn run(self: Arc<Self>) {
        tokio::join!(self.shipper.run(), self.holder.run());
    }

    /// Prepares a planned stop of the worker, after which second copies may take over. [`Self::run`] must go on meanwhile.
    pub async fn ship_final_rounds(&self, abort: impl Future<Output = ()>) {
        self.shipper.ship_final_rounds(abort).await;
    }

    /// A connection of another worker.
    pub async fn serve(&self, connection: impl Connection) -> io::Result<()> {
        self.serve_opened(Opened::read(connection).await?).await
    }

    pub(super) async fn serve_opened(&self, opened: Opened<impl Connection>) -> io::Result<()> {
        receiving::serve(&self.holder, opened).await
    }

    /// Moves parts on btrfs by differences, and leaves the rest to `other`.
    pub fn carrier(&self, other: Arc<dyn Carrier>) -> impl Carrier + use<> {
        ByKind { shipper: self.shipper.clone(), other }
    }
}

struct ByKind {
    shipper: Arc<Shipper>,
    other: Arc<dyn Carrier>,
}

#[async_trait]
impl Carrier for ByKind {
    async fn carry(&self, volumes: &Volumes, item: &pb::SendPart) -> Result<(), String> {
        match item.btrfs && item.path.is_empty() && item.node_id != volumes.node.id {
            true => self.shipper.carry(item).await.map_err(|error| chain(&error)),
            false => self.other.carry(volumes, item).await,
        }
    }
}

/// What this node knows of second copies, for the managers.
#[derive(Default)]
pub struct Findings {
    /// By ticket.
    pub(super) shipped: Mutex<BTreeMap<u64, pb::ShippedPart>>,
    /// By ticket.
    pub(super) ready: Mutex<BTreeMap<u64, pb::ReadyPart>>,
    /// Of the copies that are held here.
    pub(super) as_of: Mutex<BTreeMap<PathBuf, AsOf>>,
}

impl Findings {
    /// What the managers ask for and do not know.
    pub fn report(&self, work: &pb::VolumeWork) -> (Vec<pb::ShippedPart>, Vec<pb::ReadyPart>) {
        let (shipped, ready) = (lock(&self.shipped), lock(&self.ready));
        let shipped = work.ship.iter().filter_map(|item| {
            let found = shipped.get(&item.ticket)?;
            is_news(found, &item.known.clone().unwrap_or_default()).then(|| found.clone())
        });
        let ready = work.hold.iter().filter_map(|item| {
            ready.get(&item.ticket).filter(|ready| ready.takeover == item.takeover).cloned()
        });
        (shipped.collect(), ready.collect())
    }

    /// A second copy here has all that was written until so long ago.
    pub fn age_ms(&self, copy: &Path) -> Option<u64> {
        lock(&self.as_of).get(copy).map(|as_of| as_of.age_ms())
    }
}

pub(super) fn is_news(found: &pb::ShippedPart, known: &pb::ShippedPart) -> bool {
    (found.state, &found.trouble, found.home_failed)
        != (known.state, &known.trouble, known.home_failed)
}

#[cfg(test)]
mod tests;
