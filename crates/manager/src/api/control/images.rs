//! Images: what their tags lead to, and what the workers store.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster_input::image_name::{self, ImageName};
use cluster_model::spec::ContainerSpec;
use cluster_model::{NodeId, NodeState, Service, ServiceId, ServiceSpec, State};
use cluster_pb::control::v1 as pb;
use cluster_pb::dispatcher::v1::image_request::Ask;
use cluster_pb::dispatcher::v1::{ImageReply, ImageRequest, ListStored, Login, Logins, Prune};
use cluster_pb::peer::v1::ImageAnswer;
use cluster_wire::{Code, Failure};
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::context::Context;
use crate::dispatch::archives::IncomingArchive;
use crate::dispatch::images::{kept, login_for};
use crate::lookup;

/// How long a worker may take to ask a registry for a digest. The creation of a service waits for it.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a worker may take to report what it has loaded: short, because it may have just gone.
const LOADED_TIMEOUT: Duration = Duration::from_secs(1);
/// Workers asked for that. An archive is mostly loaded on all.
const ASKED_MAX: usize = 200;
/// Lists of containers in Docker's API wait for this.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(5);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// Large images on slow disks.
const LOAD_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// Nodes that a warning names.
const NAMED: usize = 5;
/// Workers that load an archive at the same time: all read it from one manager.
const LOADING_MAX: usize = 8;

/// Writes down which content the image's tag stands for now, so that all tasks of the revision run
/// the same. Returns what the user should know when it cannot be found out.
pub async fn pin(context: &Context, spec: &mut ServiceSpec) -> Option<String> {
    try_pin(context, spec).await.unwrap_or_else(|error| {
        Some(format!("{error}; each worker takes what the tag leads to, which may differ"))
    })
}

/// Like [`pin`], but a failed lookup is an error instead of a warning.
pub async fn try_pin(context: &Context, spec: &mut ServiceSpec) -> Result<Option<String>, String> {
    let container = &mut spec.task.container;
    if container.image.contains('@') || container.options.image_digest.is_some() {
        return Ok(None);
    }
    match digest_of(context, &container.image, None).await {
        Resolved::Digest(digest) => {
            container.options.image_digest = Some(digest);
            Ok(None)
        }
        Resolved::Loaded(LoadedLast { digest, elsewhere }) => {
            container.options.image_digest = Some(digest);
            let state = context.raft.view().state;
            let lacks = state.nodes().filter(|node| elsewhere.contains(&node.id.to_string()));
            let mut lacks: Vec<&str> = lacks.map(|node| node.name.as_str()).collect();
            lacks.sort_unstable();
            Ok((!lacks.is_empty()).then(|| differs(&container.image, &lacks)))
        }
        // There is no worker yet, or only older ones.
        Resolved::NobodyToAsk => Ok(None),
        Resolved::Failed(why) => {
            Err(format!("the content of image {} could not be looked up ({why})", container.image))
        }
    }
}

/// As [`pin`] for an update: the same image keeps its content unless the user asks for a look.
pub async fn pin_again(
    context: &Context,
    id: ServiceId,
    spec: &mut ServiceSpec,
    look_up: bool,
    keep_tag: bool,
) -> Option<String> {
    let state = context.raft.view().state;
    let before = &state.service(id)?.spec.task.container;
    let same = before.image == spec.task.container.image;
    let known = before.options.image_digest.clone().filter(|_| same);
    // What the client read may belong to the image before.
    spec.task.container.options.image_digest = None;
    let mut warning = None;
    if !same || look_up {
        if keep_tag {
            return None;
        }
        warning = pin(context, spec).await;
    }
    let pinned = &mut spec.task.container.options.image_digest;
    *pinned = pinned.take().or(known);
    warning
}

