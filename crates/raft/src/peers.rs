//! The pool of connections to other managers, keyed by address and traffic class. The injected connector creates them.
//! Raft connections are dropped when they stop responding, and any connection breaks when a keep-alive ping times out.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use cluster_daemon::lock;
use cluster_pb::raft::v1::raft_client::RaftClient;
use tokio::runtime::Handle;
use tonic::transport::Channel;

/// Creates a channel to a manager's address, with the given connect timeout. The function must not block, so it should
/// return a channel that connects lazily. It is responsible for TLS and for verifying the peer's identity.
pub type Connector = Arc<dyn Fn(&str, Duration) -> Result<Channel, ConnectorError> + Send + Sync>;

/// An error from a [`Connector`].
pub type ConnectorError = Box<dyn Error + Send + Sync>;

/// Maximum size of a message between managers: a batch of entries, or one large command.
pub(crate) const MAX_MESSAGE_BYTES: usize = 32 << 20;
/// Number of consecutive requests without a response after which a connection is dropped.
const MAX_UNANSWERED_REQUESTS: u32 = 5;
/// A handshake takes several round trips, and may queue behind those of thousands of workers.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A kind of traffic between managers. Each class has its own connection, so that it cannot delay the other classes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TrafficClass {
    /// Heartbeats and votes.
    Heartbeat,
    /// Requests that this manager forwards to the leader. There can be many, and dropping their connection must not
    /// affect votes.
    Forwarded,
    /// Entries and snapshots.
    Replication,
    /// Non-Raft RPCs between managers.
    Auxiliary,
}

struct PeerConnection {
    channel: Channel,
    unanswered_requests: u32,
}

/// The connections to other managers. Clones share the pool.
#[derive(Clone)]
pub(crate) struct ConnectionPool {
    connector: Connector,
    /// The runtime that drives all connections, regardless of which task opens them. Otherwise a connection opened for
    /// a user request would run on that request's threads, which have a lower priority.
    runtime: Handle,
    connections: Arc<Mutex<BTreeMap<(String, TrafficClass), PeerConnection>>>,
}

impl ConnectionPool {
    pub(crate) fn new(connector: Connector, runtime: Handle) -> Self {
        Self { connector, runtime, connections: Arc::default() }
    }

    fn connections(&self) -> MutexGuard<'_, BTreeMap<(String, TrafficClass), PeerConnection>> {
        lock(&self.connections)
    }

    /// Returns a client for the manager at `address`.
    pub(crate) fn client(
        &self,
        address: &str,
        class: TrafficClass,
    ) -> Result<RaftClient<Channel>, ConnectorError> {
        Ok(RaftClient::new(self.channel(address, class)?)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES))
    }

    pub(crate) fn channel(
        &self,
        address: &str,
        class: TrafficClass,
    ) -> Result<Channel, ConnectorError> {
        let key = (address.to_owned(), class);
        let mut connections = self.connections();
        if let Some(connection) = connections.get(&key) {
            return Ok(connection.channel.clone());
        }
        let _guard = self.runtime.enter();
        let channel = (self.connector)(address, CONNECT_TIMEOUT)?;
        connections
            .insert(key, PeerConnection { channel: channel.clone(), unanswered_requests: 0 });
        Ok(channel)
    }

    /// Drops a connection, so that the next request opens a new one. After a network partition, a dead connection can
    /// appear alive for minutes.
    pub(crate) fn disconnect(&self, address: &str, class: TrafficClass) {
        self.connections().remove(&(address.to_owned(), class));
    }

    /// Tracks one request. The request counts as unanswered unless `mark_answered` is called, even if the caller merely
    /// stopped waiting.
    pub(crate) fn track_request(&self, address: &str, class: TrafficClass) -> RequestTracker {
        RequestTracker { pool: self.clone(), key: Some((address.to_owned(), class)) }
    }
}

pub(crate) struct RequestTracker {
    pool: ConnectionPool,
    key: Option<(String, TrafficClass)>,
}

impl RequestTracker {
    pub(crate) fn mark_answered(mut self) {
        if let Some(key) = self.key.take()
            && let Some(connection) = self.pool.connections().get_mut(&key)
        {
            connection.unanswered_requests = 0;
        }
    }
}

impl Drop for RequestTracker {
    fn drop(&mut self) {
        let Some(key) = self.key.take() else { return };
        let mut connections = self.pool.connections();
        if let Some(connection) = connections.get_mut(&key) {
            connection.unanswered_requests += 1;
            if connection.unanswered_requests >= MAX_UNANSWERED_REQUESTS {
                connections.remove(&key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tonic::transport::Endpoint;

    use super::*;

    #[tokio::test]
    async fn connection_is_reused_until_disconnected() {
        let connects = Arc::new(AtomicUsize::new(0));
        let count = connects.clone();
        let connector: Connector = Arc::new(move |_, _| {
            count.fetch_add(1, Ordering::Relaxed);
            Ok(Endpoint::from_static("http://127.0.0.1:9").connect_lazy())
        });
        let pool = ConnectionPool::new(connector, Handle::current());
        let mut connects_after = |class| {
            pool.channel("one", class).unwrap();
            connects.load(Ordering::Relaxed)
        };
        let classes = [
            TrafficClass::Auxiliary,
            TrafficClass::Auxiliary,
            TrafficClass::Replication,
            TrafficClass::Auxiliary,
        ];
        assert_eq!(classes.map(&mut connects_after), [1, 1, 2, 2]);
        pool.disconnect("one", TrafficClass::Replication);
        assert_eq!(
            [TrafficClass::Auxiliary, TrafficClass::Replication].map(connects_after),
            [2, 3]
        );
    }
}
