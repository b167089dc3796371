//! Handles the messages from a worker: heartbeats, acknowledgements and reports. The loop never blocks on anything but
//! the worker, so a heartbeat is never delayed.

use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::lock;
use cluster_model::Node;
use cluster_model::ingress::IngressChange;
use cluster_model::legacy::messages::NoticeKind;
use cluster_model::node::{HostReport, is_public_address};
use cluster_model::runtime::NodeRuntimes;
use cluster_model::{ClusterVersion, Command, NodeDescription, NodeState, State};
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::manager_message::Item as ToWorker;
use cluster_pb::dispatcher::v1::worker_message::Item as FromWorker;
use cluster_planner::acme::serving_nodes;
use cluster_wire::{ApiError, Code, dispatch as wire};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesOrdered;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use tonic::Streaming;

use super::admission::ClaimRefuter;
use super::heartbeats::HeartbeatResponder;
use super::pauses::GapTracker;
use super::shared_state::SharedSessionState;
use super::{SessionSender, WorkerInstance};
use crate::dispatch::{DispatchState, images, loads, reports, volumes};
use crate::store;

/// Maximum number of uncommitted reports per worker.
const MAX_PENDING_REPORTS: usize = 64;
/// Clock offsets up to this value are ignored. It covers synchronized clocks and the transit time of a report.
const CLOCK_TOLERANCE_MS: u64 = 2000;
/// Minimum interval between proposals that mark a node as ready.
const READY_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of characters that are kept of a worker's error.
const MAX_ERROR_CHARS: usize = 200;
const MAX_FAILING_TASKS: usize = 100;
/// A rejection consists of a verdict and a withdrawal.
const REJECTION_STEPS: usize = 2;

/// Resolves with a report's sequence number once the report is committed.
type CommitFuture = BoxFuture<'static, Result<u64, ApiError>>;

pub(super) struct InboundHandler<'a> {
    dispatch: &'a Arc<DispatchState>,
    worker: WorkerInstance,
    session: u64,
    description: NodeDescription,
    /// The worker's last report of its runtimes. It is `None` before the first report.
    runtimes: Option<NodeRuntimes>,
    host: Option<HostReport>,
    /// The error that keeps the worker from serving routes, from its last report. It is `None` before the first report.
    ingress_error: Option<String>,
    /// The new tasks whose responses on the worker's node are mostly server errors, from its last report.
    failing_tasks: Vec<pb::ServerErrors>,
    /// Time of the last proposal of the node's status.
    proposed_at: Option<Instant>,
    /// The proposal of the node's status that is in flight, if any.
    proposal: Option<BoxFuture<'static, ()>>,
    /// Sequence number of the last committed report.
    committed_sequence: watch::Sender<u64>,
    /// The queue of messages to the worker. If it is full, a heartbeat acknowledgement is dropped, and the next
    /// acknowledgement covers that heartbeat.
    out: SessionSender,
    shared: &'a SharedSessionState,
    heartbeats: HeartbeatResponder<'a>,
    gaps: GapTracker,
    claims: ClaimRefuter,
    /// How far the worker's clock is behind the cluster's, estimated from the report that arrived fastest.
    clock_lag_ms: Option<i64>,
    /// The task that answers a request for the images to keep. There is at most one, and it ends with the session.
    kept_images_reply: JoinSet<()>,
}

impl<'a> InboundHandler<'a> {
    pub fn new(
        dispatch: &'a Arc<DispatchState>,
        worker: WorkerInstance,
        session: u64,
        description: NodeDescription,
        committed_sequence: watch::Sender<u64>,
        shared: &'a SharedSessionState,
        out: SessionSender,
    ) -> Self {
        Self {
            dispatch,
            worker,
            session,
            description,
            runtimes: None,
            host: None,
            ingress_error: None,
            failing_tasks: Vec::new(),
            proposed_at: None,
            proposal: None,
            committed_sequence,
            out,
            shared,
            heartbeats: HeartbeatResponder::new(dispatch, worker, shared),
            gaps: GapTracker::default(),
            claims: ClaimRefuter::default(),
            clock_lag_ms: None,
            kept_images_reply: JoinSet::new(),
        }
    }

    fn send_kept_images(&mut self) {
        self.kept_images_reply.try_join_next();
        if !self.kept_images_reply.is_empty() {
            return;
        }
        let (raft, out) = (self.dispatch.raft.clone(), self.out.clone());
        self.kept_images_reply.spawn(async move {
            // The worker deletes images that the list omits, so a stale list must not be sent.
            let Ok(view) = crate::store::read(&raft, false).await else { return };
            // If the queue is full, the worker repeats its request.
            let item = Some(ToWorker::KeptImages(images::images_to_keep(&view.state)));
            let _ = out.try_send(Ok(pb::ManagerMessage { item }));
        });
    }

