//! The client side of the Raft protocol: the RPCs that openraft sends to another manager.
//!
//! Entries use one long-lived, pipelined stream for each follower. Heartbeats and votes use a separate connection, so
//! that a large batch or a snapshot never delays them. Requests that a manager forwards to the leader use a third
//! connection (see `propose` and `read`).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cluster_pb::raft::v1 as pb;
use futures::channel::mpsc;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{
    Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption,
};
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftNetworkFactory};
use tonic::transport::Channel;

use super::codec;
use super::liveness::SharedDetector;
use super::peer_versions::PeerVersions;
use super::peers::{ConnectionPool, TrafficClass};
use super::rollback_detection::{AckedPosition, RollbackDetector};
use super::snapshot::SnapshotFile;
use super::snapshot_stall::wait_for_stall;
use super::types::{AppendResult, Node, Snapshot, StreamAppendResult, Types, Vote};
use super::vote_request::WireVoteRequest;

/// Time within which a stream must open and an append must get a response. Both may wait for several slow fsyncs,
/// whereas the connection's keep-alive notices a dead peer sooner.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout of a heartbeat or a pre-vote. Neither waits for a disk, unless the peer is syncing its vote.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay after a stream failed to open. openraft backs off only from a peer that is unreachable, so without this delay a
/// manager with an invalid certificate would retry in a busy loop.
const REOPEN_DELAY: Duration = Duration::from_millis(50);
/// Maximum number of snapshot bytes in one message.
const SNAPSHOT_CHUNK_BYTES: u64 = 1 << 20;

type RpcError = RPCError<Types>;
type AppendResults<'a> = BoxStream<'a, Result<AppendResult, RpcError>>;

/// The factory that creates openraft's clients.
pub(crate) struct PeerClientFactory {
    pub(crate) detector: SharedDetector,
    pub(crate) pool: ConnectionPool,
    /// Records the versions that peers report.
    pub(crate) peer_versions: PeerVersions,
    /// Records the term of each vote that a peer grants, to detect later that the peer's log was restored from an old
    /// copy.
    pub(crate) rollback_detector: RollbackDetector,
}

impl RaftNetworkFactory<Types> for PeerClientFactory {
    type Network = PeerClient;

    async fn new_client(&mut self, target: u64, node: &Node) -> PeerClient {
        let (pool, peer_versions) = (self.pool.clone(), self.peer_versions.clone());
        let (rollback_detector, address) = (self.rollback_detector.clone(), node.addr.clone());
        PeerClient {
            detector: self.detector.clone(),
            pool,
            peer_versions,
            rollback_detector,
            target_id: target,
            address,
            traffic_class: TrafficClass::Replication,
            heartbeat_stream: None,
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Node) -> PeerClient {
        PeerClient { traffic_class: TrafficClass::Heartbeat, ..self.new_client(target, node).await }
    }
}

/// The Raft client for one other manager.
pub(crate) struct PeerClient {
    detector: SharedDetector,
    pool: ConnectionPool,
    peer_versions: PeerVersions,
    rollback_detector: RollbackDetector,
    target_id: u64,
    address: String,
    traffic_class: TrafficClass,
    /// The stream of the last heartbeat. Opening one for each heartbeat would be much of an idle manager's work.
    heartbeat_stream: Option<(mpsc::UnboundedSender<AppendEntriesRequest<Types>>, AppendResponses)>,
}

fn unreachable(text: impl std::fmt::Display) -> RpcError {
    RPCError::Unreachable(Unreachable::from_string(text))
}

fn network_error(text: impl std::fmt::Display) -> RpcError {
    RPCError::Network(NetworkError::from_string(text))
}

fn rpc_error(status: &tonic::Status) -> RpcError {
    match status.code() {
        tonic::Code::Unavailable => unreachable(status),
        _ => network_error(status),
    }
}

impl PeerClient {
    fn client(
        &self,
        traffic_class: TrafficClass,
    ) -> Result<pb::raft_client::RaftClient<Channel>, RpcError> {
        self.pool.client(&self.address, traffic_class).map_err(unreachable)
    }

