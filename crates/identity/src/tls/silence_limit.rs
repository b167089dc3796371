//! Ends a connection whose peer has stopped sending.
//!
//! HTTP/2 fixes a connection's ping timeout when the connection is opened. A client that opened it with a
//! [lengthened timeout](super::adaptive_timeout) uses this module to return to the usual timeout once the connection is
//! stable. A healthy peer acknowledges every ping, so silence for one ping interval and one ping timeout is a missed
//! ping. Any received byte counts, so a bulk transfer on a slow link is not interrupted.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};

use super::adaptive_timeout::STABLE_AFTER;

/// A stream whose reads fail if it is stable and the peer has missed a ping.
pub struct SilenceLimited<S> {
    tls: S,
    timer: Option<SilenceTimer>,
}

struct SilenceTimer {
    stable_at: Instant,
    ping_interval: Duration,
    ping_timeout: Duration,
    /// Whether the ping interval has passed. The timeout is counted from the moment at which this process notices that,
    /// because a process that was paused has not sent its ping yet.
    awaits_ping_reply: bool,
    sleep: Pin<Box<Sleep>>,
}

impl<S> SilenceLimited<S> {
    /// Wraps a new connection. Without a `ping_timeout`, the stream behaves like `tls`.
    pub fn new(tls: S, ping_interval: Duration, ping_timeout: Option<Duration>) -> Self {
        let timer = ping_timeout.map(|ping_timeout| {
            let stable_at = Instant::now() + STABLE_AFTER;
            let sleep = Box::pin(sleep_until(stable_at));
            SilenceTimer { stable_at, ping_interval, ping_timeout, awaits_ping_reply: false, sleep }
        });
        Self { tls, timer }
    }
}

impl SilenceTimer {
    fn restart(&mut self) {
        self.awaits_ping_reply = false;
        self.sleep.as_mut().reset(self.stable_at.max(Instant::now() + self.ping_interval));
    }

    fn poll_expired(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            ready!(self.sleep.as_mut().poll(cx));
            if std::mem::replace(&mut self.awaits_ping_reply, true) {
                return Poll::Ready(());
            }
            self.sleep.as_mut().reset(Instant::now() + self.ping_timeout);
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for SilenceLimited<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.tls).poll_read(cx, buf);
        let Some(timer) = &mut self.timer else { return read };
        if read.is_ready() {
            timer.restart();
            return read;
        }
        ready!(timer.poll_expired(cx));
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the peer did not answer a ping")))
    }
}

forward_async_write!(SilenceLimited<S>, S);

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    const INTERVAL: Duration = Duration::from_millis(1100);
    const TIMEOUT: Duration = Duration::from_millis(600);

    /// Returns the time until a read fails, if the peer sends `bytes` bytes, one every 1.5 s, and then stays silent.
    async fn time_until_failure(bytes: u32, timeout: Option<Duration>) -> Option<Duration> {
        let (client, mut server) = duplex(64);
        let mut client = SilenceLimited::new(client, INTERVAL, timeout);
        let start = Instant::now();
        let send = async {
            for _ in 0..bytes {
                tokio::time::sleep(Duration::from_millis(1500)).await;
                server.write_u8(1).await.unwrap();
            }
            tokio::time::sleep(Duration::from_secs(3600)).await;
        };
        let mut received = Vec::new();
        tokio::select! {
            () = send => None,
            result = client.read_to_end(&mut received) => {
                assert_eq!(result.unwrap_err().kind(), io::ErrorKind::TimedOut);
                Some(start.elapsed())
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stable_connection_fails_after_one_missed_ping() {
        let last_byte_at = Duration::from_secs(60);
        let elapsed = time_until_failure(40, Some(TIMEOUT)).await;
        assert_eq!(elapsed, Some(last_byte_at + INTERVAL + TIMEOUT));
    }

    #[tokio::test(start_paused = true)]
    async fn limit_does_not_apply_to_new_or_unlimited_connections() {
        assert_eq!(time_until_failure(1, Some(TIMEOUT)).await, Some(STABLE_AFTER + TIMEOUT));
        assert_eq!(time_until_failure(40, None).await, None);
    }
}
