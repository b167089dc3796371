//! A network in memory without delay, in which every address leads to the one listener.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::OnceLock;

use cluster_identity::net::{Accept, Listener, Network, Socket};
use futures::future::BoxFuture;
use tokio::sync::mpsc;

pub const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7100);

#[derive(Default)]
pub struct Loopback(OnceLock<mpsc::Sender<Socket>>);

struct Backlog(mpsc::Receiver<Socket>);

impl Network for Loopback {
    fn connect<'a>(&'a self, _: &'a str) -> BoxFuture<'a, io::Result<Socket>> {
        Box::pin(async {
            let (client, server) = tokio::io::duplex(1 << 20);
            let server = Socket::other(Box::new(server), ADDRESS);
            self.0
                .get()
                .and_then(|it| it.try_send(server).ok())
                .ok_or(io::ErrorKind::ConnectionRefused)?;
            Ok(Socket::other(Box::new(client), ADDRESS))
        })
    }

    fn listen(&self, _: SocketAddr) -> io::Result<Listener> {
        let (sender, receiver) = mpsc::channel(1024);
        self.0.set(sender).map_err(|_| io::ErrorKind::AddrInUse)?;
        Ok(Listener::other(Box::new(Backlog(receiver))))
    }
}

impl Accept for Backlog {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Socket, SocketAddr)>> {
        Box::pin(async { Ok((self.0.recv().await.ok_or(io::ErrorKind::BrokenPipe)?, ADDRESS)) })
    }
}
