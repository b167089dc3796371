//! Sends a worker the endpoints that it needs: first the buckets that it lacks, then deltas.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use cluster_daemon::lock;
use cluster_model::{DesiredState, NodeAvailability, NodeId, State};
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::manager_message::Item as ToWorker;
use cluster_wire::{ApiError, Code};
use prost::Message as _;
use tokio::sync::{SemaphorePermit, watch};
use tokio::time::{Instant, sleep};

use super::OutboundHandler;
use crate::dispatch::endpoints::{
    EndpointDelta, EndpointFeed, EndpointScope, EndpointSnapshot, EndpointView,
};
use crate::dispatch::session::{SEND_QUEUE_CAPACITY, SEND_TIMEOUT, WorkerFeatures};

const QUEUE_POLL_INTERVAL: Duration = Duration::from_millis(5);

pub(super) struct SentEndpoints {
    snapshots: watch::Receiver<Arc<EndpointSnapshot>>,
    /// The worker has the entries of this snapshot that are in this scope.
    snapshot: Arc<EndpointSnapshot>,
    scope: EndpointScope,
    /// Whether the worker's tasks have changed since the scope was computed.
    pub has_changed_tasks: bool,
    /// No version is skipped until this one has been sent. It begins as the worker's cached version, because the worker
    /// ignores older messages.
    required_version: u64,
    /// Whether the worker is to receive routes and the private keys of their certificates.
    serves_routes: bool,
    /// See [`pb::Endpoints::ingress_address`].
    ingress_address: String,
    /// See [`pb::Endpoints::is_drained`].
    is_drained: bool,
}

impl SentEndpoints {
    pub fn new(feed: &EndpointFeed, node: NodeId, features: WorkerFeatures) -> Self {
        let snapshots = feed.subscribe();
        let snapshot = snapshots.borrow().clone();
        Self {
            snapshots,
            snapshot,
            scope: EndpointScope {
                node,
                supports_partial: false,
                has_router: features.has_router,
                serves_routes: false,
                services: BTreeSet::new(),
                networks: BTreeSet::new(),
                busy_services: BTreeSet::new(),
            },
            has_changed_tasks: true,
            required_version: 0,
            serves_routes: false,
            ingress_address: String::new(),
            is_drained: false,
        }
    }

    /// Waits for a new snapshot, and for this session's turn to examine it. The session meanwhile serves its worker's tasks,
    /// so this can be cancelled without missing a snapshot.
    pub async fn acquire_snapshot_permit<'a>(
        &mut self,
        feed: &'a EndpointFeed,
    ) -> Option<SemaphorePermit<'a>> {
        self.snapshots.wait_for(|latest| !Arc::ptr_eq(latest, &self.snapshot)).await.ok()?;
        feed.snapshot_permits.acquire().await.ok()
    }
}

