//! The cluster's API for many requests at once: a [`Client`] makes one call at a time, so each call borrows one.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use cluster_client::contexts::Selection;
use cluster_client::{Client, Code, Error, Exit};
use cluster_docker::{Control, Streamed};
use cluster_pb::control::v1 as pb;
use cluster_wire::Failure;
use futures::{StreamExt, TryStreamExt};
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tonic::Streaming;

use crate::invocation::Global;

const CALLS_AT_ONCE: usize = 16;
/// A client renews the context's certificate only at its first call.
const CLIENT_AGE_MAX: Duration = Duration::from_secs(600);

pub struct Clients {
    selection: Selection,
    timeout: Duration,
    turns: Semaphore,
    idle: Mutex<Vec<(Instant, Client)>>,
}

struct Borrowed<'a> {
    client: Client,
    opened: Instant,
    _turn: Option<SemaphorePermit<'a>>,
}

impl Clients {
    pub fn new(global: &Global) -> Result<Self, Error> {
        // By its file, so that a later `context use` does not lead the socket to another cluster.
        let selection = Selection { file: Some(global.selection().path()?), name: None };
        let turns = Semaphore::new(CALLS_AT_ONCE);
        Ok(Self { selection, timeout: global.timeout, turns, idle: Mutex::default() })
    }

    fn idle(&self) -> MutexGuard<'_, Vec<(Instant, Client)>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn borrow(&self) -> Result<Borrowed<'_>, Failure> {
        let _turn = self.turns.acquire().await.ok();
        self.idle().retain(|(opened, _)| opened.elapsed() < CLIENT_AGE_MAX);
        let idle = self.idle().pop();
        let (opened, client) = match idle {
            Some(idle) => idle,
            None => (Instant::now(), Client::open(&self.selection, self.timeout).map_err(failure)?),
        };
        Ok(Borrowed { client, opened, _turn })
    }

    /// A client that has lost its manager, or found an older one, is not kept: a new one tries all of them.
    fn give_back<T>(&self, borrowed: Borrowed<'_>, done: Result<T, Error>) -> Result<T, Failure> {
        let is_there = done.as_ref().err().is_none_or(|error| error.exit == Exit::Refused);
        if is_there && borrowed.client.serves_docker() {
            self.idle().push((borrowed.opened, borrowed.client));
        }
        done.map_err(failure)
    }
}

/// An older manager would send services and tasks without their revisions and addresses.
pub fn check(client: &Client) -> Result<(), Error> {
    if client.serves_docker() {
        return Ok(());
    }
    let error = Error::refused("the managers are of an earlier release, which lacks Docker's API");
    Err(Error { code: Some(Code::OlderManager), ..error.hint(Code::OlderManager.hint()) })
}

fn failure(error: Error) -> Failure {
    let code = error.code.unwrap_or(match error.exit {
        Exit::Unreachable | Exit::TimedOut => Code::NoLeader,
        _ => Code::Internal,
    });
    let mut message = [vec![error.message], error.causes].concat().join(": ");
    // Such as that a write may have happened.
    if let Some(hint) = error.hint.filter(|_| error.code.is_none()) {
        message = format!("{message}; {hint}");
    }
    Failure::new(code, message)
}

/// A stream keeps its client to itself. A few that nobody reads, as behind `docker logs | less`, fill the window of their
/// connection, and would hold up all else on it.
fn streamed<T: Send + 'static>(client: Client, responses: Streaming<T>) -> Streamed<T> {
    let broke = move |status: tonic::Status| {
        let _held = &client;
        match Error::from_status(&status) {
            Error { code: None, .. } => {
                Failure::new(Code::Stopping, "the manager's connection broke")
            }
            error => failure(error),
        }
    };
    responses.map_err(broke).boxed()
}

macro_rules! implement {
    ($($call:ident($request:ident) -> $response:ident;)*) => {
        #[async_trait::async_trait]
        impl Control for Clients {
            $(async fn $call(&self, request: pb::$request) -> Result<pb::$response, Failure> {
                let mut borrowed = self.borrow().await?;
                let done = borrowed.client.$call(request).await;
                self.give_back(borrowed, done)
            })*

            async fn watch(
                &self,
                request: pb::WatchRequest,
            ) -> Result<Streamed<pb::WatchResponse>, Failure> {
                let mut borrowed = self.borrow().await?;
                let done = borrowed.client.watch(request).await;
                let done = done.and_then(|responses| check(&borrowed.client).map(|()| responses));
                Ok(streamed(borrowed.client, done.map_err(failure)?))
            }

            async fn logs(
                &self,
                request: pb::LogsRequest,
            ) -> Result<Streamed<pb::LogsResponse>, Failure> {
                let mut borrowed = self.borrow().await?;
                let done = borrowed.client.logs(request).await;
                Ok(streamed(borrowed.client, done.map_err(failure)?))
            }

            async fn exec(
                &self,
                start: pb::ExecStart,
            ) -> Result<(mpsc::Sender<pb::ExecRequest>, Streamed<pb::ExecResponse>), Failure> {
                let mut borrowed = self.borrow().await?;
                let done = borrowed.client.exec(start).await;
                let (input, output) = done.map_err(failure)?;
                Ok((input, streamed(borrowed.client, output)))
            }
        }
    };
}

cluster_docker::with_calls!(implement);
