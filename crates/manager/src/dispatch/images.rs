//! Image requests to workers: resolve an image name, list the stored images, load or remove images.
//!
//! A request and its reply travel on the worker's session. Requests for workers that are connected to another manager
//! are forwarded to that manager. The number of pending requests and the duration of each are bounded.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_daemon::lock;
use cluster_model::registry::{self, LoginCredentials};
use cluster_model::spec::ContainerSpec;
use cluster_model::{DesiredState, Node, NodeId, NodeState, State, Task};
use cluster_pb::control::v1 as control;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::manager_message::Item as ToWorker;
use cluster_pb::peer::v1::{AskImagesRequest, ImageAnswer};
use cluster_planner::image_copies;
use cluster_raft::RaftNode;
use cluster_wire::{ApiError, Code};
use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use tokio::sync::oneshot;

use super::table::SessionTable;
use super::volumes::VolumeIndex;
use crate::ids::{self, random_id};
use crate::peers::PeerClients;

/// Maximum number of pending requests on one manager.
const MAX_PENDING_REQUESTS: usize = 10_000;
/// Interval at which a pending request checks whether its node went down or restarted.
const NODE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Extra time that a request forwarded to another manager gets on top of the workers' timeout.
const PEER_TIMEOUT_MARGIN: Duration = Duration::from_secs(2);

pub struct ImageRequests {
    raft: RaftNode,
    peers: PeerClients,
    sessions: Arc<SessionTable>,
    /// Requests that await a worker's reply, by request id.
    pending: Mutex<HashMap<String, (NodeId, oneshot::Sender<pb::ImageReply>)>>,
}

impl ImageRequests {
    pub fn new(raft: &RaftNode, peers: &PeerClients, sessions: &Arc<SessionTable>) -> Self {
        Self {
            raft: raft.clone(),
            peers: peers.clone(),
            sessions: sessions.clone(),
            pending: Mutex::default(),
        }
    }

    pub fn handle_reply(&self, node: NodeId, reply: pb::ImageReply) {
        let mut pending = lock(&self.pending);
        if pending.get(&reply.request_id).is_some_and(|(target, _)| *target == node)
            && let Some((_, sender)) = pending.remove(&reply.request_id)
        {
            // The caller may have given up.
            let _ = sender.send(reply);
        }
    }

    /// Sends a request to one worker that has a session with this manager.
    async fn query_worker(
        &self,
        node: NodeId,
        request: &pb::ImageRequest,
        timeout: Duration,
    ) -> Result<pb::ImageReply, ApiError> {
        let no_session = || ApiError::new(Code::Stopping, "the worker has no session here");
        let mailbox = self.sessions.get(node).ok_or_else(no_session)?;
        let id = ids::request_id();
        let (sender, receiver) = oneshot::channel();
        {
            let mut pending = lock(&self.pending);
            // A request whose caller has given up leaves its entry behind.
            pending.retain(|_, (_, sender)| !sender.is_closed());
            if pending.len() >= MAX_PENDING_REQUESTS {
                return Err(ApiError::new(
                    Code::Busy,
                    "too many questions about images; try again",
                ));
            }
            pending.insert(id.clone(), (node, sender));
        }
        let request = pb::ImageRequest { request_id: id.clone(), ..request.clone() };
        let sent = mailbox.requests.try_send(ToWorker::ImageRequest(request));
        let result = match sent {
            Ok(()) => tokio::select! {
                biased;
                result = tokio::time::timeout(timeout, receiver) => Some(result),
                // A worker replies only on the session that delivered the request.
                () = mailbox.requests.closed() => None,
                () = self.wait_for_node_loss(node, mailbox.boot) => None,
            },
            Err(_) => return Err(no_session()),
        };
        lock(&self.pending).remove(&id);
        let result = result.ok_or_else(|| {
            ApiError::new(Code::Stopping, "the worker disconnected, went down or restarted")
        })?;
        match result {
            Ok(Ok(reply)) => Ok(reply),
            Ok(Err(_)) => Err(no_session()),
            Err(_) => Err(ApiError::new(Code::Stopping, "the worker did not answer in time")),
        }
    }

    /// Resolves when the node is down or its worker has restarted, which raises its boot counter above `boot`. This
    /// manager may notice the end of the session only later.
    async fn wait_for_node_loss(&self, node: NodeId, boot: u64) {
        let is_gone = || {
            let state = self.raft.view().state;
            state
                .node(node)
                .is_none_or(|node| node.state == NodeState::Down || node.description.boot > boot)
        };
        while !is_gone() {
            tokio::time::sleep(NODE_CHECK_INTERVAL).await;
        }
    }

    /// Queries the workers in `nodes` that have a session with this manager. If `nodes` is empty, queries one random
    /// worker.
    pub async fn query_local_workers(
        &self,
        nodes: &[NodeId],
        request: &pb::ImageRequest,
        timeout: Duration,
    ) -> Vec<ImageAnswer> {
        let supports_images =
            |node: &NodeId| self.sessions.get(*node).is_some_and(|mailbox| mailbox.serves_images);
        let targets: BTreeSet<NodeId> = match nodes {
            [] => {
                let candidates = self.sessions.nodes_supporting_images();
                let random = usize::try_from(random_id() % 1024).unwrap_or_default();
                candidates.get(random % candidates.len().max(1)).copied().into_iter().collect()
            }
            _ => nodes.iter().copied().filter(supports_images).collect(),
        };
        let queries = targets.into_iter().map(|node| async move {
            let reply = self.query_worker(node, request, timeout).await.ok()?;
            Some(ImageAnswer { node_id: node.to_string(), reply: Some(reply) })
        });
        join_all(queries).await.into_iter().flatten().collect()
    }

