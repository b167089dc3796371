//! The server side of the Raft protocol, which the manager adds to its gRPC server.
//!
//! Each handler decodes the request, passes it to openraft or `RaftNode`, and encodes the response. Middleware has
//! already checked the caller's role.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cluster_model::NodeId;
use cluster_pb::raft::v1 as pb;
use cluster_pb::raft::v1::raft_server::RaftServer;
use futures::{Stream, StreamExt, stream};
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest};
use tonic::{Request, Response, Status, Streaming};

use super::codec::{self, CodecError};
use super::error::StorageError;
use super::node::RaftNode;
use super::peers::MAX_MESSAGE_BYTES;
use super::propose::AttemptError;
use super::types::{Snapshot, SnapshotMeta, StreamAppendResult, Types, Vote};
use super::vote_request::WireVoteRequest;

/// Maximum size of a received snapshot.
const MAX_SNAPSHOT_BYTES: u64 = 16 << 30;

/// The gRPC service that handles Raft requests from other managers.
#[derive(Clone)]
pub struct RaftService {
    node: RaftNode,
    /// Whether a warning about an undecodable append has already been logged.
    decode_error_logged: Arc<AtomicBool>,
}

impl RaftNode {
    /// Returns the gRPC service for the other managers.
    pub fn service(&self) -> RaftServer<RaftService> {
        RaftServer::new(RaftService { node: self.clone(), decode_error_logged: Arc::default() })
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES)
    }
}

impl RaftService {
    /// Rejects a request that is meant for another manager, which happens when an address is reassigned.
    fn check_target(&self, to: u64) -> Result<(), Status> {
        check_target(self.node.id(), to)
    }

    /// Rejects requests until the rollback check has passed, because peers must not rely on a log that may be
    /// incomplete.
    fn check_may_participate(&self) -> Result<(), Status> {
        if self.node.rollback_detector().may_participate() {
            return Ok(());
        }
        Err(Status::unavailable(
            "this manager has not yet verified its log with the other managers",
        ))
    }
}

fn check_target(own_id: NodeId, to: u64) -> Result<(), Status> {
    if to == own_id.0 {
        return Ok(());
    }
    Err(Status::failed_precondition(format!("this is manager {own_id}, not {}", NodeId(to))))
}

fn decode_error_status(error: CodecError) -> Status {
    let hint = match error {
        CodecError::NewerFormat(_) => "; this manager runs an older program: upgrade it",
        _ => "",
    };
    Status::invalid_argument(format!("cannot read the message of a manager: {error}{hint}"))
}

fn encode_error_status(error: CodecError) -> Status {
    Status::internal(format!("cannot answer a manager: {error}"))
}

fn raft_stopped_status(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("consensus of this manager has stopped: {error}"))
}

/// Logs the error that ended an append stream. A decode error recurs on every retry, so it is logged as a warning only
/// once.
fn log_stream_end(status: &Status, decode_error_logged: &AtomicBool) {
    if status.code() == tonic::Code::InvalidArgument
        && !decode_error_logged.swap(true, Ordering::Relaxed)
    {
        tracing::warn!(error = status.message(), "cannot follow the leader");
    } else {
        tracing::debug!(error = %status, "an append stream ended");
    }
}

type AppendResponseStream = Pin<Box<dyn Stream<Item = Result<pb::AppendResponse, Status>> + Send>>;

#[tonic::async_trait]
impl pb::raft_server::Raft for RaftService {
    type AppendStream = AppendResponseStream;

    async fn append(
        &self,
        request: Request<Streaming<pb::AppendRequest>>,
    ) -> Result<Response<AppendResponseStream>, Status> {
        self.check_may_participate()?;
        let own_id = self.node.id();
        let peer_versions = self.node.peer_versions().clone();
        let (node, rollback_detector) = (self.node.clone(), self.node.rollback_detector().clone());
        let first_error = Arc::new(OnceLock::new());
        let stream_error = first_error.clone();
        let decode_error_logged = self.decode_error_logged.clone();
        let requests = request.into_inner().scan((), move |(), message| {
            let decoded = message.and_then(|message| {
                check_target(own_id, message.to)?;
                // The protobuf field `held` has each manager's highest acknowledged log position, and `commands` has
                // each manager's version.
                node.check_log_not_lost(&message.held)?;
                peer_versions.record_all(&message.commands);
                let request: AppendEntriesRequest<Types> =
                    codec::decode(&message.body).map_err(decode_error_status)?;
                let leader = (request.vote.leader_id.voted_for, request.vote.leader_id.term);
                node.detector().with(|detector, now| detector.record_append(leader, &message, now));
                rollback_detector.record_all(message.held);
                Ok(request)
            });
            let request = decoded.map_err(|status| {
                log_stream_end(&status, &decode_error_logged);
                // The stream ends at the first error, so the cell is set at most once.
                let _ = first_error.set(status);
            });
            std::future::ready(request.ok())
        });
        let own_version = u32::from(self.node.peer_versions().own_version());
        let detector = self.node.detector().clone();
        let responses = self.node.raft().stream_append(requests.fuse()).map(move |response| {
            let response: StreamAppendResult =
                response.map_err(raft_stopped_status)?.map_err(Into::into);
            let body = codec::encode(&response).map_err(encode_error_status)?;
            let sender = Some(detector.with(|detector, now| detector.sender(now)));
            Ok(pb::AppendResponse { body, commands: own_version, sender })
        });
        // End with the error, so that the leader knows the cause when it opens a new stream.
        let trailing_error = stream::once(async move { stream_error.get().cloned().map(Err) });
        let responses = responses.chain(trailing_error.filter_map(std::future::ready));
        Ok(Response::new(Box::pin(responses.fuse())))
    }

