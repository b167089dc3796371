//! Copies the data of volumes with rsync, between nodes or between two copies on one node.

pub(crate) mod frames;
pub(crate) mod mtime;
pub mod pipe;
pub(crate) mod receiver;
pub(crate) mod rsync;
pub mod sandbox;
pub mod sender;

use async_trait::async_trait;
use cluster_pb::dispatcher::v1 as pb;

use crate::error::TransferError;
use crate::volumes::Volumes;

/// Brings data where the managers want it.
#[async_trait]
pub trait Carrier: Send + Sync {
    /// Returns when all of it is on the other node's disk. Safe to stop waiting for.
    async fn carry(&self, volumes: &Volumes, item: &pb::SendPart) -> Result<(), TransferError>;
}
