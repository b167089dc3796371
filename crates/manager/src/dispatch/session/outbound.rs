//! Sends messages to a worker: manager addresses, task assignments, endpoints of published ports, acknowledgements of
//! its reports, and log requests.

mod assignments;
mod endpoints;
mod settings;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use cluster_model::{ServiceId, State, StatusReport, TaskId};
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::manager_message::Item as ToWorker;
use cluster_wire::assignment_state::AssignmentState;
use cluster_wire::{ApiError, Code};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout};

use self::endpoints::SentEndpoints;
use super::report_acks::ReportAcks;
use super::shared_state::SharedSessionState;
use super::{SEND_TIMEOUT, SessionSender, WorkerFeatures, WorkerInstance};
use crate::dispatch::{DispatchState, scraping, secrets};

type RevisionKey = (ServiceId, u32);

pub(super) struct OutboundHandler<'a> {
    dispatch: &'a DispatchState,
    worker: WorkerInstance,
    out: SessionSender,
    /// Sequence number of the last assignments message.
    sequence: u64,
    report_acks: ReportAcks,
    /// The managers' addresses as last sent.
    sent_managers: Vec<String>,
    /// The version of the trusted CAs and revocations that was sent last.
    sent_trust_version: Option<u64>,
    sent_scrape_versions: Option<scraping::ScrapeVersions>,
    /// The registry logins that the worker has.
    sent_logins: pb::Logins,
    /// Secrets and configs that the worker has.
    sent_files: BTreeSet<secrets::FileKey>,
    /// The worker's volume work, as last sent.
    sent_volume_work: Option<pb::VolumeWork>,
    sent_log_targets: Option<Arc<pb::LogOrders>>,
    /// The keeper (another worker that stores this worker's last log lines), as last sent.
    sent_keeper: Option<pb::Keeper>,
    /// The endpoints version that was last sent in a `Withdrawn` message, which means that all workers have
    /// acknowledged it.
    withdrawn_version: u64,
    /// Endpoints versions after `withdrawn_version` that remove a task of this worker from the load balancers. Such a
    /// task is stopped only after all workers have acknowledged its version.
    awaited_versions: BTreeSet<u64>,
    /// The worker's tasks, as last sent.
    sent_tasks: BTreeMap<TaskId, AssignmentState>,
    /// The task specs that the worker has, which are the specs of the tasks in `sent_tasks`.
    sent_specs: HashSet<RevisionKey>,
    features: WorkerFeatures,
    shared: &'a SharedSessionState,
    endpoints: SentEndpoints,
    /// Rejections of tasks that this worker is too old for. The manager records them on the worker's behalf.
    rejections: Vec<StatusReport>,
}

impl<'a> OutboundHandler<'a> {
    pub fn new(
        dispatch: &'a DispatchState,
        worker: WorkerInstance,
        out: SessionSender,
        features: WorkerFeatures,
        shared: &'a SharedSessionState,
    ) -> Self {
        Self {
            dispatch,
            worker,
            out,
            sequence: 0,
            report_acks: ReportAcks::new(),
            sent_managers: Vec::new(),
            sent_trust_version: None,
            sent_scrape_versions: None,
            sent_logins: pb::Logins::default(),
            sent_files: BTreeSet::new(),
            sent_volume_work: None,
            sent_log_targets: None,
            sent_keeper: None,
            withdrawn_version: 0,
            awaited_versions: BTreeSet::new(),
            sent_tasks: BTreeMap::new(),
            sent_specs: HashSet::new(),
            features,
            shared,
            endpoints: SentEndpoints::new(&dispatch.endpoints, worker.node, features),
            rejections: Vec::new(),
        }
    }

    pub async fn run(
        mut self,
        assignments_digest: Vec<u8>,
        cached_endpoints: Option<pb::CachedEndpoints>,
        mut committed: watch::Receiver<u64>,
        mut requests: mpsc::Receiver<ToWorker>,
    ) -> Result<(), ApiError> {
        let mut withdrawn = self.dispatch.endpoints.watch_acked_by_all();
        Box::pin(self.send_initial_state(assignments_digest, cached_endpoints)).await?;
        loop {
            tokio::select! {
                () = self.shared.mailbox.wake.notified() => Box::pin(self.send_changes()).await?,
                Some(permit) = self.endpoints.acquire_snapshot_permit(&self.dispatch.endpoints) => {
                    Box::pin(self.send_new_snapshot(permit)).await?;
                }
                changed = withdrawn.changed(), if !self.awaited_versions.is_empty() => {
                    if changed.is_err() { return Ok(()) }
                    withdrawn.mark_unchanged();
                    self.send_withdrawn_if_awaited().await?;
                }
                changed = committed.changed() => {
                    if changed.is_err() { return Ok(()) }
                    let sequence = *committed.borrow_and_update();
                    let sessions = self.dispatch.endpoints.subscriber_count();
                    if self.report_acks.on_commit(sequence, Instant::now(), sessions) {
                        self.acknowledge_reports().await?;
                    }
                }
                () = sleep_until(self.report_acks.deadline()), if self.report_acks.is_pending() => {
                    self.acknowledge_reports().await?;
                }
                Some(request) = requests.recv() => self.send(request).await?,
            }
        }
    }

