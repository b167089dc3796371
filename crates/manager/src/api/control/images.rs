//! Handlers that list, load and remove the images that workers store.

mod digests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cluster_input::image_name::{self, ImageName};
use cluster_model::pause_allowance::MAX_WORKER_ALLOWANCE_MS;
use cluster_model::rights::{Denial, UserRole};
use cluster_model::spec::ContainerSpec;
use cluster_model::{NodeId, NodeState, Service, State};
use cluster_pb::control::v1 as pb;
use cluster_pb::dispatcher::v1::image_request::Ask;
use cluster_pb::dispatcher::v1::{ImageReply, ImageRequest, LayerList, ListStored, Prune};
use cluster_pb::peer::v1::ImageAnswer;
use cluster_planner::image_copies;
use cluster_wire::{ApiError, Code};
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

pub use self::digests::{
    is_loaded, pin_digest, pin_digest_on_update, resolve_image, try_pin_digest,
};
use crate::access::masks::mask_image;
use crate::context::ManagerContext;
use crate::dispatch::archives::IncomingArchive;
use crate::dispatch::images::images_to_keep;
use crate::lookup;

/// Maximum number of workers that are queried for a loaded image. An archive is usually loaded on all workers.
const QUERIED_WORKERS_MAX: usize = 200;
/// Timeout for workers to report their layers. A layer of a worker that misses it is uploaded again.
const LAYER_QUERY_TIMEOUT: Duration = Duration::from_secs(5);
const QUERIED_LAYERS_MAX: usize = 1024;
/// Timeout for inspecting an image. Container listings in the Docker API wait for this.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for loading an archive, long enough for large images on slow disks.
const LOAD_TIMEOUT: Duration = Duration::from_secs(30 * 60);
const MAX_LOAD_ATTEMPTS: u32 = 10;
const LOAD_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of workers that load an archive concurrently, because all of them read it from one manager.
const CONCURRENT_LOADS_MAX: usize = 8;

pub async fn list_images(
    context: &ManagerContext,
    request: pb::ListImagesRequest,
) -> Result<pb::ListImagesResponse, ApiError> {
    let nodes =
        query_nodes(context, &request.node, Ask::List(ListStored {}), RESPONSE_TIMEOUT).await?;
    Ok(pb::ListImagesResponse { nodes })
}

pub async fn list_missing_layers(
    context: &ManagerContext,
    request: pb::ListMissingLayersRequest,
) -> Result<pb::ListMissingLayersResponse, ApiError> {
    let mut diff_ids = request.diff_ids;
    if diff_ids.len() > QUERIED_LAYERS_MAX {
        return Err(ApiError::invalid_field(
            "diff_ids",
            format!("has more than {QUERIED_LAYERS_MAX} entries"),
        ));
    }
    let state = context.raft.view().state;
    let peers = state.nodes().filter(|node| image_copies::can_serve_images(node));
    let peers: Vec<NodeId> = peers.map(|node| node.id).take(QUERIED_WORKERS_MAX).collect();
    if !peers.is_empty() {
        let ask = Some(Ask::ServableLayers(LayerList { diff_ids: diff_ids.clone() }));
        let request = ImageRequest { ask, ..ImageRequest::default() };
        let responses =
            context.dispatch.images.query_workers(&peers, &request, LAYER_QUERY_TIMEOUT).await;
        let replies = responses.into_iter().filter_map(|response| response.reply);
        let servable: BTreeSet<String> = replies.flat_map(|reply| reply.names).collect();
        diff_ids.retain(|diff_id| !servable.contains(diff_id));
    }
    Ok(pb::ListMissingLayersResponse { diff_ids })
}

pub async fn inspect_image(
    context: &ManagerContext,
    request: pb::InspectImageRequest,
) -> Result<pb::InspectImageResponse, ApiError> {
    let node = lookup::node(&context.raft.view().state, &request.node)?.id;
    let request = ImageRequest { ask: Some(Ask::Inspect(request.image)), ..Default::default() };
    let mut responses =
        context.dispatch.images.query_workers(&[node], &request, INSPECT_TIMEOUT).await;
    Ok(match responses.pop().and_then(|response| response.reply) {
        Some(reply) => {
            let config = reply.config.map(|config| mask_image(&context.rights, config));
            pb::InspectImageResponse { config, error: reply.error }
        }
        None => {
            pb::InspectImageResponse { config: None, error: "the worker did not answer".into() }
        }
    })
}

