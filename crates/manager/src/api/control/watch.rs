//! `Watch`: streams the events and objects of the whole cluster.
//!
//! A watcher consists of an event cursor and the last view that it was sent. A slow client therefore needs no queue: it
//! receives the difference when it resumes reading.

mod objects;
mod service;

use std::time::Duration;

use cluster_daemon::OnError;
use cluster_model::State;
use cluster_model::event::EventCursor;
use cluster_pb::control::v1::{WatchRequest, WatchResponse};
use cluster_raft::StateView;
use cluster_wire::event::{self, EventFilter};
use cluster_wire::{ApiError, Code};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::context::ManagerContext;

pub use service::watch_service;

const EVENTS_PER_RESPONSE_MAX: usize = 500;
/// Delay between two updates, which batches rapid changes.
const BATCH_DELAY: Duration = Duration::from_millis(50);
/// Interval at which the manager checks that it still reaches the leader, so that an idle stream means that nothing
/// changed.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(5);

type WatchSender = mpsc::Sender<Result<WatchResponse, Status>>;

pub async fn run(
    context: &ManagerContext,
    request: WatchRequest,
) -> Result<ReceiverStream<Result<WatchResponse, Status>>, ApiError> {
    let WatchRequest { events, objects, follow, stale, revisions, changes } = request;
    let filter = events.map(EventFilter::new).transpose()?;
    if filter.is_none() && !objects && !changes {
        return Err(ApiError::invalid_field("events", "set it, or `objects`"));
    }
    let view = context.read(stale).await?;
    if let Some(filter) = &filter {
        validate_filter(&view, filter, stale)?;
    }
    let (sender, receiver) = mpsc::channel(1);
    let cursor = filter.as_ref().and_then(|filter| filter.after);
    let last_state = objects.then(State::default);
    let mut watcher = ClusterWatcher {
        context: context.clone(),
        sender,
        filter,
        cursor,
        last_state,
        with_revisions: revisions,
        sent_index: changes.then_some(0),
    };
    context.dispatch.request_scope.spawn("watch", OnError::Log, async move {
        let is_connected = watcher.send_updates(&view, true).await.is_some();
        // Release the initial view, or the watcher would keep that state in memory for as long as it runs, possibly for
        // days.
        drop(view);
        if is_connected && follow {
            watcher.follow(stale).await;
        }
    });
    Ok(ReceiverStream::new(receiver))
}

fn validate_filter(view: &StateView, filter: &EventFilter, stale: bool) -> Result<(), ApiError> {
    if view.state.events().is_none() {
        let message = "this cluster keeps no events yet: they begin once every manager runs this release; \
                       `clusterctl manager ls` shows which do";
        return Err(ApiError::new(Code::NotUnderstood, message));
    }
    match filter.after {
        Some(after) if after.0 > view.applied_index && !stale => {
            let problem = format!("this cluster never had the cursor {after}");
            Err(ApiError::invalid_field("events.after", problem))
        }
        _ => Ok(()),
    }
}

struct ClusterWatcher {
    context: ManagerContext,
    sender: WatchSender,
    filter: Option<EventFilter>,
    /// The position in the event history. With `None`, the stream starts at the oldest retained event, without
    /// reporting a gap.
    cursor: Option<EventCursor>,
    /// The state that was last sent, or `None` if the client requested no objects.
    last_state: Option<State>,
    with_revisions: bool,
    /// The log index of the last response, or `None` if the client did not ask for every change of the index.
    sent_index: Option<u64>,
}

impl ClusterWatcher {
    async fn follow(&mut self, stale: bool) -> Option<()> {
        let mut feed = self.context.raft.subscribe_applied();
        let mut leader_checks = tokio::time::interval(LEADER_CHECK_INTERVAL);
        leader_checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            self.send_updates(&self.context.raft.view(), false).await?;
            tokio::time::sleep(BATCH_DELAY).await;
            tokio::select! {
                biased;
                () = self.sender.closed() => return None,
                // A manager that is partitioned from the leader ends the stream with an error.
                _ = leader_checks.tick() => if let Err(failure) = self.context.read(stale).await {
                    return self.sender.send(Err(failure.into())).await.ok();
                },
                changed = feed.changed() => changed.ok()?,
            }
        }
    }

    /// Sends the events and objects of a view that the client has not received yet. Returns `None` if the client has
    /// disconnected.
    async fn send_updates(&mut self, view: &StateView, is_first: bool) -> Option<()> {
        let last_state = self
            .last_state
            .as_mut()
            .map(|last_state| std::mem::replace(last_state, view.state.clone()));
        let now_ms = self.context.clock.now_ms();
        let last_state = last_state.as_ref().unwrap_or(&view.state);
        let rights = self.context.rights.clone();
        let mut objects = objects::changed_object_pages(
            last_state,
            &view.state,
            &rights,
            self.with_revisions,
            now_ms,
        )
        .peekable();
        let sent_index =
            self.sent_index.as_mut().map(|sent| std::mem::replace(sent, view.applied_index));
        let mut must_send = is_first || sent_index.is_some_and(|sent| sent != view.applied_index);
        loop {
            let mut response = objects.next().unwrap_or_default();
            let has_objects = response != WatchResponse::default();
            let has_more_events = self.add_events(&view.state, &mut response);
            // `current` marks the response after which the client is up to date.
            let current = !has_more_events && objects.peek().is_none();
            if must_send || has_objects || response.gap || !response.events.is_empty() {
                let response = WatchResponse { index: view.applied_index, current, ..response };
                self.sender.send(Ok(response)).await.ok()?;
                must_send = true;
            }
            if current {
                return Some(());
            }
        }
    }

    /// Adds the next page of events to the response. Returns true if more events follow.
    fn add_events(&mut self, state: &State, response: &mut WatchResponse) -> bool {
        let Some((filter, history)) = self.filter.as_ref().zip(state.events()) else {
            return false;
        };
        let (from, audit) = (self.cursor.unwrap_or_default(), state.audit_trail());
        let (events, last_evicted, end, since_ms): (Box<dyn Iterator<Item = _>>, _, _, _) =
            if filter.reads_audit_trail() {
                (
                    Box::new(audit.after(from)),
                    audit.last_evicted(),
                    audit.end_cursor(),
                    audit.since_ms(),
                )
            } else {
                (
                    Box::new(history.after(from)),
                    history.last_evicted(),
                    history.end_cursor(),
                    history.since_ms(),
                )
            };
        // The audit trail evicts from its middle, so a cursor of this stream's own pages can precede an evicted event.
        response.gap = self.cursor.is_some_and(|cursor| cursor < last_evicted)
            && (!filter.reads_audit_trail() || self.cursor == filter.after);
        let matching =
            events.filter(|(_, event)| filter.matches(event) && self.context.sees_event(event));
        let page: Vec<_> = matching.take(EVENTS_PER_RESPONSE_MAX).collect();
        let full_page_end = page.get(EVENTS_PER_RESPONSE_MAX - 1).map(|(cursor, _)| *cursor);
        let cursor = full_page_end.unwrap_or(end.max(from));
        response.events =
            page.into_iter().map(|(cursor, entry)| event::event(cursor, entry)).collect();
        response.cursor = cursor.to_string();
        response.kept_since_ms = since_ms;
        self.cursor = Some(cursor);
        full_page_end.is_some()
    }
}