    pub async fn run(mut self, mut messages: Streaming<pb::WorkerMessage>) -> Result<(), ApiError> {
        let mut idle_deadline = self.sync_status_and_deadline()?;
        // Each message moves the deadline, but the timer is reset only when it fires.
        let idle_timer = sleep_until(idle_deadline);
        tokio::pin!(idle_timer);
        // Commits complete in order, because acknowledging a sequence number covers all earlier reports.
        let mut commits: FuturesOrdered<CommitFuture> = FuturesOrdered::new();
        let mut has_new_commit = false;
        loop {
            tokio::select! {
                message = messages.message() => match message {
                    Ok(Some(message)) => {
                        if let Some(report) = self.handle_message(message, commits.len())? {
                            commits.push_back(report);
                        }
                        idle_deadline = self.sync_status_and_deadline()?;
                    }
                    Ok(None) => return Ok(()),
                    Err(status) => {
                        let message = format!("stream broke: {}", status.message());
                        return Err(ApiError::new(Code::Internal, message));
                    }
                },
                Some(sequence) = commits.next(), if !commits.is_empty() => {
                    self.committed_sequence.send_replace(sequence?);
                    has_new_commit = true;
                }
                sequence = self.heartbeats.next_ack() => {
                    let ack = ToWorker::Heard(pb::Heard { sequence });
                    // If the queue is full, the worker's next heartbeat is acknowledged instead.
                    let _ = self.out.try_send(Ok(pb::ManagerMessage { item: Some(ack) }));
                    // Send any pending acknowledgement of reports along with this message.
                    self.committed_sequence.send_if_modified(|_| std::mem::take(&mut has_new_commit));
                }
                () = await_optional(&mut self.proposal) => self.heartbeats.retry_deferred(),
                () = &mut idle_timer => {
                    if idle_deadline <= Instant::now() {
                        return Err(ApiError::new(Code::Stopping, "the worker went silent"));
                    }
                    idle_timer.as_mut().reset(idle_deadline);
                }
            }
        }
    }

    /// Syncs the node's status and returns the new idle deadline. Fails if the session must end.
    fn sync_status_and_deadline(&mut self) -> Result<Instant, ApiError> {
        let dispatch = self.dispatch;
        dispatch.raft.with_view(|view| {
            self.sync_node_status(&view.state)?;
            Ok(self.next_idle_deadline(&view.state))
        })
    }

    /// A session may be idle for twice the heartbeat timeout (`lease_ms`). The node counts as down after the first
    /// timeout, but it may come back.
    fn next_idle_deadline(&self, state: &State) -> Instant {
        let lease = state.cluster().map_or(3000, |cluster| cluster.lease_ms);
        Instant::now() + Duration::from_millis(lease.saturating_mul(2))
    }

    /// Proposes a command if the replicated state is out of date: first to mark the node as ready with its description,
    /// then to refute the claim of another server, to record its ingress error, host and pauses, and then to reject a failing
    /// task. One proposal runs at a time without blocking the session, and its outcome shows in the state. This is called for
    /// each message, so a node that was declared down is ready again as soon as it sends a message.
    fn sync_node_status(&mut self, state: &State) -> Result<(), ApiError> {
        let node = self.worker.current_node(state)?;
        let is_throttled = self.proposed_at.is_some_and(|at| at.elapsed() < READY_RETRY_INTERVAL);
        if is_throttled || self.proposal.is_some() {
            return Ok(());
        }
        // The stored runtimes stay until the worker has tested them again, so that its restart does not delay tasks.
        let runtimes = self.runtimes.as_ref().unwrap_or(&node.description.worker.runtimes);
        if self.description.worker.runtimes != *runtimes {
            self.description.worker.runtimes = runtimes.clone();
        }
        let (dispatch, id) = (self.dispatch, self.worker.node);
        let recorded_error = state.ingress_errors().get(&id).map_or("", String::as_str);
        let command = if node.state != NodeState::Ready || node.description != self.description {
            let description = Box::new(self.description.clone());
            let at_ms = dispatch.clock.now_ms();
            self.gaps.on_return(state, node, description.boot, at_ms);
            Command::NodeReady { id, description, at_ms }
        } else if let Some(command) = self.claims.on_message(node, || dispatch.clock.now_ms()) {
            command
        } else if let Some(error) =
            self.ingress_error.as_ref().filter(|reported| *reported != recorded_error)
        {
            let error = Some(error.clone()).filter(|error| !error.is_empty());
            Command::ChangeIngress(IngressChange::WorkerError { node: id, error })
        } else if let Some(host) = self
            .host
            .as_ref()
            .filter(|host| **host != node.host && state.version() >= ClusterVersion::V0_5)
        {
            Command::RecordHost((id, host.clone()))
        } else if let Some(command) =
            self.gaps.take_command(state, node, || dispatch.clock.now_ms())
        {
            command
        } else {
            self.reject_failing_task(state, node);
            return Ok(());
        };
        self.proposed_at = Some(Instant::now());
        let raft = dispatch.raft.clone();
        self.proposal = Some(Box::pin(async move {
            if let Err(failure) = store::propose(&raft, command).await {
                tracing::warn!(node_id = %id, reason = %failure, "failed to record a node's status");
            }
        }));
        Ok(())
    }

