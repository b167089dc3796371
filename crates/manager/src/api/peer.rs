//! The gRPC service for requests between managers. Raft has its own service.

use std::pin::Pin;
use std::time::Duration;

use cluster_daemon::OnError;
use cluster_model::{NodeId, TaskId};
use cluster_pb::control::v1::{ChangeManagerRequest, ChangeManagerResponse, ListManagersResponse};
use cluster_pb::dispatcher::v1::FetchArchiveRequest;
use cluster_pb::peer::v1 as pb;
use cluster_pb::peer::v1::peer_server::Peer;
use cluster_wire::{ApiError, Code};
use futures::Stream;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::access::node_of;
use crate::api::control::logs::coverage;
use crate::context::ManagerContext;
use crate::dispatch::logs::{LogSources, LogSubject, response_stream};
use crate::dispatch::{archives, exec, loads};
use crate::managers::admission::{self, AdmissionRequest};
use crate::managers::{change, member_status};

/// A follower reports its live nodes four times a second. After this long without a report, or after a third of the
/// workers' heartbeat lease if that is shorter, the leader assumes that the follower's workers have lost their manager.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// A timer that fires this late indicates that this process was stalled, and that followers' reports may be waiting
/// unread.
const STALL_THRESHOLD: Duration = Duration::from_millis(500);

