//! Asking workers about their images: what a name leads to, what they store, to load or remove some.
//!
//! A request goes out on a worker's session and is answered there. Workers that talk to another
//! manager are asked through that one. Bounded: requests at once, and how long each may take.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_daemon::lock;
use cluster_model::registry::{self, Credentials};
use cluster_model::spec::ContainerSpec;
use cluster_model::{Desired, NodeId, NodeState, State, Task};
use cluster_pb::control::v1 as control;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::manager_message::Item as Out;
use cluster_pb::peer::v1::{AskImagesRequest, ImageAnswer};
use cluster_raft::RaftNode;
use cluster_wire::{Code, Failure};
use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use tokio::sync::oneshot;

use super::table::SessionTable;
use super::volumes::VolumeIndex;
use crate::ids::{self, mint};
use crate::peers::Peers;

/// Requests under way on one manager.
const REQUESTS_MAX: usize = 10_000;
/// How often it is looked whether a node that is asked is still there.
const DOWN_CHECK: Duration = Duration::from_secs(1);
/// What another manager gets beside the workers' time.
const PEER_MARGIN: Duration = Duration::from_secs(2);

pub struct ImageRequests {
    raft: RaftNode,
    peers: Peers,
    sessions: Arc<SessionTable>,
    /// Requests that workers have not answered yet.
    waiting: Mutex<HashMap<String, (NodeId, oneshot::Sender<pb::ImageReply>)>>,
}

impl ImageRequests {
    pub fn new(raft: &RaftNode, peers: &Peers, sessions: &Arc<SessionTable>) -> Self {
        Self {
            raft: raft.clone(),
            peers: peers.clone(),
            sessions: sessions.clone(),
            waiting: Mutex::default(),
        }
    }

    pub fn answered(&self, node: NodeId, reply: pb::ImageReply) {
        let mut waiting = lock(&self.waiting);
        if waiting.get(&reply.request_id).is_some_and(|(asked, _)| *asked == node)
            && let Some((_, asker)) = waiting.remove(&reply.request_id)
        {
            // The caller may have given up.
            let _ = asker.send(reply);
        }
    }

    /// Asks one worker whose session is here.
    async fn ask(
        &self,
        node: NodeId,
        request: &pb::ImageRequest,
        patience: Duration,
    ) -> Result<pb::ImageReply, Failure> {
        let gone = || Failure::new(Code::Stopping, "the worker has no session here");
        let mailbox = self.sessions.get(node).ok_or_else(gone)?;
        let id = ids::request_id();
        let (asker, answer) = oneshot::channel();
        {
            let mut waiting = lock(&self.waiting);
            if waiting.len() >= REQUESTS_MAX {
                return Err(Failure::new(Code::Busy, "too many questions about images; try again"));
            }
            waiting.insert(id.clone(), (node, asker));
        }
        let request = pb::ImageRequest { request_id: id.clone(), ..request.clone() };
        let sent = mailbox.requests.try_send(Out::ImageRequest(request));
        let answered = match sent {
            Ok(()) => tokio::select! {
                answered = tokio::time::timeout(patience, answer) => Some(answered),
                () = self.goes_down_or_restarts(node, mailbox.boot) => None,
            },
            Err(_) => return Err(gone()),
        };
        lock(&self.waiting).remove(&id);
        let answered = answered
            .ok_or_else(|| Failure::new(Code::Stopping, "the worker went down or restarted"))?;
        match answered {
            Ok(Ok(reply)) => Ok(reply),
            Ok(Err(_)) => Err(gone()),
            Err(_) => Err(Failure::new(Code::Stopping, "the worker did not answer in time")),
        }
    }

    /// A worker that only reconnects still answers, but a restarted one has lost the request.
    async fn goes_down_or_restarts(&self, node: NodeId, boot: u64) {
        let is_gone = || {
            let state = self.raft.view().state;
            state
                .node(node)
                .is_none_or(|node| node.state == NodeState::Down || node.description.boot > boot)
        };
        while !is_gone() {
            tokio::time::sleep(DOWN_CHECK).await;
        }
    }

