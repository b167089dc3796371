//! The sockets of the resolver: questions in, answers out, the rest passed on.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use cluster_daemon::lock;
use hickory_proto::op::{Message, OpCode, ResponseCode};
use socket2::{Domain, SockRef, Socket, Type};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;

use super::answer::{Reply, Transport};
use super::directory::Directory;
use super::lookup::Index;
use super::upstream::{self, Upstream};
use crate::router::{Door, GATEWAY};

/// Questions that wait for others, and open connections, of all tasks and of one.
const WAITING_MAX: usize = 3000;
const WAITING_MAX_OF_ONE: usize = 300;
const STREAM_QUESTION_MAX: usize = 8 << 10;
/// A connection on which nothing is asked.
const IDLE: Duration = Duration::from_secs(10);
const PORT: u16 = 53;
const BACKLOG: i32 = 128;

/// The resolver of a node. Clones share it.
#[derive(Debug, Clone)]
pub struct Resolver(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    udp: UdpSocket,
    tcp: TcpListener,
    index: RwLock<Arc<Index>>,
    upstream: Upstream,
    waiting: Mutex<HashMap<Ipv4Addr, usize>>,
}

impl Resolver {
    /// Opens its sockets in the router, beside those of another resolver if that shares them.
    /// `resolv_conf` names the machine's resolvers; it is followed. Called in the machine's namespace.
    pub async fn open(router: &Door, resolv_conf: PathBuf, shares: bool) -> io::Result<Self> {
        let address = SocketAddr::from((GATEWAY, PORT));
        let bind = move || {
            let bind = |kind| {
                let socket = Socket::new(Domain::IPV4, kind, None)?;
                socket.set_nonblocking(true)?;
                socket.set_reuse_address(kind == Type::STREAM)?;
                socket.set_reuse_port(shares)?;
                socket.bind(&address.into())?;
                io::Result::Ok(socket)
            };
            let (udp, tcp) = (bind(Type::DGRAM)?, bind(Type::STREAM)?);
            tcp.listen(BACKLOG)?;
            Ok((UdpSocket::from_std(udp.into())?, TcpListener::from_std(tcp.into())?))
        };
        let (udp, tcp) = router.within(bind).await?;
        Ok(Resolver(Arc::new(Inner {
            udp,
            tcp,
            index: RwLock::default(),
            upstream: Upstream::new(resolv_conf),
            waiting: Mutex::default(),
        })))
    }

    /// From now on these are the names.
    pub fn know(&self, directory: Directory) {
        let index = Arc::new(Index::new(directory));
        *self.0.index.write().unwrap_or_else(PoisonError::into_inner) = index;
    }

    /// Lets another resolver open the same sockets, or no more.
    pub fn share(&self, shares: bool) -> io::Result<()> {
        SockRef::from(&self.0.udp).set_reuse_port(shares)?;
        SockRef::from(&self.0.tcp).set_reuse_port(shares)
    }

    /// Answers questions. Does not end; dropping it ends everything that it began.
    pub async fn serve(&self) {
        tokio::join!(self.datagrams(), self.streams());
    }

    async fn datagrams(&self) {
        let mut waiting = JoinSet::new();
        let mut question = vec![0; usize::from(u16::MAX)];
        loop {
            let (length, from) = tokio::select! {
                Some(_) = waiting.join_next() => continue,
                received = self.0.udp.recv_from(&mut question) => match received {
                    Ok(received) => received,
                    Err(error) => {
                        tracing::debug!(%error, "a question was not received");
                        tokio::time::sleep(Duration::from_millis(10)).await;
                        continue;
                    }
                },
            };
            let IpAddr::V4(asker) = from.ip() else { continue };
            let question = &question[..length];
            match self.0.reply(asker, question, Transport::Udp) {
                Reply::Answer(answer) => self.0.send(&answer, from).await,
                Reply::Silence => {}
                Reply::Forward => {
                    let (inner, question) = (self.0.clone(), question.to_vec());
                    let Some(turn) = Turn::take(&self.0, asker) else {
                        self.0.send(&failure(&question), from).await;
                        continue;
                    };
                    waiting.spawn(async move {
                        let _turn = turn;
                        let answer = inner.forward(asker, &question, Transport::Udp).await;
                        inner.send(&answer, from).await;
                    });
                }
            }
        }
    }

