//! `Expect: 100-continue` (RFC 9110, section 10.1.1).
//!
//! The proxy sends `100 Continue` to the client only after the task has responded with that status, so the task can
//! reject an upload before the upload starts. Many servers ignore the header and wait for the body, so the proxy also
//! sends `100 Continue` after a timeout.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::time::{Sleep, sleep};

pub struct ExpectContinue {
    /// Maximum time to wait for the task. Zero if no wait is needed.
    timeout: Duration,
    /// The timer starts when the request head is sent to a task.
    timer: Option<Pin<Box<Sleep>>>,
    waker: Option<Waker>,
}

impl ExpectContinue {
    pub fn new(timeout: Duration) -> Self {
        Self { timeout, timer: None, waker: None }
    }

    /// Stops waiting for the task, so that the client may send the body.
    pub fn stop_waiting(&mut self) {
        self.timeout = Duration::ZERO;
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    /// Returns `Ready` when `100 Continue` should be sent to the client.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.timeout.is_zero() {
            return Poll::Ready(());
        }
        self.waker = Some(cx.waker().clone());
        self.timer.get_or_insert_with(|| Box::pin(sleep(self.timeout))).as_mut().poll(cx)
    }
}
