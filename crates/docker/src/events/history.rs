//! Translates the cluster's event log into Docker events. The log identifies objects only by name, so their IDs are
//! looked up. A removed object cannot be looked up: its event uses the name as the ID, unless this stream cached the ID
//! earlier.

use std::collections::HashMap;
use std::sync::Arc;

use cluster_model::event::EventCursor;
use cluster_pb::control::v1::{ClusterEvent, EventQuery, WatchRequest, WatchResponse};
use cluster_pb::types::v1::FileKind;
use cluster_wire::{ApiError, Code};
use futures::{StreamExt, TryStreamExt, stream};

use super::EventBatches;
use super::event::DockerEvent;
use crate::context::RequestContext;
use crate::control::{Control, RpcStream};
use crate::error::DockerError;
use crate::ids;
use crate::list_cache::ListCache;
use crate::mirror::ClusterSnapshot;
use crate::retry::RetryState;
use crate::shared::EngineState;

/// Kinds of events about objects in the mirror, the local cache of the cluster state. For these kinds, the event log
/// supplies only past events. Changes after the snapshot that the request started with are derived from the mirror.
const MIRRORED_KINDS: [&str; 3] = ["service", "rollout", "node"];
/// Event kinds that are streamed from the event log.
const STREAMED_KINDS: [&str; 4] = ["network", "volume", "secret", "config"];

pub struct EventLogReader {
    engine: Arc<EngineState>,
    control: Arc<dyn Control>,
    cursor: String,
    ids: ObjectIds,
    retries: RetryState,
}

/// Maps an object's Docker type and name to its ID and creation time.
#[derive(Default)]
struct ObjectIds(HashMap<(&'static str, String), (String, u64)>);

impl EventLogReader {
    /// Opens the event log, and also returns the past events if `since_ms` is set.
    pub async fn open(
        ctx: &RequestContext,
        objects: &ClusterSnapshot,
        since_ms: Option<u64>,
    ) -> Result<(Self, Vec<DockerEvent>), DockerError> {
        let kinds = MIRRORED_KINDS.into_iter().chain(STREAMED_KINDS).map(str::to_owned).collect();
        let query =
            EventQuery { since_ms: since_ms.unwrap_or(u64::MAX), kinds, ..Default::default() };
        let request = WatchRequest { events: Some(query), ..Default::default() };
        let pages: Vec<WatchResponse> = ctx.control.watch(request).await?.try_collect().await?;
        let ids = ObjectIds::fetch(&ctx.engine.list_cache).await?;
        let mirrored_ids = ObjectIds::from_snapshot(objects);
        let translate = |event: &ClusterEvent| {
            if MIRRORED_KINDS.contains(&event.kind.as_str()) {
                let EventCursor(index, _) = event.cursor.parse().ok()?;
                mirrored_ids.to_docker_event(event).filter(|_| index <= objects.index)
            } else {
                ids.to_docker_event(event)
            }
        };
        let past = pages.iter().flat_map(|page| &page.events).filter_map(translate).collect();
        let cursor = pages.last().map(|page| page.cursor.clone()).unwrap_or_default();
        let (engine, control) = (ctx.engine.clone(), ctx.control.clone());
        Ok((Self { engine, control, cursor, ids, retries: RetryState::default() }, past))
    }

    pub fn follow(self) -> EventBatches {
        let next = |(mut reader, responses): (Self, Option<RpcStream<WatchResponse>>)| async move {
            let (response, responses) = reader.next_response(responses).await?;
            let events = reader.translate_response(response).await?;
            Ok(Some((events, (reader, Some(responses)))))
        };
        stream::try_unfold((self, None), next).boxed()
    }

    /// Returns the next response, reconnecting after a failure. Any manager can resume from the cursor.
    async fn next_response(
        &mut self,
        responses: Option<RpcStream<WatchResponse>>,
    ) -> Result<(WatchResponse, RpcStream<WatchResponse>), ApiError> {
        let kinds = STREAMED_KINDS.map(str::to_owned).into();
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
                    Ok(None) => ApiError::new(Code::Stopping, "the manager sends no more events"),
                    Err(failure) => failure,
                },
                Err(failure) => failure,
            };
            opened = Ok(self.retries.reopen(failure, open).await?);
        }
    }

    async fn translate_response(
        &mut self,
        response: WatchResponse,
    ) -> Result<Vec<DockerEvent>, DockerError> {
        self.cursor = response.cursor;
        if response.events.is_empty() {
            return Ok(Vec::new());
        }
        self.engine.list_cache.invalidate().await;
        // If the lookup fails, for example during an election, an event without its ID is better than no event.
        let mut current_ids = ObjectIds::fetch(&self.engine.list_cache).await.unwrap_or_default();
        let translate = |event: &ClusterEvent| match event.action.as_str() {
            "removed" => self.ids.to_docker_event(event),
            _ => current_ids.to_docker_event(event),
        };
        let events: Vec<DockerEvent> = response.events.iter().filter_map(translate).collect();
        // The ID of an object that is no longer listed is kept until its removal event has been emitted.
        for event in events.iter().filter(|event| matches!(event.action, "remove" | "destroy")) {
            self.ids.0.retain(|_, (id, _)| *id != event.id);
        }
        self.ids.0.extend(current_ids.0.drain());
        Ok(events)
    }
}