/// What an archive brought under a name comes first: Docker Hub may have somebody else's image there.
async fn digest_of(context: &Context, image: &str, login: Option<Login>) -> Resolved {
    let state = context.raft.view().state;
    let ready = state.nodes().filter(|node| node.state == NodeState::Ready);
    // In the order in which they joined: later ones may lack what was loaded.
    let ready: Vec<NodeId> = ready.map(|node| node.id).take(ASKED_MAX).collect();
    if !ready.is_empty() {
        let ask = Some(Ask::Loaded(image.to_owned()));
        let request = ImageRequest { ask, ..ImageRequest::default() };
        let answers =
            context.dispatch.images.ask_everywhere(&ready, &request, LOADED_TIMEOUT).await;
        if let Some(loaded) = LoadedLast::of(answers) {
            return Resolved::Loaded(loaded);
        }
    }
    let logins =
        Logins { logins: login.or_else(|| login_for(&state, image)).into_iter().collect() };
    let ask = Some(Ask::Resolve(image.to_owned()));
    let request = ImageRequest { ask, logins: Some(logins), ..ImageRequest::default() };
    let mut answers = context.dispatch.images.ask_everywhere(&[], &request, RESOLVE_TIMEOUT).await;
    match answers.pop().and_then(|answer| answer.reply) {
        None => Resolved::NobodyToAsk,
        Some(reply) if reply.error.is_empty() => Resolved::Digest(reply.digest),
        Some(reply) => Resolved::Failed(reply.error),
    }
}

pub async fn resolve_image(
    context: &Context,
    request: pb::ResolveImageRequest,
) -> Result<pb::ResolveImageResponse, Failure> {
    let pb::ResolveImageRequest { image, credentials } = request;
    let registry = cluster_model::registry::repository(&image);
    let login = credentials.is_some().then_some(Login { registry, credentials });
    let mut response = pb::ResolveImageResponse::default();
    match digest_of(context, &image, login).await {
        Resolved::Digest(digest) => response.digest = digest,
        Resolved::Loaded(last) => (response.digest, response.loaded) = (last.digest, true),
        Resolved::NobodyToAsk => response.error = "no worker is there to look it up".to_owned(),
        Resolved::Failed(why) => response.error = why,
    }
    Ok(response)
}

pub async fn list_images(
    context: &Context,
    request: pb::ListImagesRequest,
) -> Result<pb::ListImagesResponse, Failure> {
    let nodes = ask_nodes(context, &request.node, Ask::List(ListStored {}), ANSWER_TIMEOUT).await?;
    Ok(pb::ListImagesResponse { nodes })
}

pub async fn inspect_image(
    context: &Context,
    request: pb::InspectImageRequest,
) -> Result<pb::InspectImageResponse, Failure> {
    let node = lookup::node(&context.raft.view().state, &request.node)?.id;
    let request = ImageRequest { ask: Some(Ask::Inspect(request.image)), ..Default::default() };
    let mut answers =
        context.dispatch.images.ask_everywhere(&[node], &request, INSPECT_TIMEOUT).await;
    Ok(match answers.pop().and_then(|answer| answer.reply) {
        Some(reply) => pb::InspectImageResponse { config: reply.config, error: reply.error },
        None => {
            pb::InspectImageResponse { config: None, error: "the worker did not answer".into() }
        }
    })
}

pub async fn remove_images(
    context: &Context,
    request: pb::RemoveImagesRequest,
) -> Result<pb::RemoveImagesResponse, Failure> {
    let ask = match request.image.as_str() {
        "" => {
            let keep = Some(kept(&context.read(false).await?.state));
            let ask: fn(Prune) -> Ask = if request.all { Ask::Prune } else { Ask::PruneUntagged };
            ask(Prune { keep })
        }
        image => {
            // Of a single node it may go: others keep it, and a failover finds it there.
            if request.node.is_empty() {
                refuse_used(&context.read(false).await?.state, image)?;
            }
            Ask::Remove(image.to_owned())
        }
    };
    let nodes = ask_nodes(context, &request.node, ask, ANSWER_TIMEOUT).await?;
    Ok(pb::RemoveImagesResponse { nodes })
}

