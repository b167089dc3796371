//! The `/events` endpoint, which reports cluster activity as Docker events.
//!
//! Container, service and node events are derived by comparing cluster snapshots (module `changes`). Network, volume,
//! secret and config events come from the cluster's event log (module `history`). Neither source needs a queue: a slow
//! client receives the accumulated changes when it resumes reading.
//!
//! Past events consist of the event log, which the cluster retains for a day, and the starts and exits of the
//! containers that are still listed.

mod changes;
mod event;
mod history;

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};

use self::event::{DockerEvent, FILTERS};
use self::history::EventLogReader;
use crate::access::{AccessScope, CallerRights};
use crate::context::RequestContext;
use crate::error::DockerError;
use crate::mirror::{ClusterMirror, ClusterSnapshot};
use crate::reply::{self, Reply};
use crate::route::routes;
use crate::time::{NANOS_PER_MS, now_ms};

routes! {
    GET "/events" Discover => events;
}

type EventBatches = BoxStream<'static, Result<Vec<DockerEvent>, DockerError>>;

async fn events(ctx: RequestContext) -> Result<Reply, DockerError> {
    let filters = ctx.filters(FILTERS)?;
    let (since, until) =
        (ctx.timestamp_param("since")?, ctx.timestamp_param("until")?.filter(|time| *time > 0));
    if since.zip(until).is_some_and(|(since, until)| since > until) {
        return Err(DockerError::invalid("`since` time cannot be after `until` time"));
    }
    let since_ms = since.map(|nanos| nanos / NANOS_PER_MS).or(until.map(|_| 0));
    let until_ms = until.map_or(u64::MAX, |nanos| nanos / NANOS_PER_MS);

    let objects = ctx.objects().await?;
    let mut past =
        if since_ms.is_some() { changes::past_events(&objects, &ctx.rights) } else { Vec::new() };
    let mut live_streams =
        vec![watch_changes(ctx.engine.mirror.clone(), objects.clone(), ctx.rights.clone())];
    // The event log is opened only if needed. Traefik and `docker stats` request only container events, which come from
    // the local snapshots and so put no load on the managers.
    if filters.matches_any("type", |kind| kind != "container") {
        let (log_reader, past_log_events) = EventLogReader::open(&ctx, &objects, since_ms).await?;
        past.extend(past_log_events);
        live_streams.push(log_reader.follow());
    }
    past.sort_by_key(|event| event.at_ms);

    let deadline = async move {
        match until {
            Some(_) => {
                tokio::time::sleep(Duration::from_millis(until_ms.saturating_sub(now_ms()))).await
            }
            None => pending().await,
        }
    };
    let batches =
        stream::iter([Ok(past)]).chain(stream::select_all(live_streams).take_until(deadline));
    let time_range = since_ms.unwrap_or(0)..=until_ms;
    let can_see_secrets = ctx.rights.scope > AccessScope::Discover;
    let lines = batches.map_ok(move |mut events| {
        events.retain(|event| time_range.contains(&event.at_ms) && event.matches_filters(&filters));
        events.retain(|event| can_see_secrets || event.kind != "secret");
        stream::iter(events).map(|event| Ok(reply::json_line(event.into_json())))
    });
    Ok(reply::stream(reply::JSON, lines.try_flatten()))
}

fn watch_changes(
    mirror: ClusterMirror,
    previous: Arc<ClusterSnapshot>,
    rights: CallerRights,
) -> EventBatches {
    let next = |(mirror, previous, rights): (ClusterMirror, Arc<ClusterSnapshot>, CallerRights)| async move {
        let objects = mirror.next_snapshot(&previous).await?;
        let events = changes::events_between(&previous, &objects, &rights, now_ms());
        Ok(Some((events, (mirror, objects, rights))))
    };
    stream::try_unfold((mirror, previous, rights), next).boxed()
}