    /// Runs one short RPC on the connection for heartbeats and votes.
    async fn call<T>(
        &self,
        timeout: Duration,
        rpc: impl AsyncFnOnce(pb::raft_client::RaftClient<Channel>) -> Result<T, tonic::Status>,
    ) -> Result<T, RpcError> {
        let client = self.client(TrafficClass::Heartbeat)?;
        let tracker = self.pool.track_request(&self.address, TrafficClass::Heartbeat);
        match tokio::time::timeout(timeout, rpc(client)).await {
            Ok(Ok(response)) => {
                tracker.mark_answered();
                Ok(response)
            }
            Ok(Err(status)) => Err(rpc_error(&status)),
            Err(_) => Err(network_error("the request timed out")),
        }
    }

    async fn open_append_stream(
        &self,
        requests: impl Stream<Item = pb::AppendRequest> + Send + 'static,
    ) -> Result<tonic::Streaming<pb::AppendResponse>, RpcError> {
        let mut client = self.client(self.traffic_class)?;
        match tokio::time::timeout(STALL_TIMEOUT, client.append(requests)).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(rpc_error(&status)),
            Err(_) => {
                self.pool.disconnect(&self.address, self.traffic_class);
                Err(unreachable("the stream did not open in time"))
            }
        }
    }

    async fn request_vote(
        &self,
        rpc: VoteRequest<Types>,
        pre_vote: bool,
    ) -> Result<VoteResponse<Types>, RpcError> {
        let term = rpc.vote.leader_id.term;
        if pre_vote && !self.detector.with(|detector, now| detector.may_request_pre_vote(term, now))
        {
            return Err(network_error("an election is under way"));
        }
        let body = codec::encode(&WireVoteRequest::from(rpc)).map_err(network_error)?;
        let request = pb::VoteRequest { to: self.target_id, body, pre_vote };
        let timeout = if pre_vote { PROBE_TIMEOUT } else { STALL_TIMEOUT };
        let response = self
            .call(timeout, async move |mut client| Ok(client.vote(request).await?.into_inner()))
            .await?;
        self.detector
            .with(|detector, now| detector.record_message(self.target_id, response.sender, now));
        let response: VoteResponse<Types> = codec::decode(&response.body).map_err(network_error)?;
        if response.vote_granted && !pre_vote {
            let term = response.vote.leader_id.term;
            self.rollback_detector
                .record(self.target_id, AckedPosition { term, ..AckedPosition::default() });
        }
        Ok(response)
    }
}

impl NetBackoff<Types> for PeerClient {
    fn backoff(&self) -> Option<Backoff> {
        None
    }
}

impl NetVote<Types> for PeerClient {
    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RpcError> {
        self.request_vote(rpc, false).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RpcError> {
        self.request_vote(rpc, true).await
    }
}

impl NetTransferLeader<Types> for PeerClient {
    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<Types>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RpcError> {
        let body = codec::encode(&req).map_err(network_error)?;
        let request = pb::TransferLeaderRequest { to: self.target_id, body };
        let response = self
            .call(STALL_TIMEOUT, async move |mut client| {
                Ok(client.transfer_leader(request).await?.into_inner())
            })
            .await?;
        codec::decode(&response.body).map_err(network_error)
    }
}

impl NetStreamAppend<Types> for PeerClient {
    fn stream_append<'s, S>(
        &'s mut self,
        mut appends: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<AppendResults<'s>, RpcError>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        if self
            .detector
            .with(|detector, now| detector.must_withhold_heartbeats(self.target_id, now))
        {
            return Box::pin(async { Err(unreachable("this leader has no majority")) });
        }
        if self.traffic_class != TrafficClass::Heartbeat {
            return Box::pin(
                async move { Ok(self.send_appends(appends).await?.into_stream(self)) },
            );
        }
        Box::pin(async move {
            let Some(heartbeat) = appends.next().await else { return Ok(stream::empty().boxed()) };
            let sent_at = std::time::Instant::now();
            // openraft sends no further heartbeat until this one has ended, so a lost one must end soon.
            let result = tokio::time::timeout(PROBE_TIMEOUT, self.send_heartbeat(heartbeat))
                .await
                .unwrap_or_else(|_| Err(network_error("the heartbeat timed out")))?;
            self.detector.with(|detector, now| {
                // The average forgets a single slow reply within a few seconds.
                if let Some(peer) = detector.peers.get_mut(&self.target_id) {
                    peer.round_trip = (peer.round_trip * 7 + (now - sent_at)) / 8;
                }
            });
            Ok(stream::iter([Ok(result)]).boxed())
        })
    }
}

