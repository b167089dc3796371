//! Handlers for images: resolving tags to digests, and managing the images that workers store.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cluster_input::image_name::{self, ImageName};
use cluster_model::spec::ContainerSpec;
use cluster_model::{NodeId, NodeState, Service, ServiceId, ServiceSpec, State};
use cluster_pb::control::v1 as pb;
use cluster_pb::dispatcher::v1::image_request::Ask;
use cluster_pb::dispatcher::v1::{
    ImageReply, ImageRequest, LayerList, ListStored, Login, Logins, Prune,
};
use cluster_pb::peer::v1::ImageAnswer;
use cluster_planner::image_copies;
use cluster_wire::{ApiError, Code};
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::context::ManagerContext;
use crate::dispatch::archives::IncomingArchive;
use crate::dispatch::images::{images_to_keep, login_for};
use crate::lookup;

/// Timeout for a worker to resolve a digest at a registry. Creating a service waits for this.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a worker to report whether it has loaded an image from an archive. It is short, because the worker may
/// have just gone down.
const LOADED_QUERY_TIMEOUT: Duration = Duration::from_secs(1);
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
/// Maximum number of nodes that a warning names.
const WARNING_NODES_MAX: usize = 5;
/// Maximum number of workers that load an archive concurrently, because all of them read it from one manager.
const CONCURRENT_LOADS_MAX: usize = 8;

/// Pins the image's tag to its current digest, so that all tasks of the revision run the same image. Returns a warning
/// for the user if the tag cannot be resolved, or if nodes have loaded different images for it.
pub async fn pin_digest(context: &ManagerContext, spec: &mut ServiceSpec) -> Option<String> {
    try_pin_digest(context, spec).await.unwrap_or_else(|error| {
        Some(format!("{error}; each worker takes what the tag leads to, which may differ"))
    })
}

/// Like [`pin_digest`], but a failed lookup is an error instead of a warning.
pub async fn try_pin_digest(
    context: &ManagerContext,
    spec: &mut ServiceSpec,
) -> Result<Option<String>, String> {
    let container = &mut spec.task.container;
    if container.image.contains('@') || container.options.image_digest.is_some() {
        return Ok(None);
    }
    match resolve_digest(context, &container.image, None).await {
        DigestResolution::Digest(digest) => {
            container.options.image_digest = Some(digest);
            Ok(None)
        }
        DigestResolution::Loaded(LatestLoadedImage { digest, differing_nodes }) => {
            container.options.image_digest = Some(digest);
            let state = context.raft.view().state;
            let outdated =
                state.nodes().filter(|node| differing_nodes.contains(&node.id.to_string()));
            let mut outdated: Vec<&str> = outdated.map(|node| node.name.as_str()).collect();
            outdated.sort_unstable();
            Ok((!outdated.is_empty()).then(|| digest_mismatch_warning(&container.image, &outdated)))
        }
        // There is no worker yet, or all workers run older releases.
        DigestResolution::NoWorker => Ok(None),
        DigestResolution::Failed(reason) => Err(format!(
            "the content of image {} could not be looked up ({reason})",
            container.image
        )),
    }
}

/// Like [`pin_digest`], for an update. An unchanged image keeps its digest unless `resolve_tag` is set. With
/// `keep_tag`, no new digest is looked up.
pub async fn pin_digest_on_update(
    context: &ManagerContext,
    id: ServiceId,
    spec: &mut ServiceSpec,
    resolve_tag: bool,
    keep_tag: bool,
) -> Option<String> {
    let state = context.raft.view().state;
    let old_container = &state.service(id)?.spec.task.container;
    let is_same_image = old_container.image == spec.task.container.image;
    let previous_digest = old_container.options.image_digest.clone().filter(|_| is_same_image);
    // The digest that the client sent may belong to the previous image.
    spec.task.container.options.image_digest = None;
    let mut warning = None;
    if !is_same_image || resolve_tag {
        if keep_tag {
            return None;
        }
        warning = pin_digest(context, spec).await;
    }
    let pinned = &mut spec.task.container.options.image_digest;
    *pinned = pinned.take().or(previous_digest);
    warning
}