    async fn streams(&self) {
        let mut open = JoinSet::new();
        loop {
            let (stream, from) = tokio::select! {
                Some(_) = open.join_next() => continue,
                accepted = self.0.tcp.accept() => match accepted {
                    Ok(accepted) => accepted,
                    Err(error) => {
                        tracing::debug!(%error, "a connection was not accepted");
                        tokio::time::sleep(Duration::from_millis(10)).await;
                        continue;
                    }
                },
            };
            let IpAddr::V4(asker) = from.ip() else { continue };
            if let Some(turn) = Turn::take(&self.0, asker) {
                let inner = self.0.clone();
                open.spawn(async move {
                    let _turn = turn;
                    let _ = inner.talk(stream, asker).await;
                });
            }
        }
    }
}

impl Inner {
    fn reply(&self, asker: Ipv4Addr, question: &[u8], by: Transport) -> Reply {
        let index = self.index.read().unwrap_or_else(PoisonError::into_inner).clone();
        index.reply(asker, question, by, rand::random())
    }

    async fn forward(&self, asker: Ipv4Addr, question: &[u8], by: Transport) -> Vec<u8> {
        let own = {
            let index = self.index.read().unwrap_or_else(PoisonError::into_inner);
            index.directory.askers.get(&asker).map(|asker| asker.resolvers.clone())
        };
        let own: Vec<SocketAddr> =
            own.unwrap_or_default().into_iter().map(|server| (server, PORT).into()).collect();
        let resolvers = self.upstream.resolvers();
        let servers = if own.is_empty() { &resolvers.servers } else { &own };
        let answer = upstream::ask(servers, question, by).await;
        answer.unwrap_or_else(|| failure(question))
    }

    async fn send(&self, answer: &[u8], to: SocketAddr) {
        if let Err(error) = self.udp.send_to(answer, to).await {
            tracing::debug!(%to, %error, "an answer was not sent");
        }
    }

    async fn talk(&self, mut stream: TcpStream, asker: Ipv4Addr) -> io::Result<()> {
        loop {
            let question = upstream::read(&mut stream, STREAM_QUESTION_MAX);
            let question = tokio::time::timeout(IDLE, question).await??;
            let answer = match self.reply(asker, &question, Transport::Tcp) {
                Reply::Answer(answer) => answer,
                Reply::Forward => self.forward(asker, &question, Transport::Tcp).await,
                Reply::Silence => return Ok(()),
            };
            tokio::time::timeout(IDLE, upstream::write(&mut stream, &answer)).await??;
        }
    }
}

/// "Ask again later", to a question that was read before.
fn failure(question: &[u8]) -> Vec<u8> {
    let Ok(request) = Message::from_vec(question) else { return Vec::new() };
    let mut answer = Message::error_msg(request.metadata.id, OpCode::Query, ResponseCode::ServFail);
    answer.queries = request.queries;
    answer.to_vec().unwrap_or_default()
}

/// One of the questions or connections that a task may have at a time.
struct Turn {
    inner: Arc<Inner>,
    asker: Ipv4Addr,
}

impl Turn {
    fn take(inner: &Arc<Inner>, asker: Ipv4Addr) -> Option<Self> {
        let mut waiting = lock(&inner.waiting);
        if waiting.values().sum::<usize>() >= WAITING_MAX {
            return None;
        }
        let own = waiting.entry(asker).or_default();
        if *own >= WAITING_MAX_OF_ONE {
            return None;
        }
        *own += 1;
        Some(Turn { inner: inner.clone(), asker })
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut waiting = lock(&self.inner.waiting);
        if let Some(own) = waiting.get_mut(&self.asker) {
            *own -= 1;
            if *own == 0 {
                waiting.remove(&self.asker);
            }
        }
    }
}