impl ObjectIds {
    fn from_snapshot(objects: &ClusterSnapshot) -> Self {
        let services = objects.services.values().filter_map(|service| {
            Some((
                ("service", service.spec.as_ref()?.name.clone()),
                (service.id.clone(), service.created_at_ms),
            ))
        });
        let nodes = objects.workers.values();
        let nodes =
            nodes.map(|node| (("node", node.name.clone()), (node.id.clone(), node.created_at_ms)));
        Self(services.chain(nodes).collect())
    }

    async fn fetch(list_cache: &ListCache) -> Result<Self, DockerError> {
        let mut ids = HashMap::new();
        for network in list_cache.networks().await?.iter() {
            ids.insert(
                ("network", network.name.clone()),
                (network.id.clone(), network.created_at_ms),
            );
        }
        for (kind, type_name) in [(FileKind::Secret, "secret"), (FileKind::Config, "config")] {
            for stored in list_cache.files(kind).await?.iter() {
                ids.insert(
                    (type_name, stored.name.clone()),
                    (ids::file_id(kind, stored.id), stored.created_at_ms),
                );
            }
        }
        Ok(Self(ids))
    }

    /// Translates a cluster event. Returns `None` if Docker has no equivalent.
    fn to_docker_event(&self, event: &ClusterEvent) -> Option<DockerEvent> {
        let kind =
            MIRRORED_KINDS.into_iter().chain(STREAMED_KINDS).find(|kind| *kind == event.kind)?;
        let kind = if kind == "rollout" { "service" } else { kind };
        let action = match (kind, event.action.as_str()) {
            (_, "created" | "joined") => "create",
            ("volume", "removed") => "destroy",
            (_, "removed") => "remove",
            // The action `noted` records a remark about an object, not a change.
            ("volume", _) | (_, "noted") => return None,
            _ => "update",
        };
        // An object that was created after the event is a different object with the same name.
        let entry = self.0.get(&(kind, event.name.clone()));
        let id = entry
            .filter(|(_, created_at_ms)| *created_at_ms <= event.at_ms)
            .map_or(&event.name, |(id, _)| id);
        Some(DockerEvent::new(event.at_ms, kind, action, id, &event.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_gets_id_only_if_object_already_existed() {
        let ids = ObjectIds([(("secret", "key".to_owned()), ("id".to_owned(), 5))].into());
        let describe = |kind: &str, action: &str, at_ms| {
            let (kind, action) = (kind.to_owned(), action.to_owned());
            let event =
                ClusterEvent { kind, action, at_ms, name: "key".into(), ..Default::default() };
            ids.to_docker_event(&event).map(|translated| {
                format!("{} {} {}", translated.kind, translated.action, translated.id)
            })
        };
        assert_eq!(describe("secret", "created", 5).unwrap(), "secret create id");
        assert_eq!(describe("secret", "removed", 4).unwrap(), "secret remove key");
        assert_eq!(describe("rollout", "completed", 6).unwrap(), "service update key");
        assert_eq!(describe("access", "exec", 6), None);
    }
}