pub struct PeerService {
    pub context: ManagerContext,
}

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl Peer for PeerService {
    type HearStream = ResponseStream<pb::Heard>;
    type CollectLogsStream = ResponseStream<cluster_pb::control::v1::LogsResponse>;
    type FetchArchiveStream = archives::ArchiveStream;
    type ExecStream = ResponseStream<cluster_pb::control::v1::ExecResponse>;

    /// Receives a follower's stream of live-node reports, and acknowledges them. Only the leader accepts it.
    async fn hear(
        &self,
        request: Request<Streaming<pb::HeardNodes>>,
    ) -> Result<Response<Self::HearStream>, Status> {
        if !self.context.raft.leadership().borrow().this_node_leads_and_caught_up {
            return Err(ApiError::new(Code::NoLeader, "this manager does not lead").into());
        }
        let caller = node_of(&request)?;
        require_member(&self.context, caller)?;
        let (sender, receiver) = mpsc::channel(8);
        let receive_loop =
            receive_reports(self.context.clone(), caller, request.into_inner(), sender);
        self.context.dispatch.request_scope.spawn(
            "receive follower reports",
            OnError::Log,
            receive_loop,
        );
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn collect_logs(
        &self,
        request: Request<pb::CollectLogsRequest>,
    ) -> Result<Response<Self::CollectLogsStream>, Status> {
        let missing = || ApiError::invalid_field("request", "is missing");
        let pb::CollectLogsRequest { request, kept_task_ids, .. } = request.into_inner();
        let request = request.ok_or_else(missing)?;
        // `kept_task_ids` requests lines from keepers, the workers that store the last log lines of other nodes. An
        // unresponsive keeper must not delay the other keepers, so their lines are merged as in follow mode.
        let (sources, merged_lines) = LogSources::new(request.follow || !kept_task_ids.is_empty());
        let (scope, logs) =
            (&self.context.dispatch.request_scope, self.context.dispatch.logs.clone());
        if !kept_task_ids.is_empty() {
            let tasks: Vec<_> = kept_task_ids.iter().filter_map(|id| id.parse().ok()).collect();
            logs.collect_last_lines(&tasks, &request, &sources);
            return Ok(Response::new(Box::pin(response_stream(scope, merged_lines))));
        }
        let invalid_id = |_| ApiError::invalid_field("request.service", "is not an id");
        let subject = match request.task.as_str() {
            _ if !request.route.is_empty() => LogSubject::Route,
            _ if !request.stack.is_empty() => LogSubject::Stack(request.stack.clone()),
            "" => LogSubject::Service(request.service.parse().map_err(invalid_id)?),
            task_id => LogSubject::Task(task_id.parse().map_err(invalid_id)?),
        };
        let mut response = Response::<Self::CollectLogsStream>::new(Box::pin(response_stream(
            scope,
            merged_lines,
        )));
        coverage::write_workers_header(response.metadata_mut(), &logs.local_workers(&subject));
        scope.spawn("collect lines", OnError::Log, logs.collect(subject, request, sources));
        Ok(response)
    }

    async fn ask_images(
        &self,
        request: Request<pb::AskImagesRequest>,
    ) -> Result<Response<pb::AskImagesResponse>, Status> {
        let pb::AskImagesRequest { request, node_ids, patience_ms } = request.into_inner();
        let invalid_id = |_| ApiError::invalid_field("node_ids", "is not an id");
        let nodes = node_ids.iter().map(|id| id.parse::<NodeId>().map_err(invalid_id));
        let nodes = nodes.collect::<Result<Vec<_>, _>>()?;
        let timeout = Duration::from_millis(patience_ms);
        let request = request.unwrap_or_default();
        let answers =
            self.context.dispatch.images.query_local_workers(&nodes, &request, timeout).await;
        Ok(Response::new(pb::AskImagesResponse { answers }))
    }

    async fn gather_log_reports(
        &self,
        _: Request<pb::GatherLogReportsRequest>,
    ) -> Result<Response<pb::GatherLogReportsResponse>, Status> {
        let nodes = self.context.dispatch.log_targets.reports();
        Ok(Response::new(pb::GatherLogReportsResponse { nodes }))
    }

    async fn collect_usage(
        &self,
        request: Request<pb::CollectUsageRequest>,
    ) -> Result<Response<pb::CollectUsageResponse>, Status> {
        Ok(Response::new(self.context.dispatch.usage.collect(request.get_ref()).await))
    }

    async fn copy_history(
        &self,
        request: Request<pb::CopyHistoryRequest>,
    ) -> Result<Response<pb::CopyHistoryResponse>, Status> {
        let series = self.context.usage_history.export_page(request.get_ref().first_id);
        Ok(Response::new(pb::CopyHistoryResponse { series }))
    }

    async fn fetch_archive(
        &self,
        request: Request<FetchArchiveRequest>,
    ) -> Result<Response<Self::FetchArchiveStream>, Status> {
        Ok(Response::new(self.context.dispatch.archives.open_local(request.get_ref())?))
    }

    async fn exec(
        &self,
        request: Request<Streaming<cluster_pb::control::v1::ExecRequest>>,
    ) -> Result<Response<Self::ExecStream>, Status> {
        let mut requests = request.into_inner();
        let start = exec::read_start(&mut requests).await?;
        let invalid_id = |_| ApiError::invalid_field("start.target", "is not an id");
        let permit = self.context.dispatch.execs.acquire_permit()?;
        let state = self.context.raft.view().state;
        let no_session = || ApiError::new(Code::Stopping, "the task's worker has no session here");
        let node = if start.backup.is_some() {
            Some(start.target.parse().map_err(invalid_id)?)
        } else {
            let task: TaskId = start.target.parse().map_err(invalid_id)?;
            state.task(task).and_then(|task| task.node)
        };
        let node = node.and_then(|id| state.node(id)).ok_or_else(no_session)?;
        let channel = self.context.dispatch.execs.open_local(node.id, &node.name, start).await?;
        let (sender, receiver) = mpsc::channel(exec::EXEC_QUEUE_CAPACITY);
        self.context.dispatch.request_scope.spawn("relay exec", OnError::Log, async move {
            exec::relay(requests, channel, sender).await;
            drop(permit);
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn join_group(
        &self,
        request: Request<pb::JoinGroupRequest>,
    ) -> Result<Response<pb::JoinGroupResponse>, Status> {
        let caller = node_of(&request)?;
        let request = request.into_inner();
        let id: NodeId = request
            .node_id
            .parse()
            .map_err(|_| ApiError::invalid_field("node_id", "is not an id"))?;
        if caller != id {
            return Err(ApiError::new(Code::WrongRole, "a manager may only join as itself").into());
        }
        let pb::JoinGroupRequest { name, address, spare, version, .. } = request;
        let request = AdmissionRequest { id, name, address, spare, version: version.into() };
        admission::admit(&self.context, request).await?;
        Ok(Response::new(pb::JoinGroupResponse {}))
    }

    async fn survey_managers(
        &self,
        _: Request<pb::SurveyManagersRequest>,
    ) -> Result<Response<ListManagersResponse>, Status> {
        let managers = member_status::list_as_leader(&self.context);
        let not_leader = || ApiError::new(Code::NoLeader, "this manager does not lead");
        Ok(Response::new(managers.ok_or_else(not_leader)?))
    }

    async fn steer_manager(
        &self,
        request: Request<ChangeManagerRequest>,
    ) -> Result<Response<ChangeManagerResponse>, Status> {
        Ok(Response::new(change::execute_as_leader(&self.context, &request.into_inner()).await?))
    }

    /// Reports whether the calling manager is still a member of the cluster.
    async fn standing(
        &self,
        request: Request<pb::StandingRequest>,
    ) -> Result<Response<pb::StandingResponse>, Status> {
        let caller = node_of(&request)?;
        let view = self.context.read(false).await?;
        let is_listed =
            view.state.cluster().is_some_and(|cluster| cluster.managers.contains_key(&caller));
        let member = is_listed || is_member(&self.context, caller);
        let term = self.context.raft.leadership().borrow().term;
        Ok(Response::new(pb::StandingResponse { member, term }))
    }
}

fn is_member(context: &ManagerContext, id: NodeId) -> bool {
    context.raft.members().iter().any(|member| member.id == id)
}

fn require_member(context: &ManagerContext, id: NodeId) -> Result<(), ApiError> {
    if is_member(context, id) {
        return Ok(());
    }
    Err(ApiError::new(Code::Removed, format!("manager {id} is not in the group")))
}

/// Receives one follower's reports for as long as this manager is the leader. Each report is acknowledged, so that the
/// follower knows that it reaches the leader. If the follower does not read, acknowledgements are coalesced and block
/// nothing.
async fn receive_reports(
    context: ManagerContext,
    caller: NodeId,
    mut inbound: Streaming<pb::HeardNodes>,
    sender: mpsc::Sender<Result<pb::Heard, Status>>,
) {
    let mut leadership = context.raft.leadership();
    let mut acked_by_all = context.dispatch.endpoints.watch_acked_by_all();
    let (mut ack_pending, mut is_first_reply) = (true, true);
    let mut monitor = FollowerMonitor::new(&context, caller);
    loop {
        if !leadership.borrow_and_update().this_node_leads_and_caught_up {
            return;
        }
        tokio::select! {
            biased;
            message = inbound.message() => match message {
                Ok(Some(report)) => {
                    if let Err(failure) = require_member(&context, caller) {
                        // A follower that stopped reading needs no reply.
                        let _ = sender.try_send(Err(failure.into()));
                        return;
                    }
                    context.dispatch.live_nodes.record_report(caller, &report.nodes, report.caught_up_version);
                    context.dispatch.request_loads.set_manager_counts(caller, loads::decode(report.requests));
                    monitor.record_report();
                    if let Some(manager) = report.manager {
                        context.health.record_peer_report(caller, manager);
                    }
                    ack_pending = true;
                }
                Ok(None) | Err(_) => return,
            },
            permit = sender.reserve(), if ack_pending => {
                let Ok(permit) = permit else { return };
                let mut reply = build_report_reply(&context, std::mem::take(&mut is_first_reply));
                // Tasks that left the endpoints up to this version get no new connections from any worker.
                reply.withdrawn_version = *acked_by_all.borrow_and_update();
                permit.send(Ok(reply));
                ack_pending = false;
            }
            changed = acked_by_all.changed(), if !ack_pending => {
                if changed.is_err() {
                    return;
                }
                ack_pending = true;
            }
            changed = leadership.changed() => if changed.is_err() { return },
            () = tokio::time::sleep_until(monitor.deadline) => monitor.handle_timeout(),
        }
    }
}

/// Returns what a follower needs to continue this leader's waits.
fn build_report_reply(context: &ManagerContext, is_first_reply: bool) -> pb::Heard {
    let dispatch = &context.dispatch;
    let requests = loads::encode(dispatch.request_loads.cluster_totals());
    let silences = dispatch.live_nodes.silences().into_iter();
    let export = || context.health.applied_log.export(dispatch.leader_contact.outage_end());
    pb::Heard {
        withdrawn_version: 0,
        now_ms: Some(context.clock.now_ms()),
        load: Some(cluster_pb::dispatcher::v1::Load { requests }),
        silent_ms: silences
            .map(|(node, since)| (node.0, since.elapsed().as_millis() as u64))
            .collect(),
        applied_ms_ago: is_first_reply.then(export).unwrap_or_default(),
    }
}

/// Monitors a follower's stream of reports. The follower is marked as lost when a report is overdue or the monitor is
/// dropped.
struct FollowerMonitor<'a> {
    context: &'a ManagerContext,
    manager: NodeId,
    stream_number: u64,
    last_report: std::time::Instant,
    deadline: Instant,
}

impl<'a> FollowerMonitor<'a> {
    fn new(context: &'a ManagerContext, manager: NodeId) -> Self {
        let stream_number = context.dispatch.live_nodes.register_stream(manager);
        let (last_report, deadline) = (std::time::Instant::now(), Instant::now());
        let mut monitor = Self { context, manager, stream_number, last_report, deadline };
        monitor.record_report();
        monitor
    }

    fn lease(&self) -> Duration {
        let state = self.context.raft.view().state;
        Duration::from_millis(state.cluster().map_or(0, |cluster| cluster.lease_ms))
    }

    fn record_report(&mut self) {
        self.last_report = std::time::Instant::now();
        self.deadline = Instant::now() + REPORT_TIMEOUT.min(self.lease() / 3);
    }

    fn handle_timeout(&mut self) {
        if self.deadline.elapsed() < STALL_THRESHOLD {
            self.mark_lost();
        }
        self.deadline = Instant::now() + REPORT_TIMEOUT.min(self.lease() / 3);
    }

    fn mark_lost(&self) {
        let live_nodes = &self.context.dispatch.live_nodes;
        let workers = live_nodes.record_manager_lost(
            self.manager,
            self.stream_number,
            self.last_report,
            self.lease(),
        );
        if workers > 0 {
            tracing::info!(manager = %self.manager, workers, "lost a follower; its workers get a grace period");
        }
    }
}

impl Drop for FollowerMonitor<'_> {
    fn drop(&mut self) {
        // After a loss of leadership there is nothing to record, because the next leader starts from scratch.
        if self.context.raft.leadership().borrow().this_node_leads_and_caught_up {
            self.mark_lost();
        }
    }
}
