//! Heartbeats from the primary to the secondary. Each heartbeat carries the copy's status, and responses for leased
//! copies renew the lease. Heartbeats use their own connection, so they never queue behind data.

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
        let mut cached = None;
        loop {
            let (started, sent) = (Instant::now(), BootInstant::now());
            let request = build_heartbeat(link);
            let response =
                timeout(HEARTBEAT_TIMEOUT, self.send_heartbeat(&mut cached, link.peer(), &request))
                    .await;
            let timed_out = |_| Err(io::Error::other("the other node does not answer"));
            let delay = match response.unwrap_or_else(timed_out) {
                Ok(response) => {
                    self.renew_lease(link, sent);
                    if lock(&link.status).record_heartbeat(request.round, response)
                        && let Some(due) = &mut lock(&link.schedule).due
                    {
                        *due = started;
                    }
                    HEARTBEAT_INTERVAL
                }
                Err(error) => {
                    cached = None;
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

    /// Renews the lease, counting from the newest heartbeat that every secondary of this part with a lease has
    /// acknowledged.
    ///
    /// While this node is disconnected from the managers, they may promote a replacement replica and order it to take
    /// over. Only the secondary that takes over stops responding to heartbeats, so the lease must expire when any one
    /// secondary does not respond.
    fn renew_lease(&self, link: &ReplicationLink, sent: BootInstant) {
        *lock(&link.last_heartbeat) = Some(sent);
        let links = self.leased_links().into_iter().filter(|other| other.from == link.from);
        // `None` is the minimum, so a secondary that has never responded prevents the renewal.
        if let Some(oldest) = links.map(|other| *lock(&other.last_heartbeat)).min().flatten() {
            self.volumes.leases.renew(&link.from, oldest);
        }
    }

    async fn send_heartbeat(
        &self,
        cached: &mut Option<CachedConnection>,
        peer: PeerWorker,
        request: &HeartbeatRequest,
    ) -> io::Result<HeartbeatResponse> {
        let (_, connection) = match cached.take().filter(|(cached_peer, _)| *cached_peer == peer) {
            Some(reusable) => cached.insert(reusable),
            None => {
                let mut connection = BufReader::new(self.dialer.connect(&peer).await?);
                // `Questions` is the protocol's name for a heartbeat stream.
                messages::write(&mut connection, &ReplicationRequest::Questions {}).await?;
                cached.insert((peer, connection))
            }
        };
        messages::write(connection, request).await?;
        messages::read_reply(connection).await
    }
}

fn build_heartbeat(link: &ReplicationLink) -> HeartbeatRequest {
    let status = lock(&link.status);
    HeartbeatRequest {
        ticket: link.ticket,
        to: link.to.clone(),
        round: status.round(),
        age_ms: status.age_ms(),
        late: status.is_late(),
    }
}