    async fn vote(
        &self,
        request: Request<pb::VoteRequest>,
    ) -> Result<Response<pb::VoteResponse>, Status> {
        let request = request.into_inner();
        self.check_target(request.to)?;
        self.check_may_participate()?;
        self.node.check_can_vote()?;
        let rpc: WireVoteRequest = codec::decode(&request.body).map_err(decode_error_status)?;
        let raft = self.node.raft();
        let rpc = rpc.into_request(raft.metrics().borrow_watched().vote);
        self.node.detector().with(|detector, now| {
            detector
                .peers
                .entry(rpc.vote.leader_id.voted_for)
                .and_modify(|peer| peer.campaigned_at = Some(now));
        });
        let response =
            if request.pre_vote { raft.pre_vote(rpc).await } else { raft.vote(rpc).await };
        let mut response = response.map_err(raft_stopped_status)?;
        // A pre-vote changes nothing, so it may be refused for any reason. A real vote is left to openraft.
        response.vote_granted &= !request.pre_vote || self.node.suspects_failure();
        let body = codec::encode(&response).map_err(encode_error_status)?;
        let sender = Some(self.node.detector().with(|detector, now| detector.sender(now)));
        Ok(Response::new(pb::VoteResponse { body, sender }))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotPart>>,
    ) -> Result<Response<pb::SnapshotResponse>, Status> {
        use pb::snapshot_part::Part;
        let mut parts = request.into_inner();
        let first = parts.message().await?.and_then(|part| part.part);
        let Some(Part::Header(header)) = first else {
            return Err(Status::invalid_argument("a snapshot starts with its header"));
        };
        self.check_target(header.to)?;
        self.check_may_participate()?;
        if header.length > MAX_SNAPSHOT_BYTES {
            return Err(Status::resource_exhausted("the snapshot exceeds the size limit"));
        }
        let (vote, meta): (Vote, SnapshotMeta) =
            codec::decode(&header.body).map_err(decode_error_status)?;
        let mut incoming =
            self.node.snapshots().receive().map_err(|e| Status::internal(e.chain()))?;
        while let Some(part) = parts.message().await? {
            let Some(Part::Chunk(chunk)) = part.part else {
                return Err(Status::invalid_argument("a snapshot has one header"));
            };
            if incoming.len() + chunk.len() as u64 > header.length {
                return Err(Status::invalid_argument("the snapshot is longer than announced"));
            }
            // Write on a blocking thread, so that a slow disk cannot delay votes.
            let writing = cluster_daemon::run_blocking(move || {
                incoming.write(&chunk)?;
                Ok::<_, StorageError>(incoming)
            });
            incoming = writing
                .await
                .map_err(|e| Status::internal(format!("writing the snapshot failed: {e}")))?
                .map_err(|e| Status::internal(e.chain()))?;
        }
        if incoming.len() != header.length {
            return Err(Status::data_loss("the snapshot is shorter than announced"));
        }
        let verified = cluster_daemon::run_blocking(move || incoming.finish()).await;
        let snapshot = verified
            .map_err(|e| Status::internal(format!("checking the snapshot failed: {e}")))?
            .map_err(|e| Status::data_loss(e.chain()))?;
        let installed =
            self.node.raft().install_full_snapshot(vote, Snapshot { meta, snapshot }).await;
        let body =
            codec::encode(&installed.map_err(raft_stopped_status)?).map_err(encode_error_status)?;
        Ok(Response::new(pb::SnapshotResponse { body }))
    }