pub async fn remove_images(
    context: &ManagerContext,
    request: pb::RemoveImagesRequest,
) -> Result<pb::RemoveImagesResponse, ApiError> {
    let operation = match request.image.as_str() {
        "" => {
            let keep = Some(images_to_keep(&context.read(false).await?.state));
            let to_operation: fn(Prune) -> Ask =
                if request.all { Ask::Prune } else { Ask::PruneUntagged };
            to_operation(Prune { keep })
        }
        image => {
            // Removal from a single node is allowed: other nodes keep the image, so a failover still finds it.
            if request.node.is_empty() {
                reject_if_in_use(&context.read(false).await?.state, image)?;
            }
            Ask::Remove(image.to_owned())
        }
    };
    let nodes = query_nodes(context, &request.node, operation, RESPONSE_TIMEOUT).await?;
    context.record_action(
        "images",
        &format!(
            "{} removed",
            if request.image.is_empty() { "unused images" } else { &request.image }
        ),
    );
    Ok(pb::RemoveImagesResponse { nodes })
}

async fn query_nodes(
    context: &ManagerContext,
    node: &str,
    operation: Ask,
    timeout: Duration,
) -> Result<Vec<pb::NodeImages>, ApiError> {
    let view = context.read(false).await?;
    let nodes = target_nodes(&view.state, node)?;
    let ids: Vec<NodeId> = nodes.keys().copied().collect();
    let request = ImageRequest { ask: Some(operation), ..ImageRequest::default() };
    let responses = match ids.as_slice() {
        [] => Vec::new(),
        ids => context.dispatch.images.query_workers(ids, &request, timeout).await,
    };
    Ok(responses_by_node(nodes, responses))
}

/// Receives an image archive, and then has the workers load it, a few at a time.
pub async fn load_images(
    context: &ManagerContext,
    mut request: Streaming<pb::LoadImagesRequest>,
) -> Result<ReceiverStream<Result<pb::LoadImagesResponse, Status>>, ApiError> {
    let mut incoming = IncomingArchive::new()?;
    let (mut node, mut built) = (None, false);
    while let Some(message) = request.message().await.map_err(upload_error)? {
        built |= message.built;
        let node_name = node.get_or_insert(message.node);
        if incoming.received_bytes == 0 {
            authorize_load(context, built)?;
            // Reject an unknown node name before the archive is uploaded.
            target_nodes(&context.raft.view().state, node_name)?;
        }
        if !context.rights.can_deploy_stacks() {
            let (bytes, now_ms) = (message.chunk.len() as u64, context.clock.now_ms());
            context.dispatch.upload_quota.charge(&context.user, bytes, now_ms)?;
        }
        incoming.write(&message.chunk)?;
    }
    if incoming.received_bytes == 0 {
        return Err(ApiError::new(Code::InvalidField, "the archive is empty"));
    }
    let view = context.read(false).await?;
    let nodes = target_nodes(&view.state, &node.unwrap_or_default())?;
    authorize_load(context, built)?;
    let archive = context.dispatch.archives.register(incoming)?;
    context.record_action(
        "images",
        if built { "a built image was uploaded" } else { "an archive was loaded" },
    );
    let (sender, responses) = mpsc::channel(CONCURRENT_LOADS_MAX);
    let (scope, context) = (&context.dispatch.request_scope, context.clone());
    scope.spawn("load images", cluster_daemon::OnError::Log, async move {
        let request =
            ImageRequest { ask: Some(Ask::Load(archive.id.clone())), built, ..Default::default() };
        load_on_nodes(&context, &request, nodes, sender).await;
        drop(archive);
    });
    Ok(ReceiverStream::new(responses))
}

/// A loaded image replaces its name for all stacks, so only an admin may upload other than built images. Workers store these under
/// a reserved registry, and services name them by digest. An outdated worker would accept any name, and one of
/// 0.4.0 a name with the digest of another image. Deployers could upload to that release, and still can.
fn authorize_load(context: &ManagerContext, is_built: bool) -> Result<(), ApiError> {
    let state = context.raft.view().state;
    let is_deployer = context.rights.can_deploy_stacks();
    let mut ready = state.nodes().filter(|node| node.state == NodeState::Ready);
    let outdated = ready.find(|node| {
        node.is_outdated() || !is_deployer && !node.supports(cluster_model::ClusterVersion::V0_5)
    });
    let action = match outdated {
        _ if context.rights.is_admin() => return Ok(()),
        _ if !is_built => "loading images".to_owned(),
        _ if context.rights.role < UserRole::Proposer => {
            let action = "uploading a built image".to_owned();
            return context.refuse([Denial::NeedsRole { action, role: UserRole::Proposer }].into());
        }
        Some(node) => {
            format!("uploading built images while worker {} runs an older release", node.name)
        }
        None => return Ok(()),
    };
    context.refuse([Denial::NeedsRole { action, role: UserRole::Admin }].into())
}