    /// Fails the update of a reported task if the task still serves in one, and then withdraws the task.
    fn reject_failing_task(&mut self, state: &State, node: &Node) {
        let at_ms = self.dispatch.clock.now_ms();
        let next_step = move |state: &State, task: &pb::ServerErrors| {
            cluster_planner::reject_failing_task(
                state,
                task.id.parse().ok()?,
                task.errors,
                task.responses,
                at_ms,
            )
        };
        let task = self.failing_tasks.iter().find(|task| next_step(state, task).is_some());
        let Some(task) =
            task.filter(|_| serving_nodes(state).any(|other| other.id == node.id)).cloned()
        else {
            return;
        };
        self.proposed_at = Some(Instant::now());
        let raft = self.dispatch.raft.clone();
        self.proposal = Some(Box::pin(async move {
            for _ in 0..REJECTION_STEPS {
                let Some(step) = next_step(&raft.view().state, &task) else { return };
                if let Err(failure) =
                    store::propose(&raft, Command::Plan { at_ms, changes: vec![step] }).await
                {
                    return tracing::warn!(task_id = task.id, reason = %failure, "failed to reject a failing task");
                }
            }
        }));
    }

    /// Handles a message. For a report, returns the future that records it.
    fn handle_message(
        &mut self,
        message: pb::WorkerMessage,
        pending_reports: usize,
    ) -> Result<Option<CommitFuture>, ApiError> {
        let (live_nodes, node) = (&self.dispatch.live_nodes, self.worker.node);
        match message.item {
            Some(FromWorker::Acknowledge(acknowledge)) => {
                live_nodes.record_seen(node);
                let mut progress = lock(&self.shared.endpoint_progress);
                progress.acknowledged = acknowledge.endpoints_version;
                progress.report_to(live_nodes, node);
            }
            Some(FromWorker::BusyServices(busy)) => self.shared.set_busy_services(&busy),
            Some(FromWorker::Heartbeat(heartbeat)) => {
                live_nodes.set_restarting(node, heartbeat.restarting);
                let resumed_at = self.dispatch.leader_contact.resumed_at();
                self.gaps.on_heartbeat(heartbeat.gap_ms, resumed_at, std::time::Instant::now());
                if heartbeat.sequence > 0 {
                    self.heartbeats.on_heartbeat(heartbeat.sequence);
                }
                self.update_health(&heartbeat.trouble);
            }
            Some(FromWorker::Report(report)) => {
                live_nodes.record_seen(node);
                return Ok(Some(self.commit_report(report, pending_reports)?));
            }
            Some(FromWorker::Hello(_)) => {
                return Err(ApiError::new(Code::InvalidField, "hello came twice"));
            }
            Some(FromWorker::ImageReply(reply)) => {
                live_nodes.record_seen(node);
                self.dispatch.images.handle_reply(node, reply);
            }
            Some(FromWorker::VolumeReport(report)) => {
                live_nodes.record_seen(node);
                let dispatch = self.dispatch.clone();
                tokio::spawn(async move { volumes::record_report(&dispatch, node, report).await });
            }
            Some(FromWorker::KeptImagesWanted(_)) => {
                live_nodes.record_seen(node);
                self.send_kept_images();
            }
            Some(FromWorker::IngressStatus(status)) => {
                self.ingress_error = Some(status.trouble.chars().take(MAX_ERROR_CHARS).collect());
                self.failing_tasks =
                    status.failing_tasks.into_iter().take(MAX_FAILING_TASKS).collect();
            }
            Some(FromWorker::Runtimes(runtimes)) => {
                self.runtimes = Some(cluster_wire::runtimes::from_pb(runtimes));
                self.proposed_at = None;
            }
            Some(FromWorker::Host(pb::HostReport { public_addresses, needs_reboot })) => {
                let addresses =
                    public_addresses.iter().take(2).filter_map(|text| text.parse().ok());
                self.host = Some(HostReport {
                    public_addresses: addresses.filter(is_public_address).collect(),
                    needs_reboot,
                });
            }
            Some(FromWorker::Load(load)) => {
                self.dispatch
                    .request_loads
                    .set_session_counts(self.session, loads::decode(load.requests));
            }
            Some(FromWorker::LogReport(report)) => {
                self.dispatch.log_targets.record_report(node, self.session, report);
            }
            Some(FromWorker::Usage(usage)) => self.dispatch.usage.record(node, self.session, usage),
            // A newer worker may send unknown messages. They still show that it is alive.
            None => live_nodes.record_seen(node),
        }
        Ok(None)
    }