async fn ask_nodes(
    context: &Context,
    node: &str,
    ask: Ask,
    patience: Duration,
) -> Result<Vec<pb::NodeImages>, Failure> {
    let view = context.read(false).await?;
    let nodes = wanted_nodes(&view.state, node)?;
    let ids: Vec<NodeId> = nodes.keys().copied().collect();
    let request = ImageRequest { ask: Some(ask), ..ImageRequest::default() };
    let answers = match ids.as_slice() {
        [] => Vec::new(),
        ids => context.dispatch.images.ask_everywhere(ids, &request, patience).await,
    };
    Ok(by_node(nodes, answers))
}

/// Takes the archive in, then has the workers load it, a few at a time.
pub async fn load_images(
    context: &Context,
    mut request: Streaming<pb::LoadImagesRequest>,
) -> Result<ReceiverStream<Result<pb::LoadImagesResponse, Status>>, Failure> {
    let mut incoming = IncomingArchive::new()?;
    let mut node = None;
    while let Some(part) = request.message().await.map_err(broken)? {
        let named = node.get_or_insert(part.node);
        if incoming.bytes == 0 {
            // Before anything large is sent: a name that does not exist.
            wanted_nodes(&context.raft.view().state, named)?;
        }
        incoming.write(&part.chunk)?;
    }
    if incoming.bytes == 0 {
        return Err(Failure::new(Code::InvalidField, "the archive is empty"));
    }
    let view = context.read(false).await?;
    let nodes = wanted_nodes(&view.state, &node.unwrap_or_default())?;
    let kept = context.dispatch.archives.keep(incoming)?;
    let (out, answers) = mpsc::channel(LOADING_MAX);
    let (calls, context) = (&context.dispatch.calls, context.clone());
    calls.spawn("load images", cluster_daemon::OnError::Log, async move {
        load_everywhere(&context, &kept.id, nodes, out).await;
        drop(kept);
    });
    Ok(ReceiverStream::new(answers))
}

/// An image that was loaded is in no registry: a service that lost all copies could never start again, nor go back to it.
fn refuse_used(state: &State, image: &str) -> Result<(), Failure> {
    let Ok(wanted) = image_name::parse(image) else { return Ok(()) };
    let uses = |service: &Service, revision: u32| {
        let spec = service.task_spec(revision);
        spec.is_some_and(|spec| is_meant(&wanted, &spec.container))
    };
    let refuse = |service: &Service, why: &str| {
        let name = &service.spec.name;
        let message = format!(
            "service {name} {why}: remove the service first, or take the image from a single node with --node"
        );
        Err(Failure::new(Code::NotNow, message).about_service().about_service())
    };
    let services = || state.services().filter(|service| !service.removed);
    if let Some(service) = services().find(|service| uses(service, service.revision)) {
        return refuse(service, &format!("needs the image `{image}` wherever it may start"));
    }
    let mut waiting = state.queue().filter(|queued| queued.is_waiting());
    if let Some(queued) = waiting.find(|it| is_meant(&wanted, &it.change.spec().task.container)) {
        let message = format!(
            "the queued change of service {} needs the image `{image}`: withdraw it with `clusterctl stack cancel`, \
             or take the image from a single node with --node",
            queued.name()
        );
        return Err(Failure::new(Code::NotNow, message).about_service().about_service());
    }
    let may_return =
        |service: &&Service| service.revisions.keys().any(|revision| uses(service, *revision));
    match services().find(may_return) {
        Some(service) => refuse(service, &format!("needs the image `{image}` to roll back")),
        None => Ok(()),
    }
}

/// Whether `wanted` names the image of this container, by its tag or by its content.
fn is_meant(wanted: &ImageName, container: &ContainerSpec) -> bool {
    let Ok(used) = image_name::parse(&container.image) else { return false };
    let content = used.digest.as_ref().or(container.options.image_digest.as_ref());
    (&used.registry, &used.repository) == (&wanted.registry, &wanted.repository)
        && match &wanted.digest {
            Some(digest) => content == Some(digest),
            None => used.tag == wanted.tag,
        }
}

