//! The body of a task's response, together with the resources that the request holds until the body ends.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use http::HeaderMap;
use hyper::body::{Body, Incoming};
use tokio::time::Instant;

use super::{AbortReason, FramePoll, IdleTimeout, local_reply};
use crate::task::{InFlightGuard, ReplayableUpload, TaskConnection, TaskLease};

const TASK_REMOVED_REASON: &str = "task-left";

pub struct TaskBody {
    pub body: Incoming,
    pub connection: Option<TaskConnection>,
    pub upload: Option<ReplayableUpload>,
    pub idle_timeout: IdleTimeout,
    /// Completes when the drain period of a removed task is over. Set only for event streams.
    pub drain_deadline: Option<BoxFuture<'static, ()>>,
    pub is_grpc: bool,
    pub has_ended: bool,
    /// Time for which the connection stays in the pool after the response.
    pub pool_idle_timeout: Duration,
    /// Counts this request as active on its task.
    pub lease: TaskLease,
    pub _in_flight: Option<InFlightGuard>,
}

impl TaskBody {
    pub fn poll_frame(&mut self, cx: &mut Context<'_>) -> FramePoll {
        if self.has_ended {
            return Poll::Ready(None);
        }
        if self.drain_deadline.take_if(|drained| drained.as_mut().poll(cx).is_ready()).is_some() {
            return Poll::Ready(Some(Err(AbortReason(TASK_REMOVED_REASON))));
        }
        let mut poll_body = |cx: &mut Context<'_>| Pin::new(&mut self.body).poll_frame(cx);
        let polled = match &mut self.connection {
            Some(TaskConnection::Http1(connection)) => connection.drive(cx, poll_body),
            _ => poll_body(cx),
        };
        let Poll::Ready(frame) = polled else {
            let timed_out = self.idle_timeout.poll_with_upload(cx, self.upload.as_ref());
            return timed_out.map(|()| Some(Err(AbortReason("task-silent"))));
        };
        self.idle_timeout.record_activity(Instant::now());
        self.has_ended = frame
            .as_ref()
            .is_none_or(|result| result.as_ref().is_ok_and(|result| result.is_trailers()));
        Poll::Ready(frame.map(|frame| frame.map_err(|_| AbortReason("task-closed"))))
    }

    /// Ends an aborted body cleanly if the protocol allows it: gRPC reports the error in trailers, and an event stream
    /// client discards a partial event and reconnects. Returns the trailers to send, if any, or `None` if the
    /// connection must be aborted.
    pub(super) fn end_gracefully(&self, reason: AbortReason) -> Option<Option<HeaderMap>> {
        if self.body.size_hint().exact().is_some() {
            None
        } else if self.is_grpc {
            Some(Some(local_reply::grpc_status(local_reply::GRPC_UNAVAILABLE, &reason.to_string())))
        } else {
            (reason.0 == TASK_REMOVED_REASON).then_some(None)
        }
    }
}

impl Drop for TaskBody {
    fn drop(&mut self) {
        if let Some(TaskConnection::Http1(mut connection)) = self.connection.take()
            && (self.has_ended || self.body.is_end_stream())
            && self.upload.as_ref().is_none_or(ReplayableUpload::has_ended)
            && connection.is_ready()
        {
            self.lease.task.pool.put_idle(connection, self.pool_idle_timeout);
        }
    }
}