impl PeerClient {
    /// Sends a heartbeat on the stream of the previous one. The stream is kept only after a successful response, so a late
    /// response is never taken for that of a later heartbeat.
    async fn send_heartbeat(
        &mut self,
        heartbeat: AppendEntriesRequest<Types>,
    ) -> Result<AppendResult, RpcError> {
        let (requests, mut responses) = match self.heartbeat_stream.take() {
            Some((requests, mut responses)) => {
                responses.tracker =
                    Some(self.pool.track_request(&self.address, self.traffic_class));
                // If the stream has ended, its responses have the reason.
                let _ = requests.unbounded_send(heartbeat);
                (requests, responses)
            }
            None => {
                let (requests, later) = mpsc::unbounded();
                (requests, self.send_appends(stream::iter([heartbeat]).chain(later)).await?)
            }
        };
        let result = responses.next(self).await;
        if matches!(result, Some(Ok(Ok(_)))) {
            self.heartbeat_stream = Some((requests, responses));
        }
        result.unwrap_or_else(|| Err(network_error("the stream of heartbeats has ended")))
    }

    async fn send_appends<S>(&self, appends: S) -> Result<AppendResponses, RpcError>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        let tracker = self.pool.track_request(&self.address, self.traffic_class);
        let sent_count = Arc::new(AtomicU64::new(0));
        let requests = encode_appends(
            appends,
            self.target_id,
            (self.peer_versions.clone(), self.rollback_detector.clone(), self.detector.clone()),
            sent_count.clone(),
        );
        match self.open_append_stream(requests).await {
            Ok(responses) => Ok(AppendResponses {
                responses,
                sent_count,
                received_count: 0,
                tracker: Some(tracker),
            }),
            Err(error) => {
                tokio::time::sleep(REOPEN_DELAY).await;
                Err(error)
            }
        }
    }
}

fn encode_appends<S>(
    appends: S,
    to: u64,
    (peer_versions, rollback_detector, detector): (PeerVersions, RollbackDetector, SharedDetector),
    sent_count: Arc<AtomicU64>,
) -> impl Stream<Item = pb::AppendRequest> + Send + 'static
where
    S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
{
    let encoded = appends.fuse().scan((), move |(), request| {
        let body = match codec::encode(&request) {
            Ok(body) => Some(body),
            Err(error) => {
                tracing::error!(%error, "cannot encode an append");
                None
            }
        };
        sent_count.fetch_add(1, Ordering::Relaxed);
        // In the protocol, `commands` holds each manager's version, and `held` its highest acknowledged log position.
        let (commands, held) = (peer_versions.known_versions(), rollback_detector.to_pb());
        let (sender, peers) = detector
            .with(|detector, now| (Some(detector.sender(now)), detector.peer_histories(now)));
        std::future::ready(body.map(|body| pb::AppendRequest {
            to,
            body,
            commands,
            held,
            sender,
            peers,
        }))
    });
    encoded.fuse()
}

/// The response side of one append stream.
struct AppendResponses {
    responses: tonic::Streaming<pb::AppendResponse>,
    sent_count: Arc<AtomicU64>,
    received_count: u64,
    tracker: Option<super::peers::RequestTracker>,
}

impl AppendResponses {
    /// Returns the responses up to the first error or rejection.
    fn into_stream(self, peer: &PeerClient) -> AppendResults<'_> {
        let results = stream::unfold(Some(self), move |responses| async move {
            let mut responses = responses?;
            let result = responses.next(peer).await?;
            let rest = matches!(result, Ok(Ok(_))).then_some(responses);
            Some((result, rest))
        });
        // Fuse the stream, because `unfold` and openraft's streams panic if they are polled after their end.
        results.fuse().boxed()
    }

    /// Returns `None` if the stream has ended.
    async fn next(&mut self, peer: &PeerClient) -> Option<Result<AppendResult, RpcError>> {
        loop {
            // A timeout is an error only if a request was already outstanding when the wait began.
            let has_outstanding = self.sent_count.load(Ordering::Relaxed) > self.received_count;
            match tokio::time::timeout(STALL_TIMEOUT, self.responses.message()).await {
                Ok(Ok(Some(response))) => {
                    self.received_count += 1;
                    peer.peer_versions.record(peer.target_id, response.commands);
                    peer.detector.with(|detector, now| {
                        detector.record_heartbeat(peer.target_id, response.sender, now)
                    });
                    if let Some(tracker) = self.tracker.take() {
                        tracker.mark_answered();
                    }
                    let result = codec::decode::<StreamAppendResult>(&response.body);
                    return Some(
                        result.map(|result| result.map_err(Into::into)).map_err(network_error),
                    );
                }
                Ok(Ok(None)) => return None,
                Ok(Err(status)) => return Some(Err(rpc_error(&status))),
                Err(_) if has_outstanding => {
                    peer.pool.disconnect(&peer.address, peer.traffic_class);
                    return Some(Err(unreachable("an append timed out")));
                }
                Err(_) => {}
            }
        }
    }
}

