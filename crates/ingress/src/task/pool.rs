//! The pool of reusable connections to one task.
//!
//! Some servers, such as uWSGI, close the connection after each response without announcing it, and a request that
//! races with the close is lost. A non-retryable request therefore reuses an HTTP/1.1 connection only after the task's
//! port has proven keep-alive support by responding twice on one connection.
//!
//! Usually a GET, which can be retried, provides the second response. A task that receives only POSTs is sent a ping
//! (`OPTIONS *`) instead. A connection that merely stays open for a while proves nothing, because the server may close
//! it at any later time.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use http::{HeaderValue, header};
use tokio::time::{Instant, timeout};

use super::http1::Http1Connection;
use super::http2::Http2Connection;
use super::{OutgoingRequest, TaskConnection};
use crate::lock;

const MAX_IDLE_CONNECTIONS: usize = 1024;
/// While keep-alive support is unproven, a non-retryable request discards the idle connection. Every Nth discarded
/// connection is pinged before it is closed, to test for keep-alive support.
const DISCARDS_PER_PING: u64 = 100;
const PING_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct ConnectionPool(Mutex<PoolState>);

#[derive(Default)]
struct PoolState {
    /// Idle HTTP/1.1 connections with their expiry times. They are reused in LIFO order, so that surplus connections
    /// expire.
    idle: Vec<(Box<Http1Connection>, Instant)>,
    /// HTTP/2 connections with their expiry times. Each in-flight request holds an additional reference.
    http2_connections: Vec<(Arc<Http2Connection>, Instant)>,
    /// The ports that have proven keep-alive support.
    keep_alive_ports: Vec<u16>,
    discard_count: u64,
    has_sweeper: bool,
    is_closed: bool,
}

impl PoolState {
    fn mark_keep_alive(&mut self, port: u16) {
        if !self.keep_alive_ports.contains(&port) {
            self.keep_alive_ports.push(port);
        }
    }
}

impl ConnectionPool {
    pub fn take(self: &Arc<Self>, port: u16, outgoing: &OutgoingRequest) -> Option<TaskConnection> {
        if outgoing.is_http2 {
            let state = lock(&self.0);
            let mut connections = state.http2_connections.iter().map(|(connection, _)| connection);
            let connection = connections.find(|connection| {
                connection.port == port
                    && connection.has_capacity(Arc::strong_count(connection) - 1)
            })?;
            connection.mark_used();
            return Some(TaskConnection::Http2(connection.clone()));
        }
        loop {
            let mut state = lock(&self.0);
            let index = state.idle.iter().rposition(|(connection, _)| connection.port == port)?;
            let (mut connection, _) = state.idle.remove(index);
            if !outgoing.is_retryable() && !state.keep_alive_ports.contains(&port) {
                // Close the idle connection, because a single-threaded server accepts no new connection while another
                // one is open.
                state.discard_count += 1;
                if state.discard_count.is_multiple_of(DISCARDS_PER_PING)
                    && let Some(host) = outgoing.headers.get(header::HOST)
                {
                    tokio::spawn(self.clone().ping(connection, host.clone()));
                }
                return None;
            }
            drop(state);
            if connection.is_ready() {
                return Some(TaskConnection::Http1(connection));
            }
        }
    }

    /// Returns whether [`Self::take`] would give an idle connection to this request, instead of closing it.
    pub fn can_reuse(&self, port: u16, outgoing: &OutgoingRequest) -> bool {
        outgoing.is_http2
            || outgoing.is_retryable()
            || lock(&self.0).keep_alive_ports.contains(&port)
    }

    async fn ping(self: Arc<Self>, mut connection: Box<Http1Connection>, host: HeaderValue) {
        if connection.is_ready() && timeout(PING_TIMEOUT, connection.ping(host)).await == Ok(true) {
            lock(&self.0).mark_keep_alive(connection.port);
        }
    }

    /// Revokes the keep-alive proof of a port that closed a reused connection instead of responding.
    pub fn unmark_keep_alive(&self, port: u16) {
        lock(&self.0).keep_alive_ports.retain(|other| *other != port);
    }

    pub fn put_idle(self: &Arc<Self>, connection: Box<Http1Connection>, idle_timeout: Duration) {
        let mut state = lock(&self.0);
        if connection.requests_sent > 1 {
            state.mark_keep_alive(connection.port);
        }
        if !state.is_closed && state.idle.len() < MAX_IDLE_CONNECTIONS {
            state.idle.push((connection, Instant::now() + idle_timeout));
            self.ensure_sweeper(state, idle_timeout);
        }
    }

    pub fn add_http2(self: &Arc<Self>, connection: Arc<Http2Connection>, idle_timeout: Duration) {
        let mut state = lock(&self.0);
        if !state.is_closed {
            state.http2_connections.push((connection, Instant::now() + idle_timeout));
            self.ensure_sweeper(state, idle_timeout);
        }
    }

    pub fn close(&self) {
        let closed = PoolState { is_closed: true, ..PoolState::default() };
        let old_state = std::mem::replace(&mut *lock(&self.0), closed);
        drop(old_state);
    }

    /// Starts the sweeper, which closes expired connections, unless it is already running. The sweeper exits when the
    /// pool is empty, so an idle process never wakes up.
    fn ensure_sweeper(
        self: &Arc<Self>,
        mut state: MutexGuard<'_, PoolState>,
        idle_timeout: Duration,
    ) {
        if std::mem::replace(&mut state.has_sweeper, true) {
            return;
        }
        drop(state);
        let pool = self.clone();
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move {
                while let Some(next) = pool.sweep(idle_timeout) {
                    tokio::time::sleep_until(next).await;
                }
            });
        }
    }

    /// Closes expired connections. Returns the time of the next sweep, or `None` if the pool is empty.
    fn sweep(&self, idle_timeout: Duration) -> Option<Instant> {
        let now = Instant::now();
        let mut state = lock(&self.0);
        state.idle.retain(|(_, expires_at)| *expires_at > now);
        state.http2_connections.retain_mut(|(connection, expires_at)| {
            if connection.take_used_flag() || Arc::strong_count(connection) > 1 {
                *expires_at = now + idle_timeout;
            }
            *expires_at > now && connection.has_capacity(0)
        });
        let expiries = state
            .idle
            .iter()
            .map(|entry| entry.1)
            .chain(state.http2_connections.iter().map(|entry| entry.1));
        let next = expiries.min().map(|next| next.max(now + idle_timeout / 10));
        state.has_sweeper = next.is_some();
        next
    }
}
