//! What a client's connection is doing, and so how long it may stay quiet.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

use crate::limits::Limits;
use crate::lock;

#[derive(Clone, Copy)]
pub enum Overdue {
    Head,
    Idle,
    /// The client does not read its response.
    Stalled,
}

pub enum Received {
    StartOfHead,
    MoreOfHead,
    DuringRequest,
}

pub struct Activity(Mutex<State>);

struct State {
    requests: u32,
    has_served: bool,
    /// When a request last began, ended, or moved a part of a body.
    moved_at: Instant,
    /// The longest silence that one of the requests allows.
    patience: Duration,
    head_since: Option<Instant>,
    is_write_blocked: bool,
    has_unread: bool,
}

impl Activity {
    pub fn new() -> Self {
        let now = Instant::now();
        Self(Mutex::new(State {
            requests: 0,
            has_served: false,
            moved_at: now,
            patience: Duration::ZERO,
            head_since: Some(now),
            is_write_blocked: false,
            has_unread: false,
        }))
    }

    pub fn begin_request(&self, now: Instant) {
        let mut state = lock(&self.0);
        if state.requests == 0 {
            state.patience = Duration::ZERO;
        }
        state.requests += 1;
        state.has_served = true;
        state.moved_at = now;
        state.head_since = None;
    }

    pub fn end_request(&self, now: Instant) {
        let mut state = lock(&self.0);
        state.requests -= 1;
        state.moved_at = now;
    }

    pub fn allow_silence(&self, silence: Duration) {
        let mut state = lock(&self.0);
        state.patience = state.patience.max(silence);
    }

    pub fn moved(&self, now: Instant) {
        lock(&self.0).moved_at = now;
    }

    /// Records that bytes of HTTP/1.1 have arrived, and returns what they belong to.
    pub fn received(&self) -> Received {
        let mut state = lock(&self.0);
        if state.requests > 0 {
            Received::DuringRequest
        } else if state.head_since.is_some() {
            Received::MoreOfHead
        } else {
            state.head_since = Some(Instant::now());
            Received::StartOfHead
        }
    }

    pub fn is_reading_head(&self) -> bool {
        lock(&self.0).head_since.is_some()
    }

    pub fn set_write_blocked(&self, is_blocked: bool) {
        let mut state = lock(&self.0);
        state.is_write_blocked = is_blocked;
        state.moved_at = Instant::now();
    }

    /// The client may still be sending when we close.
    pub fn leave_unread(&self) {
        lock(&self.0).has_unread = true;
    }

    pub fn has_unread(&self) -> bool {
        lock(&self.0).has_unread
    }

    pub fn is_write_blocked(&self) -> bool {
        lock(&self.0).is_write_blocked
    }

    pub fn has_served(&self) -> bool {
        lock(&self.0).has_served
    }

    pub fn is_busy(&self) -> bool {
        lock(&self.0).requests > 0
    }

    pub fn deadline(&self, limits: &Limits, retiring_since: Option<Instant>) -> (Instant, Overdue) {
        let state = lock(&self.0);
        if state.requests > 0 || state.is_write_blocked {
            // Requests have timers of their own, which answer with a page. This one must ring after those.
            let silence = if state.patience.is_zero() { limits.silence } else { state.patience };
            return (state.moved_at + silence + 2 * limits.wait, Overdue::Stalled);
        }
        match (state.head_since, retiring_since) {
            (Some(since), _) => (since + limits.head, Overdue::Head),
            (None, Some(since)) => {
                (since.max(state.moved_at) + limits.idle_client_retiring, Overdue::Idle)
            }
            (None, None) => (state.moved_at + limits.idle_client, Overdue::Idle),
        }
    }
}
