//! The connections to one task that can take another request.
//!
//! Some servers, such as uWSGI, close the connection after each response without announcing it, and a request that
//! crosses the close is lost. A request that cannot be repeated therefore reuses an HTTP/1.1 connection only after the
//! task's port has answered twice on one connection. Usually a GET provides that proof. A task that gets only POSTs is
//! pinged instead, because no waiting time proves that a close will not follow.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use http::{HeaderValue, header};
use tokio::time::{Instant, timeout};

use super::http1::Http1;
use super::http2::Http2;
use super::{Link, Outgoing};
use crate::lock;

const IDLE_CONNECTIONS: usize = 1024;
/// Of the connections that are discarded for lack of proof, one in this many is pinged first.
const PING_INTERVAL: u64 = 100;
const PING_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct Pool(Mutex<State>);

#[derive(Default)]
struct State {
    /// Each with the moment when it is closed. The last one is used first, so that spare ones expire.
    idle: Vec<(Box<Http1>, Instant)>,
    /// Each request under way holds a reference too.
    shared: Vec<(Arc<Http2>, Instant)>,
    /// The ports that have proven to keep connections open.
    persistent_ports: Vec<u16>,
    discarded: u64,
    is_swept: bool,
    is_closed: bool,
}

impl State {
    fn mark_persistent(&mut self, port: u16) {
        if !self.persistent_ports.contains(&port) {
            self.persistent_ports.push(port);
        }
    }
}

impl Pool {
    pub fn take(self: &Arc<Self>, port: u16, outgoing: &Outgoing) -> Option<Link> {
        if outgoing.is_http2 {
            let state = lock(&self.0);
            let mut links = state.shared.iter().map(|(link, _)| link);
            let link = links
                .find(|link| link.port == port && link.has_room(Arc::strong_count(link) - 1))?;
            link.mark_used();
            return Some(Link::Http2(link.clone()));
        }
        loop {
            let mut state = lock(&self.0);
            let at = state.idle.iter().rposition(|(link, _)| link.port == port)?;
            let (mut link, _) = state.idle.remove(at);
            if !outgoing.is_repeatable() && !state.persistent_ports.contains(&port) {
                // The connection is closed, because a single-threaded server accepts no other while it is open.
                state.discarded += 1;
                if state.discarded.is_multiple_of(PING_INTERVAL)
                    && let Some(host) = outgoing.headers.get(header::HOST)
                {
                    tokio::spawn(self.clone().ping(link, host.clone()));
                }
                return None;
            }
            drop(state);
            if link.is_ready() {
                return Some(Link::Http1(link));
            }
        }
    }

    async fn ping(self: Arc<Self>, mut link: Box<Http1>, host: HeaderValue) {
        if link.is_ready() && timeout(PING_TIMEOUT, link.ping(host)).await == Ok(true) {
            lock(&self.0).mark_persistent(link.port);
        }
    }

    /// Requires a new proof from a port that closed a reused connection instead of answering.
    pub fn distrust(&self, port: u16) {
        lock(&self.0).persistent_ports.retain(|it| *it != port);
    }

    pub fn put(self: &Arc<Self>, link: Box<Http1>, idle_for: Duration) {
        let mut state = lock(&self.0);
        if link.requests > 1 {
            state.mark_persistent(link.port);
        }
        if !state.is_closed && state.idle.len() < IDLE_CONNECTIONS {
            state.idle.push((link, Instant::now() + idle_for));
            self.keep_swept(state, idle_for);
        }
    }

    pub fn share(self: &Arc<Self>, link: Arc<Http2>, idle_for: Duration) {
        let mut state = lock(&self.0);
        if !state.is_closed {
            state.shared.push((link, Instant::now() + idle_for));
            self.keep_swept(state, idle_for);
        }
    }

    pub fn close(&self) {
        let closed = State { is_closed: true, ..State::default() };
        let connections = std::mem::replace(&mut *lock(&self.0), closed);
        drop(connections);
    }

    /// The sweeper ends with the last connection, so a process without requests never wakes.
    fn keep_swept(self: &Arc<Self>, mut state: MutexGuard<'_, State>, idle_for: Duration) {
        if std::mem::replace(&mut state.is_swept, true) {
            return;
        }
        drop(state);
        let pool = self.clone();
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move {
                while let Some(next) = pool.sweep(idle_for) {
                    tokio::time::sleep_until(next).await;
                }
            });
        }
    }

    /// Returns when to sweep again.
    fn sweep(&self, idle_for: Duration) -> Option<Instant> {
        let now = Instant::now();
        let mut state = lock(&self.0);
        state.idle.retain(|(_, until)| *until > now);
        state.shared.retain_mut(|(link, until)| {
            if link.take_used() || Arc::strong_count(link) > 1 {
                *until = now + idle_for;
            }
            *until > now && link.has_room(0)
        });
        let ends = state.idle.iter().map(|it| it.1).chain(state.shared.iter().map(|it| it.1));
        let next = ends.min().map(|next| next.max(now + idle_for / 10));
        state.is_swept = next.is_some();
        next
    }
}