enum Resolved {
    Digest(String),
    Loaded(LoadedLast),
    NobodyToAsk,
    Failed(String),
}

/// What archives brought under one name: one that was away may have an earlier archive's.
#[derive(Debug, PartialEq, Eq)]
struct LoadedLast {
    digest: String,
    /// Ids of nodes where the name means something else.
    elsewhere: Vec<String>,
}

impl LoadedLast {
    /// If no worker reports when it loaded the image, the digest that most of them have wins.
    fn of(answers: Vec<ImageAnswer>) -> Option<Self> {
        let answers =
            answers.into_iter().filter_map(|answer| Some((answer.node_id, answer.reply?)));
        let loaded: Vec<(String, ImageReply)> = answers
            .filter(|(_, reply)| reply.error.is_empty() && !reply.digest.is_empty())
            .collect();
        let mut known: BTreeMap<&str, (u64, usize)> = BTreeMap::new();
        for (_, reply) in &loaded {
            let (last_ms, count) = known.entry(&reply.digest).or_default();
            *last_ms = reply.loaded_at_ms.unwrap_or(0).max(*last_ms);
            *count += 1;
        }
        let (digest, _) = known.into_iter().max_by_key(|(_, of_digest)| *of_digest)?;
        let digest = digest.to_owned();
        let others = loaded.into_iter().filter(|(_, reply)| reply.digest != digest);
        Some(Self { elsewhere: others.map(|(node, _)| node).collect(), digest })
    }
}

fn differs(image: &str, nodes: &[&str]) -> String {
    let (named, more) = nodes.split_at(nodes.len().min(NAMED));
    let more = if more.is_empty() { String::new() } else { format!(" and {} more", more.len()) };
    format!(
        "{image} is another image on {}{more} than the one that was loaded last, which is taken: load that there, \
         too, with `clusterctl image load`",
        named.join(", ")
    )
}

type NodeNames = BTreeMap<NodeId, String>;

async fn load_everywhere(
    context: &Context,
    archive: &str,
    nodes: NodeNames,
    out: mpsc::Sender<Result<pb::LoadImagesResponse, Status>>,
) {
    let load = |(id, name): (NodeId, String)| async move {
        let ask = Some(Ask::Load(archive.to_owned()));
        let request = ImageRequest { ask, ..ImageRequest::default() };
        let answers = context.dispatch.images.ask_everywhere(&[id], &request, LOAD_TIMEOUT).await;
        by_node([(id, name)].into(), answers)
    };
    let mut waiting = nodes.into_iter();
    let mut loading: FuturesUnordered<_> = waiting.by_ref().take(LOADING_MAX).map(load).collect();
    while let Some(done) = loading.next().await {
        for node in done {
            if out.send(Ok(pb::LoadImagesResponse { node: Some(node) })).await.is_err() {
                return;
            }
        }
        loading.extend(waiting.next().map(load));
    }
}

/// The node of this name, or all that are ready.
fn wanted_nodes(state: &State, node: &str) -> Result<NodeNames, Failure> {
    if node.is_empty() {
        let ready = state.nodes().filter(|node| node.state == NodeState::Ready);
        return Ok(ready.map(|node| (node.id, node.name.clone())).collect());
    }
    let node = lookup::node(state, node)?;
    Ok([(node.id, node.name.clone())].into())
}

