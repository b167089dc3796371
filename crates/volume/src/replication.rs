//! Second copies and moves by differences, put together: this node as a home ([`primary`]) and as the other
//! node ([`secondary`]), and what the managers are to hear of both.

pub mod findings;
pub mod lease;
mod primary;
pub mod protocol;
mod secondary;

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use cluster_pb::dispatcher::v1 as pb;
use tokio::io::BufReader;

use self::primary::Shipper;
use self::protocol::{Connection, Dialer, Differences, Opened};
use self::secondary::Holder;
use crate::error::TransferError;
use crate::transfer::{Carrier, receiver};
use crate::volumes::Volumes;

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

    pub async fn serve_opened(&self, opened: Opened<impl Connection>) -> io::Result<()> {
        let (sender, line) = (opened.sender.as_deref(), &opened.line);
        let (said, mut answers) = tokio::io::split(opened.stream);
        let mut said = BufReader::new(said);
        match serde_json::from_str(line) {
            Ok(call) => self.holder.serve(sender, call, &mut said, &mut answers).await,
            Err(_) => {
                receiver::serve(&self.holder.volumes, sender, line, &mut said, &mut answers).await
            }
        }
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
    async fn carry(&self, volumes: &Volumes, item: &pb::SendPart) -> Result<(), TransferError> {
        match item.btrfs && item.path.is_empty() && item.node_id != volumes.node.id {
            true => Ok(self.shipper.carry(item).await?),
            false => self.other.carry(volumes, item).await,
        }
    }
}

#[cfg(test)]
mod tests;
