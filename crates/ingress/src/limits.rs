//! Timeouts and size limits that are not configured per route.

use std::time::Duration;

/// Maximum size of a request or response head.
pub const MAX_HEAD_BYTES: usize = 64 * 1024;
/// Maximum number of header fields in a head, equal to the limit that hyper applies by default.
pub const MAX_HEAD_FIELDS: usize = 100;
/// Maximum size of the read buffer and the write queue of an HTTP/1.1 connection.
pub const MAX_BUFFER_BYTES: usize = 128 * 1024;
pub const MAX_HTTP2_STREAMS: u32 = 100;
pub const HTTP2_STREAM_WINDOW: u32 = 256 * 1024;
/// Maximum connection-level receive window of an HTTP/2 client.
pub const MAX_HTTP2_CLIENT_WINDOW: u32 = 32 * HTTP2_STREAM_WINDOW;

/// Timeouts and queue limits. They are fields instead of constants so that tests can shorten them.
#[derive(Clone, Copy)]
pub struct ProxyLimits {
    /// Timeout for the handshake, and for a request head counted from its first byte.
    pub head_timeout: Duration,
    pub client_idle_timeout: Duration,
    /// Client idle timeout during shutdown. Idle connections are not closed at once, because a request may be in
    /// transit, which is unlikely once this timeout has passed.
    pub shutdown_idle_timeout: Duration,
    /// Idle timeout of pooled connections to tasks. It is short because many applications close idle connections after
    /// 5 s, and a request that races with that close may be lost.
    pub pool_idle_timeout: Duration,
    pub request_idle_timeout: Duration,
    pub tunnel_idle_timeout: Duration,
    /// Time after which a request that is still connecting to a task also tries another one.
    pub connect_timeout: Duration,
    /// Maximum time that a request waits for an available task.
    pub queue_timeout: Duration,
    /// Replaces `queue_timeout` while a service that can sleep has no task, and during a verified update.
    pub wake_timeout: Duration,
    /// Timeout for the head and for the body of an authentication service's response.
    pub auth_timeout: Duration,
    /// Requests are queued only for a service that had a ready task within this period.
    pub recent_task_window: Duration,
    /// Replaces `recent_task_window` during a verified update. It covers the verdict on a bad release, and the restart of
    /// the previous one.
    pub update_task_window: Duration,
    /// Queue capacity across all services. One service gets at most half of the capacity that other services leave
    /// free.
    pub max_queued_requests: usize,
    /// Time that a task has to respond to `Expect: 100-continue` before the body is sent anyway.
    pub continue_timeout: Duration,
    /// Maximum time for which the proxy drains input from a client that keeps sending after the last response.
    pub linger_timeout: Duration,
}

impl Default for ProxyLimits {
    fn default() -> Self {
        Self {
            head_timeout: Duration::from_secs(10),
            client_idle_timeout: Duration::from_secs(75),
            shutdown_idle_timeout: Duration::from_secs(1),
            pool_idle_timeout: Duration::from_secs(1),
            request_idle_timeout: Duration::from_secs(300),
            tunnel_idle_timeout: Duration::from_secs(3600),
            connect_timeout: Duration::from_secs(2),
            queue_timeout: Duration::from_secs(10),
            wake_timeout: Duration::from_secs(60),
            auth_timeout: Duration::from_secs(10),
            recent_task_window: Duration::from_secs(60),
            update_task_window: Duration::from_secs(300),
            max_queued_requests: 2000,
            continue_timeout: Duration::from_millis(250),
            linger_timeout: Duration::from_secs(5),
        }
    }
}