/// Resolves an image name to a digest. An image loaded from an archive takes precedence, because Docker Hub may have an
/// unrelated image of the same name.
async fn resolve_digest(
    context: &ManagerContext,
    image: &str,
    login: Option<Login>,
) -> DigestResolution {
    let state = context.raft.view().state;
    let ready = state.nodes().filter(|node| node.state == NodeState::Ready);
    // Nodes are queried in the order in which they joined, because newer nodes may lack the loaded image.
    let ready: Vec<NodeId> = ready.map(|node| node.id).take(QUERIED_WORKERS_MAX).collect();
    if !ready.is_empty() {
        let operation = Some(Ask::Loaded(image.to_owned()));
        let request = ImageRequest { ask: operation, ..ImageRequest::default() };
        let responses =
            context.dispatch.images.query_workers(&ready, &request, LOADED_QUERY_TIMEOUT).await;
        if let Some(loaded) = LatestLoadedImage::from_responses(responses) {
            return DigestResolution::Loaded(loaded);
        }
    }
    let logins =
        Logins { logins: login.or_else(|| login_for(&state, image)).into_iter().collect() };
    let operation = Some(Ask::Resolve(image.to_owned()));
    let request = ImageRequest { ask: operation, logins: Some(logins), ..ImageRequest::default() };
    // With an empty list of nodes, the first reply of any worker is used.
    let mut responses = context.dispatch.images.query_workers(&[], &request, RESOLVE_TIMEOUT).await;
    match responses.pop().and_then(|entry| entry.reply) {
        None => DigestResolution::NoWorker,
        Some(reply) if reply.error.is_empty() => DigestResolution::Digest(reply.digest),
        Some(reply) => DigestResolution::Failed(reply.error),
    }
}

pub async fn resolve_image(
    context: &ManagerContext,
    request: pb::ResolveImageRequest,
) -> Result<pb::ResolveImageResponse, ApiError> {
    let pb::ResolveImageRequest { image, credentials } = request;
    let registry = cluster_model::registry::repository(&image);
    let login = credentials.is_some().then_some(Login { registry, credentials });
    let mut response = pb::ResolveImageResponse::default();
    match resolve_digest(context, &image, login).await {
        DigestResolution::Digest(digest) => response.digest = digest,
        DigestResolution::Loaded(latest) => {
            (response.digest, response.loaded) = (latest.digest, true)
        }
        DigestResolution::NoWorker => {
            response.error = "no worker is there to look it up".to_owned()
        }
        DigestResolution::Failed(reason) => response.error = reason,
    }
    Ok(response)
}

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
        Some(reply) => pb::InspectImageResponse { config: reply.config, error: reply.error },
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
            // Reject an unknown node name before the archive is uploaded.
            target_nodes(&context.raft.view().state, node_name)?;
        }
        incoming.write(&message.chunk)?;
    }
    if incoming.received_bytes == 0 {
        return Err(ApiError::new(Code::InvalidField, "the archive is empty"));
    }
    let view = context.read(false).await?;
    let nodes = target_nodes(&view.state, &node.unwrap_or_default())?;
    let archive = context.dispatch.archives.register(incoming)?;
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

enum DigestResolution {
    Digest(String),
    Loaded(LatestLoadedImage),
    NoWorker,
    Failed(String),
}

/// The image that was most recently loaded from an archive under one name. A node that was offline may still have the
/// image of an earlier archive.
#[derive(Debug, PartialEq, Eq)]
struct LatestLoadedImage {
    digest: String,
    /// Ids of the nodes on which the name refers to another digest.
    differing_nodes: Vec<String>,
}

