//! Moves a btrfs part (volume instance) to another node. Rounds (incremental snapshots) are sent while the task runs,
//! until a round finishes quickly. One more is sent after the task has stopped.
//!
//! A move to the node of the second copy (the replica) uses that copy's regular rounds, so the copy can take over at
//! any time. In a move to another node, the second copy receives the last round too, so that it shares a base snapshot
//! with the new primary.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::lock;
use cluster_pb::dispatcher::v1 as pb;
use tokio::io::BufReader;
use tokio::time::{Instant, sleep, timeout};

use super::round::{OutgoingPart, RoundOptions};
use super::{Primaries, RETRY_DELAY, ReplicationLink};
use crate::orders::decode_required_copy;
use crate::replication::protocol::PeerWorker;
use crate::replication::protocol::messages::{self, ReplicationRequest};
use crate::storage::file_systems::StorageFormat;
use crate::storage::image_files;
use crate::unwind::blocking;

/// The task may be stopped once a round takes less than this, or after [`MAX_PRECOPY_ROUNDS`] rounds.
const SHORT_ROUND_DURATION: Duration = Duration::from_secs(2);
const COMPARISON_POLL_INTERVAL: Duration = Duration::from_millis(200);
const MAX_PRECOPY_ROUNDS: usize = 5;
const MAX_ROUND_ATTEMPTS: usize = 3;
/// Maximum time that a stopped task waits for the last round to a second copy that is not the destination of the move.
const SECOND_COPY_TIMEOUT: Duration = Duration::from_secs(2);

impl Primaries {
    /// Transfers a part, and returns when all data is on the other node's disk. Cancel-safe.
    pub async fn migrate(&self, item: &pb::SendPart) -> io::Result<()> {
        let part = OutgoingPart {
            operation_id: item.ticket,
            copy_dir: self.volumes.node.dirs.copy_dir(&decode_required_copy(&item.from)?),
            to: decode_required_copy(&item.to)?,
            size_bytes: item.size_bytes,
            link: None,
            may_be_outdated: false,
        };
        if let Some(link) = self.find_link(&part) {
            while lock(&link.status).is_unverified() {
                if lock(&link.status).is_outdated() {
                    return Err(io::Error::other(
                        "its second copy is newer, and must take over first",
                    ));
                }
                tokio::time::sleep(COMPARISON_POLL_INTERVAL).await;
            }
        }
        let pb::SendPart { node_id, address, mesh_port, .. } = item.clone();
        let peer = PeerWorker { node_id, address, mesh_port };
        // `item.last` orders the final transfer after the task has stopped. `item.written` is false if no task has used
        // the part.
        if item.last {
            self.volumes.attachments.wait_detached(&part.copy_dir).await;
        }
        if !item.written {
            self.create_empty_part(&part).await?;
        }
        if item.last {
            return self.send_last_round(&peer, &part).await;
        }
        let mut connection = BufReader::new(self.dialer.connect(&peer).await?);
        let pull_images =
            ReplicationRequest::PullImages { operation_id: part.operation_id, to: part.to.clone() };
        messages::write(&mut connection, &pull_images).await?;
        messages::read_reply::<()>(&mut connection).await?;
        drop(connection);
        let mut previous_duration = Duration::MAX;
        for _ in 0..MAX_PRECOPY_ROUNDS {
            let started = Instant::now();
            with_retries(|| self.send_precopy_round(&peer, &part)).await?;
            if started.elapsed() < SHORT_ROUND_DURATION || started.elapsed() >= previous_duration {
                break;
            }
            previous_duration = started.elapsed();
        }
        Ok(())
    }

    async fn send_precopy_round(&self, peer: &PeerWorker, part: &OutgoingPart) -> io::Result<()> {
        match self.find_link(part).filter(|link| link.to == part.to) {
            Some(link) => {
                let (group, is_whole_group) = self.consistency_group(&link);
                self.replicate(&group, is_whole_group, false).await.map(drop)
            }
            None => {
                let options = RoundOptions { is_move: true, urgent: false, existing_round: None };
                self.run_round(peer, std::slice::from_ref(part), options).await.map(drop)
            }
        }
    }

    async fn send_last_round(&self, peer: &PeerWorker, part: &OutgoingPart) -> io::Result<()> {
        let mut existing_round = None;
        if let Some(link) = self.find_link(part) {
            let (group, is_whole_group) = self.consistency_group(&link);
            let replication = self.replicate(&group, is_whole_group, true);
            // A failure is ignored, because another part of the group may have moved already.
            let replicated = if link.to == part.to {
                Some(replication.await)
            } else {
                timeout(SECOND_COPY_TIMEOUT, replication).await.ok()
            };
            existing_round = replicated.and_then(Result::ok).map(|result| result.round);
        }
        let parts = std::slice::from_ref(part);
        let options = |round| RoundOptions { is_move: true, urgent: true, existing_round: round };
        with_retries(|| self.run_round(peer, parts, options(existing_round.take()))).await.map(drop)
    }

    fn find_link(&self, part: &OutgoingPart) -> Option<Arc<ReplicationLink>> {
        self.all_links().into_iter().find(|link| link.copy_dir == part.copy_dir)
    }

    /// Creates an empty copy to transfer, for a part that no task has used yet.
    async fn create_empty_part(&self, part: &OutgoingPart) -> io::Result<()> {
        let mount_ref = self.volumes.mount_refs.acquire(part.copy_dir.clone(), part.operation_id);
        let file_systems = self.volumes.node.file_systems.clone();
        let format = StorageFormat { size_bytes: part.size_bytes, btrfs: true };
        blocking(move || {
            image_files::ensure_data_dir(&image_files::open(&file_systems, &mount_ref, format)?)
        })
        .await
    }
}

/// Retries a round, because a snapshot may be deleted while it is sent.
pub(super) async fn with_retries<T, F: Future<Output = io::Result<T>>>(
    mut attempt: impl FnMut() -> F,
) -> io::Result<T> {
    for _ in 1..MAX_ROUND_ATTEMPTS {
        match attempt().await {
            Ok(value) => return Ok(value),
            Err(error) => tracing::debug!(%error, "retrying a round"),
        }
        sleep(RETRY_DELAY).await;
    }
    attempt().await
}