/// Rejects the removal of an image that a service needs. An image that was loaded from an archive cannot be pulled
/// again, so after its removal from all nodes the service could neither restart nor roll back.
fn reject_if_in_use(state: &State, image: &str) -> Result<(), ApiError> {
    let Ok(reference) = image_name::parse(image) else { return Ok(()) };
    let uses = |service: &Service, revision: u32| {
        let spec = service.task_spec(revision);
        spec.is_some_and(|spec| matches_image(&reference, &spec.container))
    };
    let reject = |service: &Service, reason: &str| {
        let name = &service.spec.name;
        let message = format!(
            "service {name} {reason}: remove the service first, or take the image from a single node with --node"
        );
        Err(ApiError::new(Code::NotNow, message).about_service())
    };
    let services = || state.services().filter(|service| !service.removed);
    if let Some(service) = services().find(|service| uses(service, service.revision)) {
        return reject(service, &format!("needs the image `{image}` wherever it may start"));
    }
    let mut waiting_changes = state.queue().filter(|queued| queued.is_waiting());
    if let Some(queued) =
        waiting_changes.find(|entry| matches_image(&reference, &entry.change.spec().task.container))
    {
        let message = format!(
            "the queued change of service {} needs the image `{image}`: withdraw it with `clusterctl stack cancel`, \
             or take the image from a single node with --node",
            queued.name()
        );
        return Err(ApiError::new(Code::NotNow, message).about_service());
    }
    let needs_for_rollback =
        |service: &&Service| service.revisions.keys().any(|revision| uses(service, *revision));
    match services().find(needs_for_rollback) {
        Some(service) => reject(service, &format!("needs the image `{image}` to roll back")),
        None => Ok(()),
    }
}

/// Whether `reference` names the container's image, by tag or by digest.
fn matches_image(reference: &ImageName, container: &ContainerSpec) -> bool {
    let Ok(used) = image_name::parse(&container.image) else { return false };
    let used_digest = used.digest.as_ref().or(container.options.image_digest.as_ref());
    (&used.registry, &used.repository) == (&reference.registry, &reference.repository)
        && match &reference.digest {
            Some(digest) => used_digest == Some(digest),
            None => used.tag == reference.tag,
        }
}

type NodeNames = BTreeMap<NodeId, String>;

/// Asks one worker to load the archive. A worker that reconnects may have lost the request, so it is asked again.
async fn load_on_node(
    context: &ManagerContext,
    request: &ImageRequest,
    node: NodeId,
) -> Vec<ImageAnswer> {
    let deadline = Instant::now() + LOAD_TIMEOUT;
    for _ in 0..MAX_LOAD_ATTEMPTS {
        let timeout = deadline.saturating_duration_since(Instant::now());
        let responses = context.dispatch.images.query_workers(&[node], request, timeout).await;
        if !responses.is_empty()
            || Instant::now() >= deadline
            || !wait_until_ready(context, node).await
        {
            return responses;
        }
        tokio::time::sleep(LOAD_RETRY_DELAY).await;
    }
    Vec::new()
}

/// Returns whether the node is ready, or becomes ready as soon as a server that has only paused would.
async fn wait_until_ready(context: &ManagerContext, node: NodeId) -> bool {
    let deadline = Instant::now() + Duration::from_millis(MAX_WORKER_ALLOWANCE_MS);
    loop {
        match context.raft.view().state.node(node).map(|node| node.state) {
            Some(NodeState::Ready) => return true,
            Some(_) if Instant::now() < deadline => {}
            _ => return false,
        }
        tokio::time::sleep(LOAD_RETRY_DELAY).await;
    }
}

