//! What managers ask of each other beside Raft.

use std::pin::Pin;
use std::time::Duration;

use cluster_daemon::OnError;
use cluster_model::{NodeId, TaskId};
use cluster_pb::control::v1::{ChangeManagerRequest, ChangeManagerResponse, ListManagersResponse};
use cluster_pb::dispatcher::v1::FetchArchiveRequest;
use cluster_pb::peer::v1 as pb;
use cluster_pb::peer::v1::peer_server::Peer;
use cluster_wire::{Code, Failure};
use futures::Stream;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::access::node_of;
use crate::api::control::logs::coverage;
use crate::context::Context;
use crate::dispatch::logs::{LogSources, LogSubject, outgoing};
use crate::dispatch::{archives, exec, loads};
use crate::managers::admission::{self, Newcomer};
use crate::managers::{change, survey};

/// A follower reports its live nodes four times a second. After this long without a report, or after a third of a
/// lease, the leader assumes that its workers have lost it.
const LOST_AFTER: Duration = Duration::from_secs(1);
/// A timer this late means that this process stood still, and that reports of followers wait to be read.
const LATE: Duration = Duration::from_millis(500);

pub struct PeerService {
    pub context: Context,
}

type Streamed<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl Peer for PeerService {
    type HearStream = Streamed<pb::Heard>;
    type CollectLogsStream = Streamed<cluster_pb::control::v1::LogsResponse>;
    type FetchArchiveStream = archives::Parts;
    type ExecStream = Streamed<cluster_pb::control::v1::ExecResponse>;

    async fn hear(
        &self,
        request: Request<Streaming<pb::HeardNodes>>,
    ) -> Result<Response<Self::HearStream>, Status> {
        if !self.context.raft.leadership().borrow().this_node_leads_and_caught_up {
            return Err(Failure::new(Code::NoLeader, "this manager does not lead").into());
        }
        let caller = node_of(&request)?;
        require_member(&self.context, caller)?;
        let (sender, receiver) = mpsc::channel(8);
        let receiving = receive_reports(self.context.clone(), caller, request.into_inner(), sender);
        self.context.dispatch.calls.spawn("hear", OnError::Log, receiving);
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn collect_logs(
        &self,
        request: Request<pb::CollectLogsRequest>,
    ) -> Result<Response<Self::CollectLogsStream>, Status> {
        let missing = || Failure::invalid_field("request", "is missing");
        let pb::CollectLogsRequest { request, newer_request, kept_task_ids, .. } =
            request.into_inner();
        // Managers of 0.3.0 send some requests as `newer_request`.
        let request = request.or(newer_request).ok_or_else(missing)?;
        // A silent keeper must not delay the others, so their lines are merged as if they were followed.
        let (lines, gathered) = LogSources::new(request.follow || !kept_task_ids.is_empty());
        let (calls, logs) = (&self.context.dispatch.calls, self.context.dispatch.logs.clone());
        if !kept_task_ids.is_empty() {
            let tasks: Vec<_> = kept_task_ids.iter().filter_map(|id| id.parse().ok()).collect();
            logs.collect_kept(&tasks, &request, &lines);
            return Ok(Response::new(Box::pin(outgoing(calls, gathered))));
        }
        let unknown = |_| Failure::invalid_field("request.service", "is not an id");
        let wanted = match request.task.as_str() {
            _ if !request.route.is_empty() => LogSubject::Route,
            _ if !request.stack.is_empty() => LogSubject::Stack(request.stack.clone()),
            "" => LogSubject::Service(request.service.parse().map_err(unknown)?),
            text => LogSubject::Task(text.parse().map_err(unknown)?),
        };
        let mut response =
            Response::<Self::CollectLogsStream>::new(Box::pin(outgoing(calls, gathered)));
        coverage::write_header(response.metadata_mut(), &logs.local_workers(&wanted));
        calls.spawn("collect lines", OnError::Log, logs.collect(wanted, request, lines));
        Ok(response)
    }

    async fn ask_images(
        &self,
        request: Request<pb::AskImagesRequest>,
    ) -> Result<Response<pb::AskImagesResponse>, Status> {
        let pb::AskImagesRequest { request, node_ids, patience_ms } = request.into_inner();
        let not_an_id = |_| Failure::invalid_field("node_ids", "is not an id");
        let nodes = node_ids.iter().map(|id| id.parse::<NodeId>().map_err(not_an_id));
        let nodes = nodes.collect::<Result<Vec<_>, _>>()?;
        let patience = Duration::from_millis(patience_ms);
        let request = request.unwrap_or_default();
        let answers = self.context.dispatch.images.ask_here(&nodes, &request, patience).await;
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

    async fn fetch_archive(
        &self,
        request: Request<FetchArchiveRequest>,
    ) -> Result<Response<Self::FetchArchiveStream>, Status> {
        let id = request.into_inner().archive_id;
        Ok(Response::new(self.context.dispatch.archives.open_here(&id)?))
    }

    async fn exec(
        &self,
        request: Request<Streaming<cluster_pb::control::v1::ExecRequest>>,
    ) -> Result<Response<Self::ExecStream>, Status> {
        let mut user = request.into_inner();
        let start = exec::first(&mut user).await?;
        let not_an_id = |_| Failure::invalid_field("start.target", "is not an id");
        let task: TaskId = start.target.parse().map_err(not_an_id)?;
        let place = self.context.dispatch.execs.place()?;
        let state = self.context.raft.view().state;
        let gone = || Failure::new(Code::Stopping, "the task's worker has no session here");
        let node = state.task(task).and_then(|task| state.node(task.node?)).ok_or_else(gone)?;
        let line = self.context.dispatch.execs.open_here(node.id, &node.name, start).await?;
        let (out, receiver) = mpsc::channel(exec::QUEUE);
        self.context.dispatch.calls.spawn("pass a program on", OnError::Log, async move {
            exec::relay(user, line, out).await;
            drop(place);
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
            .map_err(|_| Failure::invalid_field("node_id", "is not an id"))?;
        if caller != id {
            return Err(Failure::new(Code::WrongRole, "a manager may only join as itself").into());
        }
        let pb::JoinGroupRequest { name, address, spare, .. } = request;
        admission::admit(&self.context, Newcomer { id, name, address, spare }).await?;
        Ok(Response::new(pb::JoinGroupResponse {}))
    }

    async fn survey_managers(
        &self,
        _: Request<pb::SurveyManagersRequest>,
    ) -> Result<Response<ListManagersResponse>, Status> {
        let survey = survey::as_leader(&self.context);
        let none = || Failure::new(Code::NoLeader, "this manager does not lead");
        Ok(Response::new(survey.ok_or_else(none)?))
    }

    async fn steer_manager(
        &self,
        request: Request<ChangeManagerRequest>,
    ) -> Result<Response<ChangeManagerResponse>, Status> {
        Ok(Response::new(change::here(&self.context, &request.into_inner()).await?))
    }

    async fn standing(
        &self,
        request: Request<pb::StandingRequest>,
    ) -> Result<Response<pb::StandingResponse>, Status> {
        let caller = node_of(&request)?;
        let view = self.context.read(false).await?;
        let listed =
            view.state.cluster().is_some_and(|cluster| cluster.managers.contains_key(&caller));
        let member = listed || is_member(&self.context, caller);
        let term = self.context.raft.leadership().borrow().term;
        Ok(Response::new(pb::StandingResponse { member, term }))
    }
}

fn is_member(context: &Context, id: NodeId) -> bool {
    context.raft.members().iter().any(|member| member.id == id)
}

fn require_member(context: &Context, id: NodeId) -> Result<(), Failure> {
    if is_member(context, id) {
        return Ok(());
    }
    Err(Failure::new(Code::Removed, format!("manager {id} is not in the group")))
}

/// Receives one follower's reports for as long as this manager leads. Each is acknowledged, so that the follower
/// knows that it reaches the leader; acknowledgements that it does not read are merged and block nothing.
async fn receive_reports(
    context: Context,
    caller: NodeId,
    mut inbound: Streaming<pb::HeardNodes>,
    sender: mpsc::Sender<Result<pb::Heard, Status>>,
) {
    let mut leadership = context.raft.leadership();
    let mut withdrawn = context.dispatch.endpoints.watch_withdrawn();
    let mut owed = true;
    let mut reporter = Reporter::begin(&context, caller);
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
                    context.dispatch.live_nodes.reported(caller, &report.nodes);
                    context.dispatch.loads.set_manager(caller, loads::decode(report.requests));
                    reporter.reported();
                    if let Some(manager) = report.manager {
                        context.wellbeing.reported(caller, manager);
                    }
                    owed = true;
                }
                Ok(None) | Err(_) => return,
            },
            permit = sender.reserve(), if owed => {
                let Ok(permit) = permit else { return };
                let withdrawn_version = *withdrawn.borrow_and_update();
                let now_ms = Some(context.clock.now_ms());
                permit.send(Ok(pb::Heard { withdrawn_version, now_ms }));
                owed = false;
            }
            changed = withdrawn.changed(), if !owed => {
                if changed.is_err() {
                    return;
                }
                owed = true;
            }
            changed = leadership.changed() => if changed.is_err() { return },
            () = tokio::time::sleep_until(reporter.silent_at) => reporter.silent(),
        }
    }
}

