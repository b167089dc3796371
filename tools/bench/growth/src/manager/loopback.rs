//! An in-memory network without latency, in which every address connects to a single listener.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::OnceLock;

use cluster_identity::net::{CustomListener, CustomNetwork, NetListener, NetSocket};
use futures::future::BoxFuture;
use tokio::sync::mpsc;

pub const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7100);

#[derive(Default)]
pub struct LoopbackNetwork(OnceLock<mpsc::Sender<NetSocket>>);

struct AcceptQueue(mpsc::Receiver<NetSocket>);

impl CustomNetwork for LoopbackNetwork {
    fn connect<'a>(&'a self, _: &'a str) -> BoxFuture<'a, io::Result<NetSocket>> {
        Box::pin(async {
            let (client, server) = tokio::io::duplex(1 << 20);
            let server = NetSocket::custom(Box::new(server), ADDRESS);
            self.0
                .get()
                .and_then(|sender| sender.try_send(server).ok())
                .ok_or(io::ErrorKind::ConnectionRefused)?;
            Ok(NetSocket::custom(Box::new(client), ADDRESS))
        })
    }

    fn listen(&self, _: SocketAddr) -> io::Result<NetListener> {
        let (sender, receiver) = mpsc::channel(1024);
        self.0.set(sender).map_err(|_| io::ErrorKind::AddrInUse)?;
        Ok(NetListener::custom(Box::new(AcceptQueue(receiver))))
    }
}

impl CustomListener for AcceptQueue {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(NetSocket, SocketAddr)>> {
        Box::pin(async { Ok((self.0.recv().await.ok_or(io::ErrorKind::BrokenPipe)?, ADDRESS)) })
    }
}
