//! The receive windows of a client's HTTP/2 connection, which bound the upload data that the proxy buffers for it.
//!
//! A connection begins with the protocol's default window. It takes what its uploads need beyond that from a budget
//! that all connections share. Granted credit cannot be revoked, so it returns to the budget only when the connection
//! closes. When the budget is exhausted, uploads continue with the window that their connection has.
//!
//! Half of the budget is a reserve, so that connections with many slow uploads cannot throttle all others. It is only for
//! connections that have already transferred data, and gives each the full window of one stream.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::Bytes;
use http::{HeaderMap, header};

use crate::Connection;
use crate::limits::{HTTP2_CLIENT_WINDOW, HTTP2_STREAM_WINDOW};
use crate::memory::UploadBudget;

/// RFC 9113, section 6.9.2.
const DEFAULT_WINDOW: u32 = 65_535;
/// The window of streams grows after the connection has uploaded this much. libcurl 7.88 sends a block twice if its
/// socket's buffer is full, and the kernel enlarges that buffer only as data is acknowledged.
const WARM_UP_BYTES: u64 = 1 << 20;
/// The buffer may also remain small, so the window never grows for user agents that may use that libcurl.
const SMALL_WINDOW_AGENTS: [&[u8]; 2] = [b"git/", b"curl/7.88."];

pub struct Windows {
    budget: Arc<UploadBudget>,
    uploads: Arc<Uploads>,
    connection_window: u32,
    has_full_stream_window: bool,
}

#[derive(Default)]
struct Uploads {
    /// The bytes that the open streams can buffer. With a smaller window, a stalled upload blocks the others.
    demand: AtomicU64,
    consumed: AtomicU64,
}

/// One upload's part of its connection's demand.
pub struct Demand {
    uploads: Arc<Uploads>,
    bytes: u64,
    may_grow: bool,
}

impl Windows {
    pub fn new(budget: Arc<UploadBudget>) -> Self {
        Self {
            budget,
            uploads: Arc::default(),
            connection_window: DEFAULT_WINDOW,
            has_full_stream_window: false,
        }
    }

    pub fn add_upload(&self, headers: &HeaderMap, length: Option<u64>) -> Demand {
        let agent = headers.get(header::USER_AGENT).map_or(&[][..], |agent| agent.as_bytes());
        let may_grow = !SMALL_WINDOW_AGENTS.iter().any(|prefix| agent.starts_with(prefix));
        let bytes = length.unwrap_or(u64::MAX).min(HTTP2_STREAM_WINDOW.into());
        self.uploads.demand.fetch_add(bytes, Relaxed);
        Demand { uploads: self.uploads.clone(), bytes, may_grow }
    }

    pub fn grow(&mut self, connection: &mut h2::server::Connection<impl Connection, Bytes>) {
        let demand = self.uploads.demand.load(Relaxed).min(HTTP2_CLIENT_WINDOW.into()) as u32;
        if demand > self.connection_window {
            let floor = if self.has_full_stream_window { HTTP2_STREAM_WINDOW } else { 0 };
            let essential = floor.saturating_sub(self.connection_window);
            let granted = self.budget.take(demand - self.connection_window, essential);
            if granted > 0 {
                self.connection_window += granted;
                connection.set_target_window_size(self.connection_window);
            }
        }
        if !self.has_full_stream_window && self.uploads.consumed.load(Relaxed) >= WARM_UP_BYTES {
            // This fails until the client has acknowledged the first settings.
            self.has_full_stream_window =
                connection.set_initial_window_size(HTTP2_STREAM_WINDOW).is_ok();
        }
    }
}

impl Drop for Windows {
    fn drop(&mut self) {
        self.budget.release(self.connection_window - DEFAULT_WINDOW);
    }
}

impl Demand {
    pub fn record_consumed(&self, bytes: usize) {
        if self.may_grow {
            self.uploads.consumed.fetch_add(bytes as u64, Relaxed);
        }
    }
}

impl Drop for Demand {
    fn drop(&mut self) {
        self.uploads.demand.fetch_sub(self.bytes, Relaxed);
    }
}