    async fn transfer_leader(
        &self,
        request: Request<pb::TransferLeaderRequest>,
    ) -> Result<Response<pb::TransferLeaderResponse>, Status> {
        let request = request.into_inner();
        self.check_target(request.to)?;
        self.check_may_participate()?;
        let rpc: TransferLeaderRequest<Types> =
            codec::decode(&request.body).map_err(decode_error_status)?;
        let response =
            self.node.raft().handle_transfer_leader(rpc).await.map_err(raft_stopped_status)?;
        let body = codec::encode(&response).map_err(encode_error_status)?;
        Ok(Response::new(pb::TransferLeaderResponse { body }))
    }

    /// Returns the highest log position that this manager has recorded for a peer, for that peer's rollback check.
    async fn recall(
        &self,
        request: Request<pb::RecallRequest>,
    ) -> Result<Response<pb::RecallResponse>, Status> {
        let request = request.into_inner();
        self.check_target(request.to)?;
        let held = self.node.rollback_detector().position_of(request.id).map(pb::Held::from);
        Ok(Response::new(pb::RecallResponse { held }))
    }

    async fn propose(
        &self,
        request: Request<pb::ProposeRequest>,
    ) -> Result<Response<pb::ProposeResponse>, Status> {
        use pb::propose_response::Outcome;
        let request = request.into_inner();
        self.check_target(request.to)?;
        let timeout = Duration::from_millis(request.timeout_ms);
        let outcome = match self.node.propose_as_leader(request.body, timeout).await {
            Ok((index, response)) => {
                let body = codec::encode(&response).map_err(encode_error_status)?;
                Outcome::Applied(pb::Applied { index, body })
            }
            Err(AttemptError::NotLeader(leader)) => Outcome::NotLeader(not_leader(leader)),
            Err(AttemptError::NoEffect(reason)) => Outcome::NotDone(pb::NotDone { reason }),
            Err(AttemptError::Unsupported(reason)) => {
                Outcome::NotUnderstood(pb::NotDone { reason })
            }
            Err(AttemptError::Unknown(reason)) => Outcome::Unknown(pb::Unknown { reason }),
        };
        Ok(Response::new(pb::ProposeResponse { outcome: Some(outcome) }))
    }

    async fn read_index(
        &self,
        request: Request<pb::ReadIndexRequest>,
    ) -> Result<Response<pb::ReadIndexResponse>, Status> {
        use pb::read_index_response::Outcome;
        let request = request.into_inner();
        self.check_target(request.to)?;
        let timeout = Duration::from_millis(request.timeout_ms);
        let outcome = match self.node.read_index_as_leader(timeout).await {
            Ok(index) => Outcome::Index(index),
            Err(AttemptError::NotLeader(leader)) => Outcome::NotLeader(not_leader(leader)),
            Err(
                AttemptError::NoEffect(reason)
                | AttemptError::Unsupported(reason)
                | AttemptError::Unknown(reason),
            ) => Outcome::NotDone(pb::NotDone { reason }),
        };
        Ok(Response::new(pb::ReadIndexResponse { outcome: Some(outcome) }))
    }

    async fn add_manager(
        &self,
        request: Request<pb::AddManagerRequest>,
    ) -> Result<Response<pb::ChangeManagersResponse>, Status> {
        let request = request.into_inner();
        self.check_target(request.to)?;
        let member =
            request.member.ok_or_else(|| Status::invalid_argument("no member is named"))?;
        let result = self
            .node
            .add_manager_as_leader(NodeId(member.id), &member.address, request.learner)
            .await;
        Ok(Response::new(to_change_response(result)))
    }

    async fn remove_manager(
        &self,
        request: Request<pb::RemoveManagerRequest>,
    ) -> Result<Response<pb::ChangeManagersResponse>, Status> {
        let request = request.into_inner();
        self.check_target(request.to)?;
        let result = self.node.remove_manager_as_leader(NodeId(request.id)).await;
        Ok(Response::new(to_change_response(result)))
    }
}

fn not_leader(leader: Option<(NodeId, String)>) -> pb::NotLeader {
    pb::NotLeader { leader: leader.map(|(id, address)| pb::Member { id: id.0, address }) }
}

fn to_change_response(result: Result<u64, AttemptError>) -> pb::ChangeManagersResponse {
    use pb::change_managers_response::Outcome;
    let outcome = match result {
        Ok(index) => Outcome::Index(index),
        Err(AttemptError::NotLeader(leader)) => Outcome::NotLeader(not_leader(leader)),
        Err(AttemptError::NoEffect(reason) | AttemptError::Unsupported(reason)) => {
            Outcome::NotDone(pb::NotDone { reason })
        }
        Err(AttemptError::Unknown(reason)) => Outcome::Unknown(pb::Unknown { reason }),
    };
    pb::ChangeManagersResponse { outcome: Some(outcome) }
}