/// One entry for each node, whether it answered or not.
fn by_node(nodes: NodeNames, answers: Vec<ImageAnswer>) -> Vec<pb::NodeImages> {
    let mut replies: BTreeMap<String, ImageReply> =
        answers.into_iter().filter_map(|answer| Some((answer.node_id, answer.reply?))).collect();
    let entry = |(id, node_name): (NodeId, String)| {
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
    nodes.into_iter().map(entry).collect()
}

fn broken(status: Status) -> Failure {
    Failure::new(Code::Internal, format!("the archive did not come whole: {}", status.message()))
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
    fn an_image_that_a_service_needs_or_may_go_back_to_stays() {
        let mut state = State::default();
        let mut spec = service("idle", 0);
        let content = |digit: &str| format!("sha256:{}", digit.repeat(64));
        spec.task.container.image = "app:1".into();
        spec.task.container.options.image_digest = Some(content("1"));
        let id = ServiceId(1);
        let create = Command::create_service(id, Arc::new(spec.clone()), 1);
        apply(&mut state, 1, &create).reply.expect("it is taken");
        let by_content = format!("app@{}", content("1"));
        let refused = |state: &State, why: &str| {
            for used in ["app:1", "docker.io/library/app:1", &by_content] {
                let refusal = refuse_used(state, used).expect_err(used);
                assert!(refusal.message.contains(why), "{refusal:?}");
            }
        };
        refused(&state, "wherever it may start");
        for unused in ["app:2", &format!("app@{}", content("2"))] {
            refuse_used(&state, unused).expect("nobody needs it");
        }
        spec.task.container.image = "app:2".into();
        spec.task.container.options.image_digest = Some(content("2"));
        let (spec, give_up) = (Arc::new(spec), Vec::new());
        let update = Command::from(ServiceWrite::new(
            ServiceChange::Update { id, version: 1, spec, give_up },
            2,
        ));
        apply(&mut state, 2, &update).reply.expect("it is taken");
        refused(&state, "to roll back");
        let remove = Command::RemoveService { id, at_ms: 3, version: None };
        apply(&mut state, 3, &remove).reply.expect("it is removed");
        refuse_used(&state, "app:1").expect("nobody needs it");
    }

    #[test]
    fn the_image_of_a_queued_change_is_neither_removed_nor_pruned() {
        let mut state = State::default();
        let mut spec = service("app", 1);
        spec.task.container.image = "app:2".into();
        queue_service(&mut state, spec);
        let refusal = refuse_used(&state, "app:2").expect_err("the change needs it");
        assert!(refusal.message.contains("queued change of service app"), "{refusal:?}");
        refuse_used(&state, "app:1").expect("nothing needs it");
        assert!(kept(&state).images.contains(&"app:2".to_owned()));
    }

    #[test]
    fn of_several_archives_the_one_that_came_last_is_meant() {
        let answer = |(node, digest, loaded_at_ms): &(&str, &str, Option<u64>)| ImageAnswer {
            node_id: (*node).to_owned(),
            reply: Some(ImageReply {
                digest: (*digest).to_owned(),
                loaded_at_ms: *loaded_at_ms,
                ..ImageReply::default()
            }),
        };
        for (answers, digest, elsewhere) in [
            (&[("n1", "b", Some(5)), ("n2", "a", Some(9))][..], "a", &["n1"][..]),
            (
                &[("n1", "b", Some(9)), ("n2", "a", Some(5)), ("n3", "a", Some(6))],
                "b",
                &["n2", "n3"],
            ),
            // Workers without the image are not named.
            (&[("n1", "a", Some(5)), ("n2", "", None), ("n3", "a", Some(7))], "a", &[]),
            // Workers of earlier releases know no time.
            (&[("n1", "b", None), ("n2", "a", None), ("n3", "a", None)], "a", &["n1"]),
        ] {
            let found = LoadedLast::of(answers.iter().map(answer).collect()).expect("loaded");
            assert_eq!(
                (found.digest.as_str(), found.elsewhere),
                (digest, elsewhere.iter().map(|id| (*id).to_owned()).collect())
            );
        }
        assert_eq!(LoadedLast::of(vec![answer(&("n1", "", None))]), None);
        let warning = differs("app:1", &["w1", "w2", "w3", "w4", "w5", "w6"]);
        assert!(warning.contains("on w1, w2, w3, w4, w5 and 1 more than"), "{warning}");
    }
}
