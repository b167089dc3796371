//! Idle timeout: fires when no bytes were transferred for too long. Recording activity does not touch the timer, which
//! is only rescheduled when it fires.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

use crate::task::ReplayableUpload;

pub struct IdleTimeout {
    duration: Duration,
    last_activity: Instant,
    timer: Option<Pin<Box<Sleep>>>,
}

impl IdleTimeout {
    pub fn new(duration: Duration) -> Self {
        Self { duration, last_activity: Instant::now(), timer: None }
    }

    pub fn duration(&self) -> Duration {
        self.duration
    }

    pub fn record_activity(&mut self, now: Instant) {
        self.last_activity = now;
    }

    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.poll_with_upload(cx, None)
    }

    /// Like [`poll`](Self::poll), but progress of the upload also counts as activity.
    pub fn poll_with_upload(
        &mut self,
        cx: &mut Context<'_>,
        upload: Option<&ReplayableUpload>,
    ) -> Poll<()> {
        let timer = self
            .timer
            .get_or_insert_with(|| Box::pin(sleep_until(self.last_activity + self.duration)));
        loop {
            ready!(timer.as_mut().poll(cx));
            let last_activity = upload
                .and_then(ReplayableUpload::last_progress_at)
                .map_or(self.last_activity, |at| at.max(self.last_activity));
            if last_activity + self.duration <= timer.deadline() {
                return Poll::Ready(());
            }
            timer.as_mut().reset(last_activity + self.duration);
        }
    }
}