/// A follower that reports its live nodes, until this is dropped.
struct Reporter<'a> {
    context: &'a Context,
    manager: NodeId,
    stream: u64,
    reported: std::time::Instant,
    silent_at: Instant,
}

impl<'a> Reporter<'a> {
    fn begin(context: &'a Context, manager: NodeId) -> Self {
        let stream = context.dispatch.live_nodes.stream_opened(manager);
        let (reported, silent_at) = (std::time::Instant::now(), Instant::now());
        let mut reporter = Self { context, manager, stream, reported, silent_at };
        reporter.reported();
        reporter
    }

    fn lease(&self) -> Duration {
        let state = self.context.raft.view().state;
        Duration::from_millis(state.cluster().map_or(0, |cluster| cluster.lease_ms))
    }

    fn reported(&mut self) {
        self.reported = std::time::Instant::now();
        self.silent_at = Instant::now() + LOST_AFTER.min(self.lease() / 3);
    }

    fn silent(&mut self) {
        if self.silent_at.elapsed() < LATE {
            self.lost();
        }
        self.silent_at = Instant::now() + LOST_AFTER.min(self.lease() / 3);
    }

    fn lost(&self) {
        let live_nodes = &self.context.dispatch.live_nodes;
        let workers = live_nodes.lost(self.manager, self.stream, self.reported, self.lease());
        if workers > 0 {
            tracing::info!(manager = %self.manager, workers, "a manager is lost to its workers");
        }
    }
}

impl Drop for Reporter<'_> {
    fn drop(&mut self) {
        // The next leader starts afresh.
        if self.context.raft.leadership().borrow().this_node_leads_and_caught_up {
            self.lost();
        }
    }
}
