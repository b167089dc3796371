//! The proxy as its caller sees it: configure, serve, retire.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::counters::{RouteRequests, StatusCounters};
use crate::limits::Limits;
use crate::memory::{self, Admission, MemoryLimit};
use crate::request::auth::Logins;
use crate::shared::Shared;
use crate::{Backends, Config, access_log, client, lock, reply, tls};

/// More than any listener's queue holds; a flood of new connections cannot keep a retiring process accepting.
const QUEUED_CONNECTIONS: usize = 65_536;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme {
    Http,
    Https,
}

#[derive(Clone, Debug, Default)]
pub struct Options {
    /// For error pages.
    pub node: String,
    /// A folder.
    pub access_log: Option<PathBuf>,
    /// Above 80 % of it, new connections stay in the listener's queue.
    pub memory: Option<MemoryLimit>,
    /// The source address of connections from this node's own tasks. Other nodes see this node's address instead, so it
    /// is replaced with [`Config::node_address`] if the task called that address.
    pub local_tasks_address: Option<IpAddr>,
}

#[derive(Clone)]
pub struct Ingress(Arc<Shared>);

impl Ingress {
    pub fn new(backends: Arc<dyn Backends>, options: Options) -> Self {
        Self::with_limits(backends, options, Limits::default())
    }

    pub(crate) fn with_limits(
        backends: Arc<dyn Backends>,
        options: Options,
        limits: Limits,
    ) -> Self {
        Self(Arc::new(Shared {
            backends,
            node: options.node,
            limits,
            log: options.access_log.and_then(access_log::Writer::start),
            tls: tls::Settings::default(),
            logins: Logins::default(),
            waiting: Arc::new(Semaphore::new(limits.waiting_requests)),
            compressors: Arc::new(Semaphore::new(reply::COMPRESSORS)),
            upload_budget: Arc::new(memory::UploadBudget::new(options.memory.as_ref())),
            unrouted: StatusCounters::default(),
            local_tasks_address: options.local_tasks_address,
            retiring: CancellationToken::new(),
            is_retiring: AtomicBool::new(false),
            table: Mutex::default(),
            configuring: Mutex::default(),
            admission: options.memory.map(|limit| Mutex::new(Admission::new(limit))),
            listeners: AtomicUsize::new(0),
            running: TaskTracker::new(),
        }))
    }

    /// In effect on return: no new request goes to a task that has left, and idle connections to it are closed.
    pub fn configure(&self, config: Config) {
        let _alone = lock(&self.0.configuring);
        let old = self.0.table();
        let new = Arc::new(old.followed_by(config));
        *lock(&self.0.table) = new.clone();
        old.close_services_missing_in(&new);
    }

    /// Accepts connections until [`retire`](Self::retire).
    pub async fn serve(&self, listener: TcpListener, scheme: Scheme) {
        let _running = self.0.running.token();
        self.0.listeners.fetch_add(1, Ordering::Relaxed);
        self.0.retiring.run_until_cancelled(self.accept(&listener, scheme)).await;
        // Closing a listener resets what is queued. The runtime may not have heard of those yet, so ask the kernel.
        if let Ok(listener) = listener.into_std() {
            for _ in 0..QUEUED_CONNECTIONS {
                match listener.accept() {
                    Ok((socket, _)) => {
                        let socket = socket.set_nonblocking(true).map(|()| socket);
                        if let Ok(socket) = socket.and_then(TcpStream::from_std) {
                            self.start(socket, scheme);
                        }
                    }
                    Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
                    Err(_) => break,
                }
            }
        }
        self.0.listeners.fetch_sub(1, Ordering::Relaxed);
    }

    /// Accepts what is queued and then no more, and ends each connection between two requests. Returns with the last
    /// one, or after `grace`.
    pub async fn retire(&self, grace: Duration) {
        self.0.is_retiring.store(true, Ordering::Release);
        self.0.retiring.cancel();
        self.0.running.close();
        let _ = tokio::time::timeout(grace, self.0.running.wait()).await;
        let shared = self.0.clone();
        let flush = move || shared.log.as_ref().map(access_log::Writer::flush);
        let _ = tokio::task::spawn_blocking(flush).await;
    }

    /// Requests by service id: those that wait for a task too, but no WebSockets and event streams. Services without
    /// any are left out.
    pub fn under_way(&self) -> BTreeMap<String, u32> {
        self.0.table().under_way()
    }

    /// The finished requests of each current route that had any, in a stable order.
    pub fn route_requests(&self) -> Vec<RouteRequests> {
        let table = self.0.table();
        let routed = table.entries().filter_map(|entry| {
            entry.requests.report(&entry.service_name, &entry.route.host, &entry.route.path)
        });
        self.0.unrouted.report("", "", "").into_iter().chain(routed).collect()
    }

    async fn accept(&self, listener: &TcpListener, scheme: Scheme) {
        let mut has_warned = false;
        loop {
            while !self.0.has_room() {
                tokio::time::sleep(memory::PERIOD).await;
            }
            match listener.accept().await {
                Ok((socket, _)) => self.start(socket, scheme),
                Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    if !std::mem::replace(&mut has_warned, true) {
                        tracing::warn!(%error, "cannot accept connections");
                    }
                    // Out of descriptors or memory: trying again at once would only spin.
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        }
    }

    fn start(&self, socket: TcpStream, scheme: Scheme) {
        self.0.running.spawn(client::connection::serve(self.0.clone(), socket, scheme));
    }
}
