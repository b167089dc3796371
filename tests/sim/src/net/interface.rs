//! The network interface of one simulated host: connecting and listening.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use cluster_identity::net::{CustomListener, CustomNetwork, NetListener, NetSocket};
use futures::future::BoxFuture;

use super::{ListenerState, SimNetwork, address, host_index};

/// Delay before a connection attempt to an unreachable host is repeated.
const SYN_RETRY_DELAY: Duration = Duration::from_secs(1);

/// One host's access to the network.
pub(super) struct HostInterface {
    pub network: SimNetwork,
    pub host: usize,
}

impl CustomNetwork for HostInterface {
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<NetSocket>> {
        Box::pin(async move {
            let to: SocketAddr = address.parse().map_err(io::Error::other)?;
            let host = host_index(to).ok_or(io::ErrorKind::AddrNotAvailable)?;
            loop {
                let (round_trip, is_reachable) = {
                    let mut inner = self.network.lock();
                    let latency =
                        inner.sample_delay(self.host, host) + inner.sample_delay(host, self.host);
                    (
                        latency,
                        inner.is_reachable(self.host, host) && inner.is_reachable(host, self.host),
                    )
                };
                if is_reachable {
                    tokio::time::sleep(Duration::from_nanos(round_trip)).await;
                    return self.network.lock().establish(&self.network, self.host, to);
                }
                tokio::time::sleep(SYN_RETRY_DELAY).await;
            }
        })
    }

    fn listen(&self, local_address: SocketAddr) -> io::Result<NetListener> {
        self.network.listen(self.host, local_address.port()).map(NetListener::custom)
    }
}

impl SimNetwork {
    /// Listens on a port of a host until the returned listener is dropped.
    pub fn listen(&self, host: usize, port: u16) -> io::Result<Box<dyn CustomListener>> {
        let local_address = SocketAddr::new(address(host), port);
        let mut inner = self.lock();
        if inner.listeners.contains_key(&local_address) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        inner
            .listeners
            .insert(local_address, ListenerState { backlog: VecDeque::new(), waker: None });
        Ok(Box::new(SimListener { network: self.clone(), local_address }))
    }
}

struct SimListener {
    network: SimNetwork,
    local_address: SocketAddr,
}

impl CustomListener for SimListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(NetSocket, SocketAddr)>> {
        Box::pin(std::future::poll_fn(|cx| {
            let mut inner = self.network.lock();
            let Some(listener) = inner.listeners.get_mut(&self.local_address) else {
                return std::task::Poll::Ready(Err(io::ErrorKind::NotConnected.into()));
            };
            match listener.backlog.pop_front() {
                Some(accepted) => std::task::Poll::Ready(Ok(accepted)),
                None => {
                    listener.waker = Some(cx.waker().clone());
                    std::task::Poll::Pending
                }
            }
        }))
    }
}

impl Drop for SimListener {
    fn drop(&mut self) {
        let listener = self.network.lock().listeners.remove(&self.local_address);
        // Dropping unaccepted connections closes them, which takes the lock, so it must be released first.
        drop(listener);
    }
}
