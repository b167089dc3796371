//! How a host connects and listens.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use cluster_identity::net::{Accept, Listener, Network, Socket};
use futures::future::BoxFuture;

use super::{Waiting, Wires, address, host_at};

/// A connection that is not answered is tried again after this.
const SYN_AGAIN: Duration = Duration::from_secs(1);

/// One host's access to the network.
pub(super) struct Port {
    pub wires: Wires,
    pub host: usize,
}

impl Network for Port {
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Socket>> {
        Box::pin(async move {
            let to: SocketAddr = address.parse().map_err(io::Error::other)?;
            let host = host_at(to).ok_or(io::ErrorKind::AddrNotAvailable)?;
            loop {
                let (way, ways) = {
                    let mut inner = self.wires.lock();
                    let round = inner.delay(self.host, host) + inner.delay(host, self.host);
                    (round, inner.passes(self.host, host) && inner.passes(host, self.host))
                };
                if ways {
                    tokio::time::sleep(Duration::from_nanos(way)).await;
                    return self.wires.lock().establish(&self.wires, self.host, to);
                }
                tokio::time::sleep(SYN_AGAIN).await;
            }
        })
    }

    fn listen(&self, at: SocketAddr) -> io::Result<Listener> {
        self.wires.listen(self.host, at.port()).map(Listener::other)
    }
}

impl Wires {
    /// Connections to a port of a host, until this is dropped.
    pub fn listen(&self, host: usize, port: u16) -> io::Result<Box<dyn Accept>> {
        let at = SocketAddr::new(address(host), port);
        let mut inner = self.lock();
        if inner.listeners.contains_key(&at) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        inner.listeners.insert(at, Waiting { backlog: VecDeque::new(), waker: None });
        Ok(Box::new(Accepting { wires: self.clone(), at }))
    }
}

struct Accepting {
    wires: Wires,
    at: SocketAddr,
}

impl Accept for Accepting {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Socket, SocketAddr)>> {
        Box::pin(std::future::poll_fn(|cx| {
            let mut inner = self.wires.lock();
            let Some(waiting) = inner.listeners.get_mut(&self.at) else {
                return std::task::Poll::Ready(Err(io::ErrorKind::NotConnected.into()));
            };
            match waiting.backlog.pop_front() {
                Some(accepted) => std::task::Poll::Ready(Ok(accepted)),
                None => {
                    waiting.waker = Some(cx.waker().clone());
                    std::task::Poll::Pending
                }
            }
        }))
    }
}

impl Drop for Accepting {
    fn drop(&mut self) {
        let gone = self.wires.lock().listeners.remove(&self.at);
        // Dropping what was never accepted closes it, which takes the lock again.
        drop(gone);
    }
}