    /// Sends the initial state of a new session.
    async fn send_initial_state(
        &mut self,
        assignments_digest: Vec<u8>,
        cached_endpoints: Option<pb::CachedEndpoints>,
    ) -> Result<(), ApiError> {
        let stopping = |_| ApiError::new(Code::Stopping, "this manager is stopping");
        let _permit = self.dispatch.initial_sync_permits.acquire().await.map_err(stopping)?;
        let is_current = self.shared.is_current();
        // Take the view only after the permit: a view that is held keeps outdated parts of the state in memory.
        let view = self.dispatch.raft.view();
        self.send_welcome(&view.state).await?;
        self.send_settings(&view, is_current).await?;
        self.send_full_set(&view, &assignments_digest, cached_endpoints).await?;
        if is_current {
            self.send_volume_work(&view.state).await?;
        }
        drop(view);
        // The worker does not know which endpoints version all workers acknowledged before this session.
        let version = self.dispatch.endpoints.version_acked_by_all();
        self.send_withdrawn(version).await
    }

    async fn acknowledge_reports(&mut self) -> Result<(), ApiError> {
        let sequence = self.report_acks.mark_acked();
        self.enqueue(ToWorker::Reported(pb::Reported { sequence })).await
    }

    /// Sends the endpoints version that all workers have acknowledged, if a task on this worker waits for it.
    async fn send_withdrawn_if_awaited(&mut self) -> Result<(), ApiError> {
        let version = self.dispatch.endpoints.version_acked_by_all();
        if self.awaited_versions.first().is_none_or(|awaited| *awaited > version) {
            return Ok(());
        }
        self.send_withdrawn(version).await
    }

    async fn send_withdrawn(&mut self, version: u64) -> Result<(), ApiError> {
        self.awaited_versions.retain(|awaited| *awaited > version);
        self.withdrawn_version = version;
        self.send(ToWorker::Withdrawn(pb::Withdrawn { version })).await
    }

    async fn send_welcome(&mut self, state: &State) -> Result<(), ApiError> {
        let Some(cluster) = state.cluster() else {
            return Err(ApiError::new(Code::Bootstrapped, "the cluster is not bootstrapped yet"));
        };
        let name = state.node(self.worker.node).map(|node| node.name.clone()).unwrap_or_default();
        self.send(ToWorker::Welcome(pb::Welcome {
            heartbeat_period_ms: cluster.heartbeat_period_ms,
            lease_ms: cluster.lease_ms,
            node_name: name,
            session_id: TaskId(self.shared.mailbox.session_id).to_string(),
            now_ms: self.dispatch.clock.wall_clock_ms(),
            boot: self.worker.boot,
        }))
        .await
    }

    /// Sends the updates after a change of this node or of the cluster.
    async fn send_changes(&mut self) -> Result<(), ApiError> {
        // Take the dirty set before the view, so that a change in between is processed twice instead of being missed.
        let (dirty, is_current) = (self.shared.mailbox.take_dirty(), self.shared.is_current());
        let view = self.dispatch.raft.view();
        self.worker.current_node(&view.state)?;
        self.send_settings(&view, is_current).await?;
        if is_current {
            self.send_volume_work(&view.state).await?;
        }
        let has_new_role = self.update_ingress_role(&view.state);
        self.send_changed_tasks(&view, dirty).await?;
        drop(view);
        if has_new_role || self.may_need_other_endpoints() {
            self.send_endpoint_changes(has_new_role).await?;
        }
        Ok(())
    }

    async fn send(&mut self, item: ToWorker) -> Result<(), ApiError> {
        self.enqueue(item).await?;
        if self.report_acks.is_pending() {
            self.acknowledge_reports().await?;
        }
        Ok(())
    }

    async fn enqueue(&self, item: ToWorker) -> Result<(), ApiError> {
        let message = Ok(pb::ManagerMessage { item: Some(item) });
        match timeout(SEND_TIMEOUT, self.out.send(message)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(ApiError::new(Code::Stopping, "the worker closed the session")),
            Err(_) => Err(ApiError::new(Code::Busy, "the worker does not read its messages")),
        }
    }
}