async fn load_on_nodes(
    context: &ManagerContext,
    request: &ImageRequest,
    nodes: NodeNames,
    sender: mpsc::Sender<Result<pb::LoadImagesResponse, Status>>,
) {
    let load = |(id, name): (NodeId, String)| async move {
        responses_by_node([(id, name)].into(), load_on_node(context, request, id).await)
    };
    let mut waiting = nodes.into_iter();
    let mut loading: FuturesUnordered<_> =
        waiting.by_ref().take(CONCURRENT_LOADS_MAX).map(load).collect();
    while let Some(results) = loading.next().await {
        for node_images in results {
            if sender.send(Ok(pb::LoadImagesResponse { node: Some(node_images) })).await.is_err() {
                return;
            }
        }
        loading.extend(waiting.next().map(load));
    }
}

/// Returns the named node, or all ready nodes if the name is empty.
fn target_nodes(state: &State, node: &str) -> Result<NodeNames, ApiError> {
    if node.is_empty() {
        let ready = state.nodes().filter(|node| node.state == NodeState::Ready);
        return Ok(ready.map(|node| (node.id, node.name.clone())).collect());
    }
    let node = lookup::node(state, node)?;
    Ok([(node.id, node.name.clone())].into())
}

/// Returns one entry for each node, with an error for nodes that did not respond.
fn responses_by_node(nodes: NodeNames, responses: Vec<ImageAnswer>) -> Vec<pb::NodeImages> {
    let mut replies: BTreeMap<String, ImageReply> = responses
        .into_iter()
        .filter_map(|response| Some((response.node_id, response.reply?)))
        .collect();
    let to_node_images = |(id, node_name): (NodeId, String)| {
        let node_id = id.to_string();
        let reply = replies.remove(&node_id).unwrap_or_else(|| ImageReply {
            error: "the worker did not answer; it may be away or have restarted".to_owned(),
            ..ImageReply::default()
        });
        pb::NodeImages {
            node_id,
            node_name,
            images: reply.images,
            error: reply.error,
            names: reply.names,
            freed_bytes: reply.freed_bytes,
        }
    };
    nodes.into_iter().map(to_node_images).collect()
}

fn upload_error(status: Status) -> ApiError {
    ApiError::new(Code::Internal, format!("the archive did not come whole: {}", status.message()))
}

#[cfg(test)]
mod tests {
    use cluster_model::command::ServiceChange;
    use cluster_model::command::ServiceWrite;
    use std::sync::Arc;

    use cluster_model::testing::{queue_service, service};
    use cluster_model::{Command, ServiceId, apply};

    use super::*;

    #[test]
    fn image_in_use_or_needed_for_rollback_is_kept() {
        let mut state = State::default();
        let mut spec = service("idle", 0);
        let digest = |digit: &str| format!("sha256:{}", digit.repeat(64));
        spec.task.container.image = "app:1".into();
        spec.task.container.options.image_digest = Some(digest("1"));
        let id = ServiceId(1);
        let create = Command::create_service(id, Arc::new(spec.clone()), 1);
        apply(&mut state, 1, &create).reply.expect("the command is accepted");
        let by_digest = format!("app@{}", digest("1"));
        let assert_rejected = |state: &State, reason: &str| {
            for used in ["app:1", "docker.io/library/app:1", &by_digest] {
                let failure = reject_if_in_use(state, used).expect_err(used);
                assert!(failure.message.contains(reason), "{failure:?}");
            }
        };
        assert_rejected(&state, "wherever it may start");
        for unused in ["app:2", &format!("app@{}", digest("2"))] {
            reject_if_in_use(&state, unused).expect("the image is unused");
        }
        spec.task.container.image = "app:2".into();
        spec.task.container.options.image_digest = Some(digest("2"));
        let (spec, give_up) = (Arc::new(spec), Vec::new());
        let update = Command::from(ServiceWrite::new(
            ServiceChange::Update { id, version: 1, spec, remove_first: give_up },
            2,
        ));
        apply(&mut state, 2, &update).reply.expect("the command is accepted");
        assert_rejected(&state, "to roll back");
        let remove = Command::RemoveService { id, at_ms: 3, version: None };
        apply(&mut state, 3, &remove).reply.expect("the service is removed");
        reject_if_in_use(&state, "app:1").expect("the image is unused");
    }

    #[test]
    fn queued_change_protects_its_image_from_removal() {
        let mut state = State::default();
        let mut spec = service("app", 1);
        spec.task.container.image = "app:2".into();
        queue_service(&mut state, spec);
        let failure = reject_if_in_use(&state, "app:2").expect_err("the change needs it");
        assert!(failure.message.contains("queued change of service app"), "{failure:?}");
        reject_if_in_use(&state, "app:1").expect("the image is unused");
        assert!(images_to_keep(&state).images.contains(&"app:2".to_owned()));
    }
}
