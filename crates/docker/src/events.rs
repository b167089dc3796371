//! What happens in the cluster, as Docker's events.
//!
//! Those of containers, services and nodes come from comparing copies of the cluster (`changes`), those of networks,
//! volumes, secrets and configs from the cluster's own events (`history`). Neither needs a queue: a slow client gets
//! the difference when it reads on.
//!
//! The past has what the cluster keeps for a day, and the starts and ends of the containers that are still listed.

mod changes;
mod event;
mod history;

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};

use self::event::{Event, FILTERS};
use self::history::History;
use crate::access::{Rights, Scope};
use crate::call::Call;
use crate::error::Error;
use crate::mirror::{Mirror, Objects};
use crate::reply::{self, Reply};
use crate::route::routes;
use crate::time::{NANOS_PER_MS, now_ms};

routes! {
    GET "/events" Discover => events;
}

type Batches = BoxStream<'static, Result<Vec<Event>, Error>>;

async fn events(call: Call) -> Result<Reply, Error> {
    let filters = call.filters(FILTERS)?;
    let (since, until) =
        (call.moment_nanos("since")?, call.moment_nanos("until")?.filter(|it| *it > 0));
    if since.zip(until).is_some_and(|(since, until)| since > until) {
        return Err(Error::invalid("`since` time cannot be after `until` time"));
    }
    let since_ms = since.map(|nanos| nanos / NANOS_PER_MS).or(until.map(|_| 0));
    let until_ms = until.map_or(u64::MAX, |nanos| nanos / NANOS_PER_MS);

    let objects = call.objects().await?;
    let mut past =
        if since_ms.is_some() { changes::past(&objects, &call.rights) } else { Vec::new() };
    let mut coming =
        vec![changes(call.engine.mirror.clone(), objects.clone(), call.rights.clone())];
    // Traefik and `docker stats` ask for containers alone, and so cost the managers nothing.
    if filters.admit("type", |kind| kind != "container") {
        let (history, kept) = History::open(&call, &objects, since_ms).await?;
        past.extend(kept);
        coming.push(history.follow());
    }
    past.sort_by_key(|event| event.at_ms);

    let end = async move {
        match until {
            Some(_) => {
                tokio::time::sleep(Duration::from_millis(until_ms.saturating_sub(now_ms()))).await
            }
            None => pending().await,
        }
    };
    let batches = stream::iter([Ok(past)]).chain(stream::select_all(coming).take_until(end));
    let times = since_ms.unwrap_or(0)..=until_ms;
    let sees_secrets = call.rights.scope > Scope::Discover;
    let lines = batches.map_ok(move |mut events| {
        events.retain(|event| times.contains(&event.at_ms) && event.meets(&filters));
        events.retain(|event| sees_secrets || event.kind != "secret");
        stream::iter(events).map(|event| Ok(reply::line(event.into_json())))
    });
    Ok(reply::stream(reply::JSON, lines.try_flatten()))
}

fn changes(mirror: Mirror, seen: Arc<Objects>, rights: Rights) -> Batches {
    let next = |(mirror, seen, rights): (Mirror, Arc<Objects>, Rights)| async move {
        let objects = mirror.after(&seen).await?;
        let events = changes::between(&seen, &objects, &rights, now_ms());
        Ok(Some((events, (mirror, objects, rights))))
    };
    stream::try_unfold((mirror, seen, rights), next).boxed()
}
