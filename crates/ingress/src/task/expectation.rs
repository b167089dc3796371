//! `Expect: 100-continue` (RFC 9110, section 10.1.1).
//!
//! The client is asked for the body only when the task has asked for it, so the task can refuse an upload before it
//! begins. Many servers ignore the header and wait for the body, so the client is also asked after a timeout.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::time::{Sleep, sleep};

pub struct Expectation {
    /// Zero if there is nothing to wait for.
    timeout: Duration,
    /// It starts when the request's head is sent to a task.
    timer: Option<Pin<Box<Sleep>>>,
    waker: Option<Waker>,
}

impl Expectation {
    pub fn new(timeout: Duration) -> Self {
        Self { timeout, timer: None, waker: None }
    }

    /// Ends the wait for the task.
    pub fn release(&mut self) {
        self.timeout = Duration::ZERO;
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    /// Ready when the client should get `100 Continue`.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.timeout.is_zero() {
            return Poll::Ready(());
        }
        self.waker = Some(cx.waker().clone());
        self.timer.get_or_insert_with(|| Box::pin(sleep(self.timeout))).as_mut().poll(cx)
    }
}