impl NetSnapshot<Types> for PeerClient {
    type SnapshotData = SnapshotFile;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let body = codec::encode(&(vote, &snapshot.meta)).map_err(network_error)?;
        let header = pb::SnapshotHeader { to: self.target_id, body, length: snapshot.snapshot.len };
        let mut client = self.client(TrafficClass::Replication)?;
        let (length, sent_bytes) = (header.length, Arc::new(AtomicU64::new(0)));
        let sending =
            client.snapshot(snapshot_messages(header, snapshot.snapshot, sent_bytes.clone()));
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            response = sending => match response {
                Ok(response) => Ok(codec::decode(&response.into_inner().body).map_err(network_error)?),
                Err(status) => Err(rpc_error(&status).into()),
            },
            () = wait_for_stall(&sent_bytes, length, option.soft_ttl()) => {
                self.pool.disconnect(&self.address, TrafficClass::Replication);
                Err(network_error("the snapshot transfer stalled").into())
            }
        }
    }
}

/// Splits a snapshot into a header and chunks. `sent_bytes` counts the bytes that were handed to the transport.
fn snapshot_messages(
    header: pb::SnapshotHeader,
    snapshot: SnapshotFile,
    sent_bytes: Arc<AtomicU64>,
) -> impl Stream<Item = pb::SnapshotPart> + Send + 'static {
    let first = pb::SnapshotPart { part: Some(pb::snapshot_part::Part::Header(header)) };
    let chunks = stream::unfold(0, move |offset| {
        let snapshot = snapshot.clone();
        sent_bytes.store(offset, Ordering::Relaxed);
        async move {
            let size = usize::try_from(SNAPSHOT_CHUNK_BYTES.min(snapshot.len.checked_sub(offset)?))
                .ok()?;
            if size == 0 {
                return None;
            }
            let mut bytes = vec![0; size];
            // A read error ends the transfer early, and the receiver rejects the incomplete snapshot.
            if let Err(error) = snapshot.file.read_at(&mut bytes, offset) {
                tracing::error!(path = %snapshot.path.display(), %error, "failed to read a snapshot for sending");
                return None;
            }
            let part = pb::snapshot_part::Part::Chunk(Bytes::from(bytes));
            Some((pb::SnapshotPart { part: Some(part) }, offset + size as u64))
        }
    });
    stream::iter([first]).chain(chunks).fuse()
}

#[cfg(test)]
mod tests {
    use cluster_model::{ClusterVersion, NodeId};

    use super::*;
    use crate::log::StoredVote;
    use crate::tests::fixture::{TestGroup, connector};
    use crate::types::to_openraft_vote;

    #[tokio::test(flavor = "multi_thread")]
    async fn unanswered_heartbeat_times_out() {
        let group = TestGroup::start(1, |_| ()).await;
        let mut factory = PeerClientFactory {
            detector: group.managers[0].node().detector().clone(),
            pool: ConnectionPool::new(connector(), tokio::runtime::Handle::current()),
            peer_versions: PeerVersions::new(NodeId(1), ClusterVersion::CURRENT),
            rollback_detector: group.managers[0].node().rollback_detector().clone(),
        };
        // The kernel accepts connections to this socket, but no server responds.
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let peer = Node::new(silent.local_addr().unwrap());
        let mut client = factory.new_heartbeat_client(2, &peer).await;
        let vote = to_openraft_vote(StoredVote { term: 1, node: 1, committed: true });
        let heartbeat = AppendEntriesRequest {
            vote,
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        };
        let option = RPCOption::new(Duration::from_millis(10));
        let error = client.stream_append(stream::iter([heartbeat]), option).await.err().unwrap();
        assert!(error.to_string().contains("the heartbeat timed out"), "{error}");
    }
}
