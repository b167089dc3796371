//! Copies the data of volumes with rsync, between nodes or between two directories on one node.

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
use crate::volumes::LocalVolumes;

/// Transfers the data of a part (one instance of a volume) to the destination that the managers ordered.
#[async_trait]
pub trait PartSender: Send + Sync {
    /// Returns when all data is on the destination's disk. Cancel-safe.
    async fn send_part(
        &self,
        volumes: &LocalVolumes,
        order: &pb::SendPart,
    ) -> Result<(), TransferError>;
}
