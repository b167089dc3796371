//! Heartbeats from the primary to the secondary. Each heartbeat carries the status of the copy (the volume's replica).
//! If the volume has a [lease](crate::replication::lease), which its tasks need in order to run, each response renews
//! it. Heartbeats use their own connection, so they never queue behind data.

use std::io;
use std::time::Duration;

use cluster_daemon::{error_chain, lock};
use cluster_runtime::lease::BootInstant;
use tokio::io::BufReader;
use tokio::time::{Instant, sleep_until, timeout};

use super::{Primaries, RETRY_DELAY, ReplicationLink};
use crate::replication::protocol::messages::{
    self, HeartbeatRequest, HeartbeatResponse, ReplicationRequest,
};
use crate::replication::protocol::{PeerConnection, PeerWorker};

/// With this interval and timeout, a lease survives one heartbeat that times out, and several that are refused.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(4);
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(4);

type CachedConnection = (PeerWorker, BufReader<Box<dyn PeerConnection>>);

impl Primaries {
    /// Sends heartbeats to the secondary. Never returns.
    pub(super) async fn run_heartbeats(&self, link: &ReplicationLink) {
        let mut connection_cache = None;
        loop {
            let (started, sent_at) = (Instant::now(), BootInstant::now());
            let request = build_heartbeat(link);
            let response = timeout(
                HEARTBEAT_TIMEOUT,
                self.send_heartbeat(&mut connection_cache, link.peer(), &request),
            )
            .await;
            let timed_out = |_| Err(io::Error::other("the other node does not answer"));
            let delay = match response.unwrap_or_else(timed_out) {
                Ok(response) => {
                    self.renew_lease(link, sent_at);
                    if lock(&link.status).record_heartbeat(request.round, response)
                        && let Some(due) = &mut lock(&link.schedule).due
                    {
                        *due = started;
                    }
                    HEARTBEAT_INTERVAL
                }
                Err(error) => {
                    connection_cache = None;
                    lock(&link.status).record_heartbeat_failure(error_chain(&error));
                    RETRY_DELAY
                }
            };
            tokio::select! {
                biased;
                () = link.status_changed.notified() => {}
                () = sleep_until(started + delay) => {}
            }
        }
    }

    /// Renews the lease. The volume may have several secondaries with a lease, so the lease counts from the newest
    /// heartbeat that all of them have acknowledged.
    ///
    /// While this node is disconnected from the managers, they may promote a replacement replica and order it to take
    /// over. Only the secondary that takes over stops responding to heartbeats, so the lease must expire when any one
    /// secondary does not respond.
    fn renew_lease(&self, link: &ReplicationLink, sent_at: BootInstant) {
        *lock(&link.last_heartbeat) = Some(sent_at);
        let links = self.leased_links().into_iter().filter(|other| other.from == link.from);
        // `None` is the minimum, so a secondary that has never responded prevents the renewal.
        if let Some(oldest) = links.map(|other| *lock(&other.last_heartbeat)).min().flatten() {
            self.volumes.leases.renew(&link.from, oldest);
        }
    }

    async fn send_heartbeat(
        &self,
        connection_cache: &mut Option<CachedConnection>,
        peer: PeerWorker,
        request: &HeartbeatRequest,
    ) -> io::Result<HeartbeatResponse> {
        let (_, connection) =
            match connection_cache.take().filter(|(cached_peer, _)| *cached_peer == peer) {
                Some(reusable) => connection_cache.insert(reusable),
                None => {
                    let mut connection = BufReader::new(self.dialer.connect(&peer).await?);
                    messages::write(&mut connection, &ReplicationRequest::Heartbeats {}).await?;
                    connection_cache.insert((peer, connection))
                }
            };
        messages::write(connection, request).await?;
        messages::read_reply(connection).await
    }
}

fn build_heartbeat(link: &ReplicationLink) -> HeartbeatRequest {
    let status = lock(&link.status);
    HeartbeatRequest {
        operation_id: link.operation_id,
        to: link.to.clone(),
        round: status.round(),
        age_ms: status.age_ms(),
        late: status.is_late(),
    }
}
