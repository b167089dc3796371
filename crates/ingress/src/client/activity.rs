//! Tracks the activity of a client connection, which determines the timeout that applies to it.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

use crate::limits::ProxyLimits;
use crate::lock;

#[derive(Clone, Copy)]
pub enum ClientTimeout {
    /// The request head did not arrive in time.
    RequestHead,
    /// The connection was idle between requests.
    Idle,
    /// A request made no progress, typically because the client is not reading the response.
    Stalled,
}

/// The state of an HTTP/1.1 connection at the time when bytes arrive.
pub enum ReadPhase {
    StartOfHead,
    ContinuedHead,
    DuringRequest,
}

pub struct ConnectionActivity(Mutex<ActivityState>);

struct ActivityState {
    active_requests: u32,
    has_received_request: bool,
    /// The last time at which a request started, finished or transferred body data.
    last_progress_at: Instant,
    /// The largest idle timeout among the requests on this connection.
    idle_timeout: Duration,
    head_started_at: Option<Instant>,
    is_write_blocked: bool,
    has_unread_input: bool,
}

impl ConnectionActivity {
    pub fn new() -> Self {
        let now = Instant::now();
        Self(Mutex::new(ActivityState {
            active_requests: 0,
            has_received_request: false,
            last_progress_at: now,
            idle_timeout: Duration::ZERO,
            head_started_at: Some(now),
            is_write_blocked: false,
            has_unread_input: false,
        }))
    }

    pub fn begin_request(&self, now: Instant) {
        let mut state = lock(&self.0);
        if state.active_requests == 0 {
            state.idle_timeout = Duration::ZERO;
        }
        state.active_requests += 1;
        state.has_received_request = true;
        state.last_progress_at = now;
        state.head_started_at = None;
    }

    pub fn end_request(&self, now: Instant) {
        let mut state = lock(&self.0);
        state.active_requests -= 1;
        state.last_progress_at = now;
    }

    pub fn raise_idle_timeout(&self, timeout: Duration) {
        let mut state = lock(&self.0);
        state.idle_timeout = state.idle_timeout.max(timeout);
    }

    pub fn record_progress(&self, now: Instant) {
        lock(&self.0).last_progress_at = now;
    }

    /// Records that bytes arrived on an HTTP/1.1 connection, and returns the phase that they belong to.
    pub fn record_read(&self) -> ReadPhase {
        let mut state = lock(&self.0);
        if state.active_requests > 0 {
            ReadPhase::DuringRequest
        } else if state.head_started_at.is_some() {
            ReadPhase::ContinuedHead
        } else {
            state.head_started_at = Some(Instant::now());
            ReadPhase::StartOfHead
        }
    }

    pub fn is_reading_head(&self) -> bool {
        lock(&self.0).head_started_at.is_some()
    }

    pub fn set_write_blocked(&self, is_blocked: bool) {
        let mut state = lock(&self.0);
        state.is_write_blocked = is_blocked;
        state.last_progress_at = Instant::now();
    }

    /// Records that the client may still be sending when the proxy closes the connection.
    pub fn mark_unread_input(&self) {
        lock(&self.0).has_unread_input = true;
    }

    pub fn has_unread_input(&self) -> bool {
        lock(&self.0).has_unread_input
    }

    pub fn is_write_blocked(&self) -> bool {
        lock(&self.0).is_write_blocked
    }

    pub fn has_received_request(&self) -> bool {
        lock(&self.0).has_received_request
    }

    pub fn has_active_requests(&self) -> bool {
        lock(&self.0).active_requests > 0
    }

    pub fn deadline(
        &self,
        limits: &ProxyLimits,
        shutdown_since: Option<Instant>,
    ) -> (Instant, ClientTimeout) {
        let state = lock(&self.0);
        if state.active_requests > 0 || state.is_write_blocked {
            // Each request has its own timer, which produces an error page. Adding twice the queue timeout makes the
            // connection timer fire later, so that the client receives that page instead of a closed connection.
            let timeout = if state.idle_timeout.is_zero() {
                limits.request_idle_timeout
            } else {
                state.idle_timeout
            };
            return (
                state.last_progress_at + timeout + 2 * limits.queue_timeout,
                ClientTimeout::Stalled,
            );
        }
        match (state.head_started_at, shutdown_since) {
            (Some(since), _) => (since + limits.head_timeout, ClientTimeout::RequestHead),
            (None, Some(since)) => (
                since.max(state.last_progress_at) + limits.shutdown_idle_timeout,
                ClientTimeout::Idle,
            ),
            (None, None) => {
                (state.last_progress_at + limits.client_idle_timeout, ClientTimeout::Idle)
            }
        }
    }
}