    /// Like [`Self::query_local_workers`], but also through all other managers concurrently. If `nodes` is empty,
    /// returns the first reply of any worker. Returns as soon as all expected replies have arrived, so that a dead
    /// manager causes no delay.
    pub async fn query_workers(
        &self,
        nodes: &[NodeId],
        request: &pb::ImageRequest,
        timeout: Duration,
    ) -> Vec<ImageAnswer> {
        let expected_count = nodes.len().max(1);
        let mut answers = self.query_local_workers(nodes, request, timeout).await;
        let state = self.raft.view().state;
        let mut queries: FuturesUnordered<_> = self
            .peers
            .other_managers(&state)
            .map(|manager| self.query_via_manager(&manager.address, nodes, request, timeout))
            .collect();
        while answers.len() < expected_count
            && let Some(more) = queries.next().await
        {
            answers.extend(more);
        }
        answers
    }

    /// Forwards the request to another manager. An unreachable manager is not logged, because its workers connect to
    /// other managers; other RPC errors are logged.
    async fn query_via_manager(
        &self,
        address: &str,
        nodes: &[NodeId],
        request: &pb::ImageRequest,
        timeout: Duration,
    ) -> Vec<ImageAnswer> {
        let Ok(mut peer) = self.peers.shared_client(address) else { return Vec::new() };
        let request = AskImagesRequest {
            request: Some(request.clone()),
            node_ids: nodes.iter().map(ToString::to_string).collect(),
            patience_ms: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX),
        };
        match tokio::time::timeout(timeout + PEER_TIMEOUT_MARGIN, peer.ask_images(request)).await {
            Ok(Ok(response)) => response.into_inner().answers,
            Ok(Err(status)) => {
                if status.code() != tonic::Code::Unavailable {
                    tracing::warn!(address, error = %status, "failed to forward an image request to another manager");
                }
                Vec::new()
            }
            Err(_) => Vec::new(),
        }
    }
}

/// Returns the registry login that applies to an image's repository, if there is one.
pub fn login_for(state: &State, image: &str) -> Option<pb::Login> {
    let repository = registry::repository(image);
    let (scope, login) = registry::login_for_repository(state.logins(), &repository)?;
    Some(pb::Login {
        registry: scope.to_owned(),
        credentials: Some(credentials_to_pb(&login.credentials)),
    })
}

/// Returns the registry logins for the images that a node's tasks may have to pull.
pub(super) fn logins_for_node(state: &State, node: NodeId, volumes: &VolumeIndex) -> pb::Logins {
    if state.logins().next().is_none() {
        return pb::Logins::default();
    }
    let is_active =
        |task: &&Task| task.desired <= DesiredState::Running && !task.status.state.is_terminal();
    // The tasks that follow a volume to this node need their images here too.
    let transfers = volumes.for_node(state, node).has_transfers(state).then(|| state.transfers());
    let incoming = transfers.into_iter().flatten().filter(|(.., transfer)| transfer.to == node);
    let images: BTreeSet<&str> = state
        .tasks_of_node(node)
        .filter(is_active)
        .chain(incoming.flat_map(|(.., part, _)| state.tasks_to_move_with_part(part, node)))
        .filter_map(|task| state.service(task.service)?.task_spec(task.revision))
        .map(|spec| spec.container.image.as_str())
        .collect();
    let mut logins: Vec<pb::Login> =
        images.into_iter().filter_map(|image| login_for(state, image)).collect();
    logins.sort_by(|a, b| a.registry.cmp(&b.registry));
    logins.dedup();
    pb::Logins { logins }
}

/// Returns the workers that `requester` should ask for an image.
pub fn find_peers(state: &State, image: &str, requester: NodeId) -> pb::FindImagePeersResponse {
    let to_pb = |node: &Node| pb::ImagePeer {
        node_id: node.id.to_string(),
        name: node.name.clone(),
        address: node.description.address.clone(),
        mesh_port: node.description.mesh_port.into(),
    };
    let peers = image_copies::likely_holders(state, image, requester, random_id());
    pb::FindImagePeersResponse { peers: peers.into_iter().map(to_pb).collect() }
}

/// Returns all images that a retained service revision, a waiting queued change or an open proposal refers to.
pub fn images_to_keep(state: &State) -> pb::KeptImages {
    let revisions = state.services().flat_map(|service| service.revisions.values());
    let mut images: BTreeSet<String> =
        revisions.map(|revision| pinned_image_reference(&revision.task.container)).collect();
    let waiting = state.queue().filter(|queued| queued.is_waiting());
    images
        .extend(waiting.map(|queued| pinned_image_reference(&queued.change.spec().task.container)));
    for step in state.proposals().flat_map(|(_, proposal)| &proposal.steps) {
        if let cluster_model::Command::WriteService(write) = &step.command {
            images.insert(pinned_image_reference(&write.change.spec().task.container));
        }
    }
    pb::KeptImages { images: images.into_iter().collect() }
}

/// Returns the image reference, pinned to its digest if that is known.
pub fn pinned_image_reference(container: &ContainerSpec) -> String {
    match &container.options.image_digest {
        Some(digest) if !container.image.contains('@') => format!("{}@{digest}", container.image),
        _ => container.image.clone(),
    }
}

fn credentials_to_pb(credentials: &LoginCredentials) -> control::Credentials {
    let mut encoded = control::Credentials {
        username: credentials.username().to_owned(),
        ..control::Credentials::default()
    };
    match credentials {
        LoginCredentials::Password { password, .. } => {
            encoded.password = password.expose().to_owned()
        }
        LoginCredentials::IdentityToken { token, .. } => {
            encoded.identity_token = token.expose().to_owned();
        }
        LoginCredentials::RegistryToken { token } => {
            encoded.registry_token = token.expose().to_owned()
        }
    }
    encoded
}