impl LatestLoadedImage {
    /// Picks the most recently loaded digest. If no worker reports a load time, the most common digest wins.
    fn from_responses(responses: Vec<ImageAnswer>) -> Option<Self> {
        let responses =
            responses.into_iter().filter_map(|response| Some((response.node_id, response.reply?)));
        let loaded: Vec<(String, ImageReply)> = responses
            .filter(|(_, reply)| reply.error.is_empty() && !reply.digest.is_empty())
            .collect();
        let mut by_digest: BTreeMap<&str, (u64, usize)> = BTreeMap::new();
        for (_, reply) in &loaded {
            let (last_ms, count) = by_digest.entry(&reply.digest).or_default();
            *last_ms = reply.loaded_at_ms.unwrap_or(0).max(*last_ms);
            *count += 1;
        }
        let (digest, _) = by_digest.into_iter().max_by_key(|(_, rank)| *rank)?;
        let digest = digest.to_owned();
        let differing = loaded.into_iter().filter(|(_, reply)| reply.digest != digest);
        Some(Self { differing_nodes: differing.map(|(node, _)| node).collect(), digest })
    }
}

fn digest_mismatch_warning(image: &str, nodes: &[&str]) -> String {
    let (listed, more) = nodes.split_at(nodes.len().min(WARNING_NODES_MAX));
    let more = if more.is_empty() { String::new() } else { format!(" and {} more", more.len()) };
    format!(
        "{image} is another image on {}{more} than the one that was loaded last, which is taken: load that there, \
         too, with `clusterctl image load`",
        listed.join(", ")
    )
}

type NodeNames = BTreeMap<NodeId, String>;

/// Asks one worker to load the archive. A worker that reconnects has lost the request, so it is asked again.
async fn load_on_node(
    context: &ManagerContext,
    request: &ImageRequest,
    node: NodeId,
) -> Vec<ImageAnswer> {
    let deadline = Instant::now() + LOAD_TIMEOUT;
    for _ in 0..MAX_LOAD_ATTEMPTS {
        let timeout = deadline.saturating_duration_since(Instant::now());
        let responses = context.dispatch.images.query_workers(&[node], request, timeout).await;
        let is_ready =
            context.raft.view().state.node(node).is_some_and(|node| node.state == NodeState::Ready);
        if !responses.is_empty() || !is_ready || Instant::now() >= deadline {
            return responses;
        }
        tokio::time::sleep(LOAD_RETRY_DELAY).await;
    }
    Vec::new()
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
            error: "the worker did not answer; it may be away, have restarted, or be of an older release".to_owned(),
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
    use cluster_model::{Command, apply};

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

    #[test]
    fn most_recently_loaded_archive_wins() {
        let response = |(node, digest, loaded_at_ms): &(&str, &str, Option<u64>)| ImageAnswer {
            node_id: (*node).to_owned(),
            reply: Some(ImageReply {
                digest: (*digest).to_owned(),
                loaded_at_ms: *loaded_at_ms,
                ..ImageReply::default()
            }),
        };
        for (responses, digest, differing_nodes) in [
            (&[("n1", "b", Some(5)), ("n2", "a", Some(9))][..], "a", &["n1"][..]),
            (
                &[("n1", "b", Some(9)), ("n2", "a", Some(5)), ("n3", "a", Some(6))],
                "b",
                &["n2", "n3"],
            ),
            // Workers without the image are not listed.
            (&[("n1", "a", Some(5)), ("n2", "", None), ("n3", "a", Some(7))], "a", &[]),
            // Workers of earlier releases report no load time.
            (&[("n1", "b", None), ("n2", "a", None), ("n3", "a", None)], "a", &["n1"]),
        ] {
            let found = LatestLoadedImage::from_responses(responses.iter().map(response).collect())
                .expect("loaded");
            assert_eq!(
                (found.digest.as_str(), found.differing_nodes),
                (digest, differing_nodes.iter().map(|id| (*id).to_owned()).collect())
            );
        }
        assert_eq!(LatestLoadedImage::from_responses(vec![response(&("n1", "", None))]), None);
        let warning = digest_mismatch_warning("app:1", &["w1", "w2", "w3", "w4", "w5", "w6"]);
        assert!(warning.contains("on w1, w2, w3, w4, w5 and 1 more than"), "{warning}");
    }
}