    /// Stores the health error from a heartbeat in the node's description.
    fn update_health(&mut self, error: &str) {
        let healthy = error.is_empty();
        if healthy == self.description.healthy {
            return;
        }
        self.description.healthy = healthy;
        NoticeKind::Unhealthy.remove(&mut self.description.notices);
        if !healthy {
            let truncated: String = error.chars().take(MAX_ERROR_CHARS).collect();
            self.description.notices.push(NoticeKind::Unhealthy.notice(&truncated));
        }
        self.proposed_at = None;
    }

    /// Converts the timestamps of a report to cluster time, and returns the future that commits it.
    fn commit_report(
        &mut self,
        report: pb::Report,
        pending_reports: usize,
    ) -> Result<CommitFuture, ApiError> {
        if pending_reports >= MAX_PENDING_REPORTS {
            return Err(ApiError::new(Code::Busy, "too many reports wait to be recorded"));
        }
        let mut reports =
            report.tasks.into_iter().map(wire::report_from_pb).collect::<Result<Vec<_>, _>>()?;
        let now_ms = self.dispatch.clock.now_ms();
        self.clock_lag_ms = estimate_lag(self.clock_lag_ms, report.now_ms, now_ms);
        for task in &mut reports {
            task.at_ms = clamp_to_now(to_cluster_time(task.at_ms, self.clock_lag_ms), now_ms);
        }
        let (dispatch, node) = (self.dispatch.clone(), self.worker.node);
        Ok(Box::pin(async move {
            reports::record(&dispatch.reports, node, reports).await?;
            Ok(report.sequence)
        }))
    }
}

/// Updates the estimate of the worker's clock lag with a report that the worker stamped `sent_ms`. Workers of earlier
/// releases send no timestamp. Transit time looks like additional lag, so the minimum is used.
fn estimate_lag(previous: Option<i64>, sent_ms: Option<u64>, now_ms: u64) -> Option<i64> {
    let sample = sent_ms.map(|sent_ms| now_ms.wrapping_sub(sent_ms) as i64);
    previous.into_iter().chain(sample).min()
}

/// Converts a worker's timestamp to cluster time, given the lag of the worker's clock.
fn to_cluster_time(at_ms: u64, lag_ms: Option<i64>) -> u64 {
    let correction = lag_ms.filter(|lag_ms| lag_ms.unsigned_abs() > CLOCK_TOLERANCE_MS);
    at_ms.saturating_add_signed(correction.unwrap_or_default())
}

/// Replaces a timestamp in the future with the current time. Events expire relative to the newest event, so one report
/// dated next year would erase them all.
fn clamp_to_now(at_ms: u64, now_ms: u64) -> u64 {
    if at_ms > now_ms.saturating_add(CLOCK_TOLERANCE_MS) { now_ms } else { at_ms }
}

/// Awaits the future and clears the option. Never resolves if there is no future.
async fn await_optional(running: &mut Option<BoxFuture<'static, ()>>) {
    match running {
        Some(future) => {
            future.await;
            *running = None;
        }
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn future_timestamps_are_clamped() {
        assert_eq!(
            [0, 9_000, 10_500, 13_000, u64::MAX].map(|at_ms| clamp_to_now(at_ms, 10_000)),
            [0, 9_000, 10_500, 10_000, 10_000]
        );
    }

    #[test]
    fn skewed_worker_timestamps_are_corrected() {
        let (now_ms, began_ms) = (10_000_000, 9_000_000);
        for skew_ms in [-1_200_000_i64, 1_200_000] {
            let worker_time = |ms: u64| ms.saturating_add_signed(skew_ms);
            let lag_ms = estimate_lag(None, Some(worker_time(now_ms)), now_ms);
            assert_eq!(to_cluster_time(worker_time(began_ms), lag_ms), began_ms);
        }
        // A delayed report does not change the estimate.
        let lag_ms = estimate_lag(
            estimate_lag(None, Some(now_ms - 300), now_ms),
            Some(now_ms - 5000),
            now_ms,
        );
        assert_eq!(to_cluster_time(began_ms, lag_ms), began_ms);
        assert_eq!(to_cluster_time(began_ms, estimate_lag(None, None, now_ms)), began_ms);
    }
}
