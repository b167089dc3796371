//! The bounds on time and size that routes do not set.

use std::time::Duration;

/// Of a request's or a response's head. hyper allows 100 fields by itself.
pub const HEAD_BYTES: usize = 64 * 1024;
pub const HEAD_FIELDS: usize = 100;
/// What an HTTP/1.1 connection reads or queues at once.
pub const BUFFER_BYTES: usize = 128 * 1024;
pub const HTTP2_STREAMS: u32 = 100;
pub const HTTP2_STREAM_WINDOW: u32 = 256 * 1024;
/// The largest window of a client's connection.
pub const HTTP2_CLIENT_WINDOW: u32 = 32 * HTTP2_STREAM_WINDOW;

/// A value, so that tests need not wait for minutes.
#[derive(Clone, Copy)]
pub struct Limits {
    /// For a handshake, and for a request's head from its first byte.
    pub head: Duration,
    pub idle_client: Duration,
    /// While retiring. A client that is quiet for so long is unlikely to send a request just as we close.
    pub idle_client_retiring: Duration,
    /// Short, since many applications close after 5 s, and a request that crosses their close may be lost.
    pub idle_task: Duration,
    pub silence: Duration,
    pub tunnel_silence: Duration,
    /// For a connection to a task, where there is another task to try.
    pub connect: Duration,
    /// How long a request waits for a task.
    pub wait: Duration,
    /// Requests wait only for a service that had a task so recently.
    pub recently: Duration,
    /// For all services together. One service gets at most half of the places that the others leave free.
    pub waiting_requests: usize,
    /// How long a task has to answer `Expect: 100-continue` before the body is sent anyway.
    pub expect_continue: Duration,
    /// How long we go on reading from a client that still sends after our last response.
    pub linger: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            head: Duration::from_secs(10),
            idle_client: Duration::from_secs(75),
            idle_client_retiring: Duration::from_secs(1),
            idle_task: Duration::from_secs(1),
            silence: Duration::from_secs(300),
            tunnel_silence: Duration::from_secs(3600),
            connect: Duration::from_secs(2),
            wait: Duration::from_secs(10),
            recently: Duration::from_secs(60),
            waiting_requests: 2000,
            expect_continue: Duration::from_millis(250),
            linger: Duration::from_secs(5),
        }
    }
}