impl OutboundHandler<'_> {
    /// Updates whether the worker serves routes. Returns whether it needs a message about that.
    pub(super) fn update_ingress_role(&mut self, state: &State) -> bool {
        let node = state.node(self.worker.node).filter(|node| state.is_ingress_node(node));
        let has_other_ingress_nodes =
            self.dispatch.endpoints.has_several_ingress_nodes.load(SeqCst);
        let address =
            node.filter(|_| has_other_ingress_nodes).map_or("", |node| &node.description.address);
        let is_drained = node.is_some_and(|node| node.spec.availability == NodeAvailability::Drain);
        let sent = &mut self.endpoints;
        let has_changed = sent.serves_routes != node.is_some()
            || (sent.ingress_address != address || sent.is_drained != is_drained)
                && state.has_routes();
        (sent.serves_routes, sent.is_drained) = (node.is_some(), is_drained);
        address.clone_into(&mut sent.ingress_address);
        has_changed
    }

    /// Returns whether the worker's tasks or clients have changed in a way that may change its entries.
    pub(super) fn may_need_other_endpoints(&self) -> bool {
        let sent = &self.endpoints;
        sent.scope.supports_partial
            && sent.snapshot.depends_on_tasks()
            && (sent.has_changed_tasks
                || sent.scope.busy_services != *lock(&self.shared.busy_services))
    }

    pub(super) async fn send_initial_endpoints(
        &mut self,
        cached: Option<pb::CachedEndpoints>,
    ) -> Result<(), ApiError> {
        self.endpoints.scope.supports_partial = cached.is_some();
        let cached = cached.unwrap_or_default();
        self.endpoints.required_version = cached.version;
        let permit = self.dispatch.endpoints.scope_permits.acquire().await.ok();
        let message_count = self.send_endpoints(permit, Some(&cached.digests), true).await?;
        // The caller's permit limits the memory of large sets only if it is kept until they have left the queue.
        let deadline = Instant::now() + SEND_TIMEOUT;
        while message_count > 1
            && self.out.capacity() < SEND_QUEUE_CAPACITY
            && !self.out.is_closed()
            && Instant::now() < deadline
        {
            sleep(QUEUE_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Sends the changes of the worker's entries. With `is_forced`, a message is sent even if there are none.
    pub(super) async fn send_endpoint_changes(&mut self, is_forced: bool) -> Result<(), ApiError> {
        let permit = self.dispatch.endpoints.scope_permits.acquire().await.ok();
        self.send_endpoints(permit, None, is_forced).await.map(drop)
    }

    pub(super) async fn send_new_snapshot(
        &mut self,
        permit: SemaphorePermit<'_>,
    ) -> Result<(), ApiError> {
        self.dispatch.endpoints.record_examined();
        self.send_endpoints(Some(permit), None, false).await.map(drop)
    }

    /// Sends the difference to the buckets with the digests `cached`, or to the last sent entries. Returns the number of
    /// messages.
    async fn send_endpoints(
        &mut self,
        permit: Option<SemaphorePermit<'_>>,
        cached: Option<&BTreeMap<u32, u64>>,
        is_forced: bool,
    ) -> Result<usize, ApiError> {
        let messages = self.next_endpoints(cached, is_forced);
        if self.endpoints.snapshot.depends_on_tasks() {
            tokio::task::yield_now().await;
        }
        drop(permit);
        let message_count = messages.len();
        for message in messages {
            let item = if self.endpoints.scope.supports_partial {
                ToWorker::EncodedEndpoints(message)
            } else {
                let decoded = pb::Endpoints::decode(&*message);
                ToWorker::Endpoints(
                    decoded.map_err(|error| ApiError::new(Code::Internal, error.to_string()))?,
                )
            };
            self.send(item).await?;
        }
        Ok(message_count)
    }

    /// Returns the messages that bring the worker to the current snapshot, and records them as sent.
    fn next_endpoints(
        &mut self,
        cached: Option<&BTreeMap<u32, u64>>,
        is_forced: bool,
    ) -> Vec<Vec<u8>> {
        let snapshot = self.endpoints.snapshots.borrow_and_update().clone();
        let new_scope = self.changed_scope(&snapshot);
        let sent = &mut self.endpoints;
        let old = EndpointView::new(&sent.snapshot, &sent.scope);
        let new = EndpointView::new(&snapshot, new_scope.as_ref().unwrap_or(&sent.scope));
        let delta = match cached {
            Some(digests) => EndpointDelta::resume(digests, new),
            None => EndpointDelta::between(old, new),
        };
        let mut progress = lock(&self.shared.endpoint_progress);
        let may_skip_version = new.is_partial() && progress.sent >= Some(sent.required_version);
        let is_needed = is_forced
            || !delta.is_empty()
            || old.is_partial() != new.is_partial()
            || !may_skip_version && progress.sent != Some(snapshot.version);
        let messages = if is_needed {
            let (ingress_address, is_drained) = (sent.ingress_address.clone(), sent.is_drained);
            delta.encode(pb::Endpoints { ingress_address, is_drained, ..Default::default() })
        } else {
            Vec::new()
        };
        if (!delta.is_empty() || delta.replaces_buckets())
            && snapshot.version <= progress.sent.unwrap_or(sent.required_version)
        {
            // The worker may have acknowledged this version already, so only a later one shows that it has the changes.
            sent.required_version = sent.required_version.max(snapshot.version + 1);
        }
        progress.sent = is_needed.then_some(snapshot.version).or(progress.sent);
        progress.examined = snapshot.version;
        progress.report_to(&self.dispatch.live_nodes, self.worker.node);
        sent.snapshot = snapshot;
        if let Some(scope) = new_scope {
            sent.scope = scope;
        }
        messages
    }

    /// Returns the worker's scope for a snapshot, unless it is known to be unchanged.
    fn changed_scope(&mut self, snapshot: &EndpointSnapshot) -> Option<EndpointScope> {
        let (sent, busy_services) = (&mut self.endpoints, lock(&self.shared.busy_services));
        let depends_on_tasks = sent.scope.supports_partial && snapshot.depends_on_tasks();
        let has_changed_tasks = depends_on_tasks && std::mem::take(&mut sent.has_changed_tasks);
        if !has_changed_tasks
            && sent.scope.serves_routes == sent.serves_routes
            && sent.scope.busy_services == *busy_services
        {
            return None;
        }
        let mut scope = EndpointScope {
            serves_routes: sent.serves_routes,
            busy_services: busy_services.clone(),
            ..sent.scope.clone()
        };
        if has_changed_tasks {
            let state = self.dispatch.raft.view().state;
            let has_ended = |id| state.task(id).is_none_or(|task| task.status.state.is_terminal());
            let live = self.sent_tasks.iter();
            let live =
                live.filter(|(id, task)| task.desired < DesiredState::Shutdown || !has_ended(**id));
            let revisions: BTreeSet<_> =
                live.map(|(_, task)| (task.service, task.revision)).collect();
            scope.services = revisions.iter().map(|(service, _)| *service).collect();
            let specs =
                revisions.iter().filter_map(|(id, number)| state.service(*id)?.task_spec(*number));
            let names = specs.flat_map(|spec| spec.container.options.attachments());
            scope.networks =
                names.filter_map(|(name, _)| Some(state.network_named(name)?.id)).collect();
        }
        Some(scope)
    }
}
