//! The receive windows of a client's HTTP/2 connection, which bound the upload data that the proxy buffers for it.
//!
//! A connection starts with the protocol's default window. Additional window for its uploads comes from a budget that
//! all connections share. Granted credit cannot be revoked, so it returns to the budget only when the connection
//! closes. When the budget is exhausted, uploads continue with their connection's current window.
//!
//! Half of the budget is a reserve, so that connections with many slow uploads cannot throttle all other connections.
//! Only connections that have already transferred data may use the reserve, each up to `HTTP2_STREAM_WINDOW` bytes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::Bytes;
use http::{HeaderMap, header};

use crate::ByteStream;
use crate::limits::{HTTP2_STREAM_WINDOW, MAX_HTTP2_CLIENT_WINDOW};
use crate::memory::UploadBudget;

/// The initial window size (RFC 9113, section 6.9.2).
const DEFAULT_WINDOW: u32 = 65_535;
/// Bytes that a connection must upload before its stream window grows. libcurl 7.88 corrupts an upload by sending a
/// block twice if its socket buffer is full. A small window keeps that buffer from filling until the kernel has
/// enlarged it, which happens only as data is acknowledged.
const WARM_UP_BYTES: u64 = 1 << 20;
/// User agents that may use libcurl 7.88. Their stream window never grows, because the socket buffer may stay small.
const SMALL_WINDOW_AGENTS: [&[u8]; 2] = [b"git/", b"curl/7.88."];

pub struct ReceiveWindows {
    budget: Arc<UploadBudget>,
    uploads: Arc<UploadCounters>,
    connection_window: u32,
    has_full_stream_window: bool,
}

#[derive(Default)]
struct UploadCounters {
    /// Total bytes that the open streams can buffer. The connection window should be this large, because otherwise a
    /// stalled upload could use it up and block the other streams.
    demand: AtomicU64,
    consumed: AtomicU64,
}

/// One upload's share of its connection's window demand, released on drop.
pub struct WindowDemand {
    uploads: Arc<UploadCounters>,
    bytes: u64,
    may_grow: bool,
}

impl ReceiveWindows {
    pub fn new(budget: Arc<UploadBudget>) -> Self {
        Self {
            budget,
            uploads: Arc::default(),
            connection_window: DEFAULT_WINDOW,
            has_full_stream_window: false,
        }
    }

    pub fn add_upload(&self, headers: &HeaderMap, length: Option<u64>) -> WindowDemand {
        let agent = headers.get(header::USER_AGENT).map_or(&[][..], |agent| agent.as_bytes());
        let may_grow = !SMALL_WINDOW_AGENTS.iter().any(|prefix| agent.starts_with(prefix));
        let bytes = length.unwrap_or(u64::MAX).min(HTTP2_STREAM_WINDOW.into());
        self.uploads.demand.fetch_add(bytes, Relaxed);
        WindowDemand { uploads: self.uploads.clone(), bytes, may_grow }
    }

    pub fn grow(&mut self, connection: &mut h2::server::Connection<impl ByteStream, Bytes>) {
        let demand = self.uploads.demand.load(Relaxed).min(MAX_HTTP2_CLIENT_WINDOW.into()) as u32;
        if demand > self.connection_window {
            let guaranteed_window =
                if self.has_full_stream_window { HTTP2_STREAM_WINDOW } else { 0 };
            let max_from_reserve = guaranteed_window.saturating_sub(self.connection_window);
            let granted = self.budget.take(demand - self.connection_window, max_from_reserve);
            if granted > 0 {
                self.connection_window += granted;
                connection.set_target_window_size(self.connection_window);
            }
        }
        if !self.has_full_stream_window && self.uploads.consumed.load(Relaxed) >= WARM_UP_BYTES {
            // This fails until the client has acknowledged the initial SETTINGS frame.
            self.has_full_stream_window =
                connection.set_initial_window_size(HTTP2_STREAM_WINDOW).is_ok();
        }
    }
}

impl Drop for ReceiveWindows {
    fn drop(&mut self) {
        self.budget.release(self.connection_window - DEFAULT_WINDOW);
    }
}

impl WindowDemand {
    pub fn record_consumed(&self, bytes: usize) {
        if self.may_grow {
            self.uploads.consumed.fetch_add(bytes as u64, Relaxed);
        }
    }
}

impl Drop for WindowDemand {
    fn drop(&mut self) {
        self.uploads.demand.fetch_sub(self.bytes, Relaxed);
    }
}