    /// Asks the workers among these nodes whose sessions are here, or any one if none is named.
    pub async fn ask_here(
        &self,
        nodes: &[NodeId],
        request: &pb::ImageRequest,
        patience: Duration,
    ) -> Vec<ImageAnswer> {
        let is_able =
            |node: &NodeId| self.sessions.get(*node).is_some_and(|it| it.knows.image_requests);
        let able: BTreeSet<NodeId> = match nodes {
            [] => {
                let all = self.sessions.with_images();
                let any = usize::try_from(mint() % 1024).unwrap_or_default();
                all.get(any % all.len().max(1)).copied().into_iter().collect()
            }
            _ => nodes.iter().copied().filter(is_able).collect(),
        };
        let asked = able.into_iter().map(|node| async move {
            let reply = self.ask(node, request, patience).await.ok()?;
            Some(ImageAnswer { node_id: node.to_string(), reply: Some(reply) })
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// As [`Self::ask_here`], through all managers at once. With no node named, the first answer of any
    /// worker. Ends with the last answer that can come, so that a dead manager keeps nobody waiting.
    pub async fn ask_everywhere(
        &self,
        nodes: &[NodeId],
        request: &pb::ImageRequest,
        patience: Duration,
    ) -> Vec<ImageAnswer> {
        let wanted = nodes.len().max(1);
        let mut answers = self.ask_here(nodes, request, patience).await;
        let state = self.raft.view().state;
        let mut asked: FuturesUnordered<_> = self
            .peers
            .others(&state)
            .map(|manager| self.ask_manager(&manager.address, nodes, request, patience))
            .collect();
        while answers.len() < wanted
            && let Some(more) = asked.next().await
        {
            answers.extend(more);
        }
        answers
    }

    /// A manager that cannot be reached has no workers either. A response that is lost for another reason is logged.
    async fn ask_manager(
        &self,
        address: &str,
        nodes: &[NodeId],
        request: &pb::ImageRequest,
        patience: Duration,
    ) -> Vec<ImageAnswer> {
        let Ok(mut peer) = self.peers.shared(address) else { return Vec::new() };
        let request = AskImagesRequest {
            request: Some(request.clone()),
            node_ids: nodes.iter().map(ToString::to_string).collect(),
            patience_ms: u64::try_from(patience.as_millis()).unwrap_or(u64::MAX),
        };
        match tokio::time::timeout(patience + PEER_MARGIN, peer.ask_images(request)).await {
            Ok(Ok(response)) => response.into_inner().answers,
            Ok(Err(status)) => {
                if status.code() != tonic::Code::Unavailable {
                    tracing::warn!(address, error = %status, "lost the workers' replies about their images");
                }
                Vec::new()
            }
            Err(_) => Vec::new(),
        }
    }
}

/// The logins that fit an image's repository: the one that counts, or none.
pub fn login_for(state: &State, image: &str) -> Option<pb::Login> {
    let repository = registry::repository(image);
    let (scope, login) = registry::for_repository(state.logins(), &repository)?;
    Some(pb::Login {
        registry: scope.to_owned(),
        credentials: Some(credentials_to_pb(&login.credentials)),
    })
}

/// The logins for the images that a node's tasks may have to pull.
pub(super) fn logins_for_node(state: &State, node: NodeId, volumes: &VolumeIndex) -> pb::Logins {
    if state.logins().next().is_none() {
        return pb::Logins::default();
    }
    let runs = |task: &&Task| task.desired <= Desired::Running && !task.status.state.is_terminal();
    let transfers = volumes.of_node(state, node).has_transfers(state).then(|| state.transfers());
    let coming = transfers.into_iter().flatten().filter(|(.., transfer)| transfer.to == node);
    let images: BTreeSet<&str> = state
        .tasks_of_node(node)
        .filter(runs)
        .chain(coming.flat_map(|(.., part, _)| state.followers(part, node)))
        .filter_map(|task| state.service(task.service)?.task_spec(task.revision))
        .map(|spec| spec.container.image.as_str())
        .collect();
    let mut logins: Vec<pb::Login> =
        images.into_iter().filter_map(|image| login_for(state, image)).collect();
    logins.sort_by(|one, other| one.registry.cmp(&other.registry));
    logins.dedup();
    pb::Logins { logins }
}

/// Every image that a kept revision of a service or a waiting queued change names.
pub fn kept(state: &State) -> pb::KeptImages {
    let revisions = state.services().flat_map(|service| service.revisions.values());
    let mut images: BTreeSet<String> =
        revisions.map(|revision| with_digest(&revision.task.container)).collect();
    let waiting = state.queue().filter(|queued| queued.is_waiting());
    images.extend(waiting.map(|queued| with_digest(&queued.change.spec().task.container)));
    pb::KeptImages { images: images.into_iter().collect() }
}

/// The image's name, with the content that is meant where that is known.
pub fn with_digest(container: &ContainerSpec) -> String {
    match &container.options.image_digest {
        Some(digest) if !container.image.contains('@') => format!("{}@{digest}", container.image),
        _ => container.image.clone(),
    }
}

fn credentials_to_pb(credentials: &Credentials) -> control::Credentials {
    let mut shown = control::Credentials {
        username: credentials.username().to_owned(),
        ..control::Credentials::default()
    };
    match credentials {
        Credentials::Password { password, .. } => shown.password = password.expose().to_owned(),
        Credentials::IdentityToken { token, .. } => {
            shown.identity_token = token.expose().to_owned();
        }
        Credentials::RegistryToken { token } => shown.registry_token = token.expose().to_owned(),
    }
    shown
}
