//! The cluster's own events as Docker's. They name objects by name, so one whose object is gone has that as its id,
//! unless this stream knew the object.

use std::collections::HashMap;
use std::sync::Arc;

use cluster_model::event::Cursor;
use cluster_pb::control::v1::{ClusterEvent, EventQuery, WatchRequest, WatchResponse};
use cluster_pb::types::v1::FileKind;
use cluster_wire::{Code, Failure};
use futures::{StreamExt, TryStreamExt, stream};

use super::Batches;
use super::event::Event;
use crate::call::Call;
use crate::control::{Control, Streamed};
use crate::error::Error;
use crate::ids;
use crate::lists::Lists;
use crate::mirror::Objects;
use crate::retry::Retries;
use crate::shared::Shared;

/// Kinds whose objects are in the copy of the cluster, which tells of their changes from its index on.
const COPIED: [&str; 3] = ["service", "rollout", "node"];
const FOLLOWED: [&str; 4] = ["network", "volume", "secret", "config"];

pub struct History {
    engine: Arc<Shared>,
    control: Arc<dyn Control>,
    cursor: String,
    ids: Ids,
    retries: Retries,
}

/// By Docker's type and name: the id, and when the object was created.
#[derive(Default)]
struct Ids(HashMap<(&'static str, String), (String, u64)>);

impl History {
    /// Also returns the past, if `since_ms` asks for it.
    pub async fn open(
        call: &Call,
        objects: &Objects,
        since_ms: Option<u64>,
    ) -> Result<(Self, Vec<Event>), Error> {
        let kinds = COPIED.into_iter().chain(FOLLOWED).map(str::to_owned).collect();
        let query =
            EventQuery { since_ms: since_ms.unwrap_or(u64::MAX), kinds, ..Default::default() };
        let request = WatchRequest { events: Some(query), ..Default::default() };
        let pages: Vec<WatchResponse> = call.control.watch(request).await?.try_collect().await?;
        let ids = Ids::read(&call.engine.lists).await?;
        let copied = Ids::of(objects);
        let told = |event: &ClusterEvent| match COPIED.contains(&event.kind.as_str()) {
            true => {
                let Cursor(index, _) = event.cursor.parse().ok()?;
                copied.event(event).filter(|_| index <= objects.index)
            }
            false => ids.event(event),
        };
        let past = pages.iter().flat_map(|page| &page.events).filter_map(told).collect();
        let cursor = pages.last().map(|page| page.cursor.clone()).unwrap_or_default();
        let (engine, control) = (call.engine.clone(), call.control.clone());
        Ok((Self { engine, control, cursor, ids, retries: Retries::default() }, past))
    }

    pub fn follow(self) -> Batches {
        let next = |(mut history, responses): (Self, Option<Streamed<WatchResponse>>)| async move {
            let (response, responses) = history.next(responses).await?;
            let events = history.events(response).await?;
            Ok(Some((events, (history, Some(responses)))))
        };
        stream::try_unfold((self, None), next).boxed()
    }

    /// Any manager goes on at the cursor.
    async fn next(
        &mut self,
        responses: Option<Streamed<WatchResponse>>,
    ) -> Result<(WatchResponse, Streamed<WatchResponse>), Failure> {
        let kinds = FOLLOWED.map(str::to_owned).into();
        let query = EventQuery { after: self.cursor.clone(), kinds, ..Default::default() };
        let request = WatchRequest { events: Some(query), follow: true, ..Default::default() };
        let open = || self.control.watch(request.clone());
        let mut opened = match responses {
            Some(responses) => Ok(responses),
            None => open().await,
        };
        loop {
            let failure = match opened {
                Ok(mut responses) => match responses.try_next().await {
                    Ok(Some(response)) => return Ok((response, responses)),
                    Ok(None) => Failure::new(Code::Stopping, "the manager sends no more events"),
                    Err(failure) => failure,
                },
                Err(failure) => failure,
            };
            opened = Ok(self.retries.reopen(failure, open).await?);
        }
    }

    async fn events(&mut self, response: WatchResponse) -> Result<Vec<Event>, Error> {
        self.cursor = response.cursor;
        if response.events.is_empty() {
            return Ok(Vec::new());
        }
        self.engine.lists.forget().await;
        // Without a leader for a moment, an event is worth more than its id.
        let mut present = Ids::read(&self.engine.lists).await.unwrap_or_default();
        let told = |event: &ClusterEvent| match event.action.as_str() {
            "removed" => self.ids.event(event),
            _ => present.event(event),
        };
        let events: Vec<Event> = response.events.iter().filter_map(told).collect();
        // An object that is gone from the lists keeps its id until its removal has been told.
        for event in events.iter().filter(|event| matches!(event.action, "remove" | "destroy")) {
            self.ids.0.retain(|_, (id, _)| *id != event.id);
        }
        self.ids.0.extend(present.0.drain());
        Ok(events)
    }
}

impl Ids {
    fn of(objects: &Objects) -> Self {
        let services = objects.services.values().filter_map(|it| {
            Some((("service", it.spec.as_ref()?.name.clone()), (it.id.clone(), it.created_at_ms)))
        });
        let nodes = objects.workers.values();
        let nodes = nodes.map(|it| (("node", it.name.clone()), (it.id.clone(), it.created_at_ms)));
        Self(services.chain(nodes).collect())
    }

    async fn read(lists: &Lists) -> Result<Self, Error> {
        let mut ids = HashMap::new();
        for it in lists.networks().await?.iter() {
            ids.insert(("network", it.name.clone()), (it.id.clone(), it.created_at_ms));
        }
        for (kind, word) in [(FileKind::Secret, "secret"), (FileKind::Config, "config")] {
            for it in lists.files(kind).await?.iter() {
                ids.insert((word, it.name.clone()), (ids::file(kind, it.id), it.created_at_ms));
            }
        }
        Ok(Self(ids))
    }

    fn event(&self, event: &ClusterEvent) -> Option<Event> {
        let kind = COPIED.into_iter().chain(FOLLOWED).find(|kind| *kind == event.kind)?;
        let kind = if kind == "rollout" { "service" } else { kind };
        let action = match (kind, event.action.as_str()) {
            (_, "created" | "joined") => "create",
            ("volume", "removed") => "destroy",
            (_, "removed") => "remove",
            ("volume", _) | (_, "noted") => return None,
            _ => "update",
        };
        // An object that was created later has only taken the name.
        let known = self.0.get(&(kind, event.name.clone()));
        let id = known
            .filter(|(_, since_ms)| *since_ms <= event.at_ms)
            .map_or(&event.name, |(id, _)| id);
        Some(Event::new(event.at_ms, kind, action, id, &event.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_has_the_id_only_of_an_object_that_was_there() {
        let ids = Ids([(("secret", "key".to_owned()), ("id".to_owned(), 5))].into());
        let told = |kind: &str, action: &str, at_ms| {
            let (kind, action) = (kind.to_owned(), action.to_owned());
            let event =
                ClusterEvent { kind, action, at_ms, name: "key".into(), ..Default::default() };
            ids.event(&event).map(|it| format!("{} {} {}", it.kind, it.action, it.id))
        };
        assert_eq!(told("secret", "created", 5).unwrap(), "secret create id");
        assert_eq!(told("secret", "removed", 4).unwrap(), "secret remove key");
        assert_eq!(told("rollout", "completed", 6).unwrap(), "service update key");
        assert_eq!(told("access", "exec", 6), None);
    }
}
