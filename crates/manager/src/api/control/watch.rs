//! `Watch`: events and objects of the whole cluster.
//!
//! A reader is a cursor and the last view that it got. So a slow one costs no queue: it gets the difference when it reads on.

mod objects;
mod service;

use std::time::Duration;

use cluster_daemon::OnError;
use cluster_model::State;
use cluster_model::event::Cursor;
use cluster_pb::control::v1::{WatchRequest, WatchResponse};
use cluster_raft::View;
use cluster_wire::event::{self, Query};
use cluster_wire::{Code, Failure};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::context::Context;

pub use service::watch_service;

const EVENTS_AT_ONCE: usize = 500;
/// Changes that come faster are sent together.
const PAUSE: Duration = Duration::from_millis(50);
/// How often a manager makes sure that its silence means that nothing happens.
const CHECK_PERIOD: Duration = Duration::from_secs(5);

type Sender = mpsc::Sender<Result<WatchResponse, Status>>;

pub async fn run(
    context: &Context,
    request: WatchRequest,
) -> Result<ReceiverStream<Result<WatchResponse, Status>>, Failure> {
    let WatchRequest { events, objects, follow, stale, revisions } = request;
    let query = events.map(Query::new).transpose()?;
    if query.is_none() && !objects {
        return Err(Failure::invalid_field("events", "set it, or `objects`"));
    }
    let view = context.read(stale).await?;
    if let Some(query) = &query {
        check(&view, query, stale)?;
    }
    let (sender, receiver) = mpsc::channel(1);
    let cursor = query.as_ref().and_then(|query| query.after);
    let seen = objects.then(State::default);
    let mut reader = Reader { context: context.clone(), sender, query, cursor, seen, revisions };
    context.dispatch.calls.spawn("watch", OnError::Log, async move {
        let is_there = reader.send(&view, true).await.is_some();
        // Or each reader would keep the state of its first moment in memory, for days.
        drop(view);
        if is_there && follow {
            reader.follow(stale).await;
        }
    });
    Ok(ReceiverStream::new(receiver))
}

fn check(view: &View, query: &Query, stale: bool) -> Result<(), Failure> {
    if view.state.events().is_none() {
        let message = "this cluster keeps no events yet: they begin once every manager runs this release; \
                       `clusterctl manager ls` shows which do";
        return Err(Failure::new(Code::NotUnderstood, message));
    }
    match query.after {
        Some(after) if after.0 > view.applied_index && !stale => {
            let problem = format!("this cluster never had the cursor {after}");
            Err(Failure::invalid_field("events.after", problem))
        }
        _ => Ok(()),
    }
}

struct Reader {
    context: Context,
    sender: Sender,
    query: Option<Query>,
    /// None: before all events, whatever was forgotten.
    cursor: Option<Cursor>,
    /// None: it wants no objects.
    seen: Option<State>,
    revisions: bool,
}

impl Reader {
    async fn follow(&mut self, stale: bool) -> Option<()> {
        let mut feed = self.context.raft.feed();
        let mut checks = tokio::time::interval(CHECK_PERIOD);
        checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            self.send(&self.context.raft.view(), false).await?;
            tokio::time::sleep(PAUSE).await;
            tokio::select! {
                biased;
                () = self.sender.closed() => return None,
                // Cut off from the others, this manager sends its readers away.
                _ = checks.tick() => if let Err(failure) = self.context.read(stale).await {
                    return self.sender.send(Err(failure.into())).await.ok();
                },
                changed = feed.changed() => changed.ok()?,
            }
        }
    }

    /// All that the reader lacks of a view. None: it has left.
    async fn send(&mut self, view: &View, is_first: bool) -> Option<()> {
        let seen = self.seen.as_mut().map(|seen| std::mem::replace(seen, view.state.clone()));
        let now_ms = self.context.clock.now_ms();
        let seen = seen.as_ref().unwrap_or(&view.state);
        let mut objects = objects::pages(seen, &view.state, self.revisions, now_ms).peekable();
        let mut has_sent = false;
        loop {
            let mut response = objects.next().unwrap_or_default();
            let has_objects = response != WatchResponse::default();
            let has_more_events = self.add_events(&view.state, &mut response);
            let current = !has_more_events && objects.peek().is_none();
            if is_first || has_sent || has_objects || response.gap || !response.events.is_empty() {
                let response = WatchResponse { index: view.applied_index, current, ..response };
                self.sender.send(Ok(response)).await.ok()?;
                has_sent = true;
            }
            if current {
                return Some(());
            }
        }
    }

    /// True: more follow.
    fn add_events(&mut self, state: &State, response: &mut WatchResponse) -> bool {
        let Some((query, history)) = self.query.as_ref().zip(state.events()) else { return false };
        response.gap = self.cursor.is_some_and(|cursor| cursor < history.forgotten());
        let from = self.cursor.unwrap_or_default();
        let wanted = history.after(from).filter(|(_, event)| query.admits(event));
        let page: Vec<_> = wanted.take(EVENTS_AT_ONCE).collect();
        let last = page.get(EVENTS_AT_ONCE - 1).map(|(cursor, _)| *cursor);
        let cursor = last.unwrap_or(history.end().max(from));
        response.events = page.into_iter().map(|(cursor, it)| event::event(cursor, it)).collect();
        response.cursor = cursor.to_string();
        response.kept_since_ms = history.since_ms();
        self.cursor = Some(cursor);
        last.is_some()
    }
}
