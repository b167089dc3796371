//! Admits the requests of tasks, each by what is granted at its moment.
//!
//! *Guarantees*: more than `discover` is allowed, and anything is refused, only by a state that the leader has confirmed.
//! So a grant and its withdrawal hold for the next request, and programs that only discover cost the leader nothing.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use cluster_wire::Failure;
use http::StatusCode;
use http_body_util::BodyExt as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::timeout;

use super::{Grant, Rights, Scope};
use crate::error::Error;
use crate::reply::Reply;

const REQUESTS_MAX: usize = 64;
/// Log viewers and collectors keep one for each container.
const STREAMS_MAX: usize = 256;
/// Dashboards keep one for each container, and those of a service share their source.
const STATISTICS_MAX: usize = 256;
/// Programs ask for many objects at once, and few of them try again.
const TURN_WITHIN: Duration = Duration::from_secs(10);

/// Where the grant of one task is looked up. An error says why it has none.
#[async_trait::async_trait]
pub trait Grants: Send + Sync + 'static {
    /// As it is known here.
    fn known(&self) -> Result<Grant, String>;

    /// Waits until all that has been written is known here.
    async fn catch_up(&self) -> Result<(), Failure>;

    /// Returns when the task is known to lack this scope.
    async fn lacks(&self, scope: Scope);
}

/// The kinds of answers, each with its own limit. All but the first last for as long as the client likes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    Whole,
    Stream,
    Statistics,
}

/// What all connections of a task share.
pub struct TaskSocket {
    grants: Arc<dyn Grants>,
    requests: Arc<Semaphore>,
    streams: Arc<Semaphore>,
    statistics: Arc<Semaphore>,
}

/// One connection of a task.
pub struct Visit {
    socket: Arc<TaskSocket>,
    /// What the stream under way needs.
    needs: watch::Sender<Option<Scope>>,
    /// Of a request that has taken over the connection.
    upgraded: Mutex<Option<Pass>>,
}

/// Held until the answer is complete.
pub struct Pass {
    needs: watch::Sender<Option<Scope>>,
    _place: OwnedSemaphorePermit,
}

impl TaskSocket {
    pub fn new(grants: Arc<dyn Grants>) -> Self {
        let room = |places| Arc::new(Semaphore::new(places));
        Self {
            grants,
            requests: room(REQUESTS_MAX),
            streams: room(STREAMS_MAX),
            statistics: room(STATISTICS_MAX),
        }
    }

    async fn place(&self, answer: Answer) -> Result<OwnedSemaphorePermit, Error> {
        let at_once = |room: &Arc<Semaphore>| room.clone().try_acquire_owned().ok();
        let (place, most, what) = match answer {
            Answer::Whole => {
                let turn = timeout(TURN_WITHIN, self.requests.clone().acquire_owned()).await;
                (turn.ok().and_then(Result::ok), REQUESTS_MAX, "requests")
            }
            Answer::Stream => (at_once(&self.streams), STREAMS_MAX, "streams"),
            Answer::Statistics => {
                (at_once(&self.statistics), STATISTICS_MAX, "streams of statistics")
            }
        };
        place.ok_or_else(|| {
            let message =
                format!("this socket has {most} {what} under way; try again when one has ended");
            Error::new(StatusCode::TOO_MANY_REQUESTS, message)
        })
    }

    async fn rights(&self, needs: Scope) -> Result<Rights, Error> {
        let is_plain = |grant: &Grant| grant.scope().max(needs) == Scope::Discover;
        if let Some(grant) = self.grants.known().ok().filter(is_plain) {
            return grant.admit(needs);
        }
        self.grants.catch_up().await?;
        self.grants.known().map_err(|why| Error::new(StatusCode::FORBIDDEN, why))?.admit(needs)
    }
}

impl Visit {
    pub fn new(socket: Arc<TaskSocket>) -> Self {
        Self { socket, needs: watch::Sender::new(None), upgraded: Mutex::default() }
    }

    /// Returns when the task has lost the right to the stream under way. The connection must then be closed.
    pub async fn withdrawn(&self) {
        let mut under_way = self.needs.subscribe();
        loop {
            let needs = *under_way.borrow_and_update();
            let lacking = async {
                match needs {
                    Some(scope) => self.socket.grants.lacks(scope).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                _ = under_way.changed() => {}
                () = lacking => return,
            }
        }
    }

    pub(crate) async fn admit(
        &self,
        needs: Scope,
        answer: Answer,
    ) -> Result<(Rights, Pass), Error> {
        let _place = self.socket.place(answer).await?;
        let rights = self.socket.rights(needs).await?;
        // A write is answered, even if it takes its author's grant away.
        self.needs.send_replace((answer != Answer::Whole).then_some(needs));
        Ok((rights, Pass { needs: self.needs.clone(), _place }))
    }

    /// Keeps the pass for as long as the reply lasts.
    pub(crate) fn accompany(&self, reply: Reply, pass: Pass) -> Reply {
        if reply.status() == StatusCode::SWITCHING_PROTOCOLS {
            *self.upgraded.lock().unwrap_or_else(PoisonError::into_inner) = Some(pass);
            return reply;
        }
        // Unlike a mapping of frames, this keeps the body's length.
        let holding = move |error| {
            let _held = &pass;
            error
        };
        reply.map(|body| body.map_err(holding).boxed_unsync())
    }
}

impl Drop for Pass {
    fn drop(&mut self) {
        self.needs.send_replace(None);
    }
}
