//! Requests of managers about this node's images: what a name leads to, what is stored here, loading
//! and removing some. Each is answered in the session that brought it.

mod room;
pub mod socket;

use std::io::{self, Read};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use cluster_daemon::{OnError, Scope, chain};
use cluster_image::{Auth, ImageStore, Keep, Reference, RegistryOptions};
use cluster_model::registry::for_repository;
use cluster_model::spec::ContainerSpec;
use cluster_pb::control::v1 as control;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::dispatcher_client::DispatcherClient;
use cluster_pb::dispatcher::v1::image_request::Ask;
use tokio::sync::{Semaphore, mpsc, watch};
use tonic::transport::Channel;

use crate::node::{Images, Node};
use crate::volumes::measuring::measure;

pub use room::{in_use, keep_room};

/// Requests that are worked on at once; others wait.
const AT_ONCE: usize = 4;
/// Replies that wait for the session.
const REPLIES: usize = 64;
/// A registry that is slower keeps the user waiting who creates a service.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(4);
/// Parts of an archive that wait to be unpacked.
const PARTS: usize = 8;
/// Attempts to get an image before it is given up here.
const FETCH_ATTEMPTS: u32 = 4;
/// After the first attempt; each further pause is twice as long.
const FETCH_PAUSE: Duration = Duration::from_millis(500);

/// Credentials for registries as the managers handed them out. In memory only.
#[derive(Default)]
pub struct Logins(RwLock<Vec<(String, Auth)>>);

impl Logins {
    /// Replaces all.
    pub fn take(&self, logins: pb::Logins) {
        let known = logins
            .logins
            .into_iter()
            .filter_map(|login| Some((login.registry, auth(login.credentials?))));
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = known.collect();
    }

    pub fn for_image(&self, reference: &Reference) -> Option<Auth> {
        let repository = format!("{}/{}", reference.registry(), reference.repository());
        let known = self.0.read().unwrap_or_else(PoisonError::into_inner);
        let logins = known.iter().map(|(scope, auth)| (scope.as_str(), auth));
        for_repository(logins, &repository).map(|(_, auth)| auth.clone())
    }
}

fn auth(credentials: control::Credentials) -> Auth {
    let control::Credentials { username, password, identity_token, registry_token } = credentials;
    match (identity_token.is_empty(), registry_token.is_empty()) {
        (false, _) => Auth::IdentityToken(identity_token),
        (true, false) => Auth::RegistryToken(registry_token),
        (true, true) => Auth::Basic { username, password },
    }
}

/// The image that a container is to run: the content that the managers wrote down, if they did.
pub fn wanted(container: &ContainerSpec) -> Result<Reference, cluster_image::Error> {
    match &container.options.image_digest {
        Some(digest) if !container.image.contains('@') => {
            format!("{}@{digest}", container.image).parse()
        }
        _ => container.image.parse(),
    }
}

/// How often an image is asked for, and how long after each failure.
pub struct Attempts {
    left: u32,
    pause: Duration,
}

impl Default for Attempts {
    fn default() -> Self {
        Self { left: FETCH_ATTEMPTS, pause: FETCH_PAUSE }
    }
}

impl Attempts {
    /// The pause before the next one; none when there is none: managers may try elsewhere.
    pub fn next_after(&mut self, error: &cluster_image::Error) -> Option<Duration> {
        self.left = self.left.saturating_sub(1);
        let pause = self.pause;
        self.pause *= 2;
        (self.left > 0 && !error.is_permanent()).then_some(pause)
    }
}

/// Has an image here before a task comes that runs it. Managers name it with the content that is meant, if they know.
pub async fn fetch(node: &Node, image: &str) -> Result<(), String> {
    let (name, digest) = match image.split_once('@') {
        Some((name, digest)) => (name, Some(digest.to_owned())),
        None => (image, None),
    };
    let mut container = ContainerSpec { image: name.to_owned(), ..ContainerSpec::default() };
    container.options.image_digest = digest;
    let reference = wanted(&container).map_err(|error| chain(&error))?;
    let mut attempts = Attempts::default();
    loop {
        let fetched = node.parts.images.ensure(&reference, watch::Sender::default()).await;
        let Err(error) = fetched else { return Ok(()) };
        let here = loaded_here(&*node.parts.images, &container);
        let why = why_not_fetched(&container, here, &error);
        let Some(pause) = attempts.next_after(&error) else { return Err(why) };
        tokio::time::sleep(pause).await;
    }
}

/// Why an image cannot be had, in few words: whoever reads it knows which image and registry are meant.
pub fn reason(error: &cluster_image::Error) -> String {
    match error {
        cluster_image::Error::RegistryUnreachable { reason, .. } => {
            // Its number tells people nothing.
            reason.split(" (os error").next().unwrap_or(reason).to_owned()
        }
        error => chain(error),
    }
}

/// What an archive brought here under the image's name: perhaps another one than the service means.
pub fn loaded_here(images: &dyn Images, container: &ContainerSpec) -> Option<String> {
    let loaded = images.stored()?.store.loaded(&container.image.parse().ok()?)?;
    Some(loaded.digest.to_string())
}

/// Why a task does not get its image: the cause first, as lists show only the beginning, and the image as the user
/// called it. The managers write down which content is meant, which they may know from an archive that was loaded
/// elsewhere: then it is in no registry. `here` is what the name stands for on this node.
pub fn why_not_fetched(
    container: &ContainerSpec,
    here: Option<String>,
    error: &cluster_image::Error,
) -> String {
    let (image, pinned) = (&container.image, container.options.image_digest.as_ref());
    let is_pinned = pinned.is_some();
    let lacks = match here.filter(|here| pinned != Some(here)) {
        Some(_) => "is another image on this node than the service's",
        None => "was not loaded on this node",
    };
    let not_loaded = |registry: &str, answer: &str| {
        format!(
            "{image} {lacks}, and registry `{registry}` {answer}: load it with `clusterctl image load`, or check its \
             name"
        )
    };
    match error {
        cluster_image::Error::NotInRegistry { registry, .. } if is_pinned => {
            not_loaded(registry, "does not have it")
        }
        cluster_image::Error::Unauthorized { registry, source, .. } if is_pinned => {
            let said = source.as_ref().map(|said| format!(": {said}")).unwrap_or_default();
            let why = not_loaded(registry, "refuses it");
            format!("{why} and the login with `clusterctl registry login`{said}")
        }
        error => {
            let reason = reason(error);
            match reason.contains(image) {
                true => reason,
                false if is_pinned => {
                    format!("{reason}; image {image} {lacks} and cannot be pulled")
                }
                false => format!("{reason}; image {image} cannot be pulled"),
            }
        }
    }
}

/// The store behind a worker, and how registries are reached.
#[derive(Clone, Copy)]
pub struct Stored<'a> {
    pub store: &'a ImageStore,
    pub registries: &'a RegistryOptions,
}

/// The requests of one session.
pub struct Requests {
    node: Arc<Node>,
    channel: Channel,
    scope: Scope,
    turns: Arc<Semaphore>,
    replies: mpsc::Sender<pb::ImageReply>,
    pub answered: mpsc::Receiver<pb::ImageReply>,
}

impl Requests {
    pub fn new(node: Arc<Node>, channel: Channel, scope: Scope) -> Self {
        let (replies, answered) = mpsc::channel(REPLIES);
        Self { node, channel, scope, turns: Arc::new(Semaphore::new(AT_ONCE)), replies, answered }
    }

    pub fn take(&self, request: pb::ImageRequest) {
        let (node, channel) = (self.node.clone(), self.channel.clone());
        let (turns, replies) = (self.turns.clone(), self.replies.clone());
        self.scope.spawn("image request", OnError::Log, async move {
            let Ok(_turn) = turns.acquire().await else { return };
            let request_id = request.request_id.clone();
            let done = answer(&node, channel, request).await;
            let reply = done.unwrap_or_else(|error| pb::ImageReply { error, ..Default::default() });
            // The session may be over; whoever asked hears that.
            let _ = replies.send(pb::ImageReply { request_id, ..reply }).await;
        });
    }
}

async fn answer(
    node: &Node,
    channel: Channel,
    request: pb::ImageRequest,
) -> Result<pb::ImageReply, String> {
    if let Some(Ask::Measure(wanted)) = request.ask {
        let data = node.data.clone();
        let measured = cluster_daemon::blocking(move || measure(&data, wanted.parts)).await;
        let parts = measured.map_err(|error| chain(&error))?;
        return Ok(pb::ImageReply { parts, ..pb::ImageReply::default() });
    }
    let refused = |error: cluster_image::Error| chain(&error);
    let nothing = || "this worker has no image store".to_owned();
    let Stored { store, registries } = node.parts.images.stored().ok_or_else(nothing)?;
    let mut reply = pb::ImageReply::default();
    match request.ask {
        Some(Ask::Resolve(image)) => {
            let reference: Reference = image.parse().map_err(refused)?;
            let logins = Logins::default();
            logins.take(request.logins.unwrap_or_default());
            let resolving = store.resolve(&reference, registries, logins.for_image(&reference));
            let resolved = tokio::time::timeout(RESOLVE_TIMEOUT, resolving).await;
            let slow = |_| format!("{} does not answer in time", reference.registry());
            reply.digest = resolved.map_err(slow)?.map_err(|error| reason(&error))?.to_string();
        }
        Some(Ask::List(_)) => {
            let images = store.list().await.map_err(refused)?.into_iter();
            reply.images = images
                .map(|image| control::StoredImage {
                    name: image.reference.to_string(),
                    digest: image.manifest_digest.to_string(),
                    size_bytes: image.size,
                })
                .collect();
        }
        Some(Ask::Remove(image)) => {
            let name: Reference = image.parse().map_err(refused)?;
            let needed = in_use(&node.data).await;
            let known = store.list().await.map_err(refused)?;
            let Some(found) = known.iter().find(|known| known.reference == name) else {
                return Err(format!("there is no image {name} on this node"));
            };
            if needed.digests.contains(&found.manifest_digest) {
                return Err(format!("a container on this node uses {name}"));
            }
            store.remove(&name).await.map_err(refused)?;
            let freed = store.prune(needed, Duration::MAX).await.map_err(refused)?;
            reply.names.push(name.to_string());
            reply.freed_bytes = freed.bytes;
        }
        Some(Ask::Prune(prune)) => {
            let keep = keep(node, &prune.keep.unwrap_or_default()).await;
            let freed = store.prune(keep, Duration::ZERO).await.map_err(refused)?;
            reply.freed_bytes = freed.bytes;
        }
        Some(Ask::PruneUntagged(prune)) => {
            let keep = keep(node, &prune.keep.unwrap_or_default()).await;
            let freed = store.prune_untagged(keep).await.map_err(refused)?;
            reply.freed_bytes = freed.bytes;
        }
        Some(Ask::Loaded(image)) => {
            let reference: Reference = image.parse().map_err(refused)?;
            if let Some(loaded) = store.loaded(&reference) {
                (reply.digest, reply.loaded_at_ms) = (loaded.digest.to_string(), loaded.at_ms);
            }
        }
        Some(Ask::Load(archive_id)) => {
            let request = pb::FetchArchiveRequest { archive_id };
            let parts = DispatcherClient::new(channel).fetch_archive(request).await;
            let mut parts = parts.map_err(|status| status.message().to_owned())?.into_inner();
            let (sender, archive) = Archive::new();
            let feeding = async move {
                loop {
                    let part = match parts.message().await {
                        Ok(Some(pb::ArchivePart { last: true, .. })) => return,
                        Ok(Some(part)) => Ok(part.chunk),
                        Ok(None) => Err(io::ErrorKind::UnexpectedEof.into()),
                        Err(status) => Err(io::Error::other(status.message().to_owned())),
                    };
                    let broken = part.is_err();
                    if sender.send(part).await.is_err() || broken {
                        return;
                    }
                }
            };
            let (loaded, ()) = tokio::join!(store.import_from(archive), feeding);
            let names = loaded.map_err(refused)?.into_iter().flat_map(|image| image.names);
            reply.names = names.map(|name| name.to_string()).collect();
        }
        Some(Ask::Measure(_)) | None => {
            return Err("this worker is too old for what was asked".to_owned());
        }
    }
    Ok(reply)
}

/// What containers here and kept revisions need.
pub async fn keep(node: &Node, kept: &pb::KeptImages) -> Keep {
    let in_use = in_use(&node.data).await;
    with_kept(in_use, kept)
}

/// An image that was loaded by hand has a name without the digest that revisions were given.
fn with_kept(mut needed: Keep, kept: &pb::KeptImages) -> Keep {
    let images = kept.images.iter().filter_map(|image| image.parse::<Reference>().ok());
    needed.references.extend(images);
    needed.digests.extend(needed.references.iter().filter_map(|image| image.digest().cloned()));
    needed
}

/// An archive as it comes, for who reads it on a thread of its own.
struct Archive {
    parts: mpsc::Receiver<io::Result<Vec<u8>>>,
    part: io::Cursor<Vec<u8>>,
}

impl Archive {
    fn new() -> (mpsc::Sender<io::Result<Vec<u8>>>, Self) {
        let (sender, parts) = mpsc::channel(PARTS);
        (sender, Self { parts, part: io::Cursor::default() })
    }
}

impl Read for Archive {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = self.part.read(buffer)?;
            if read > 0 || buffer.is_empty() {
                return Ok(read);
            }
            match self.parts.blocking_recv() {
                Some(part) => self.part = io::Cursor::new(part?),
                None => return Ok(0),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_content_that_was_written_down_is_what_runs() {
        let digest = format!("sha256:{}", "ab".repeat(32));
        let mut container = ContainerSpec { image: "web:1".into(), ..Default::default() };
        assert_eq!(wanted(&container).unwrap().digest(), None);
        container.options.image_digest = Some(digest.clone());
        let pinned = wanted(&container).unwrap();
        assert_eq!(pinned.digest().map(ToString::to_string), Some(digest));
        assert_eq!(pinned.tag(), Some("1"));
    }

    #[test]
    fn a_registry_out_of_reach_is_told_in_few_words() {
        let error = cluster_image::Error::RegistryUnreachable {
            reference: "r.example/app:1".into(),
            registry: "r.example".into(),
            reason: "connecting to `r.example`: Connection refused (os error 111)".into(),
        };
        assert_eq!(reason(&error), "connecting to `r.example`: Connection refused");
    }

    #[test]
    fn a_node_that_missed_an_archive_says_so() {
        let mut container = ContainerSpec { image: "app:1".into(), ..Default::default() };
        let (reference, registry) = ("docker.io/library/app:1".to_owned(), "docker.io".to_owned());
        let said: cluster_image::error::Cause = Arc::new(io::Error::other("it answered 401"));
        let refused = cluster_image::Error::Unauthorized {
            reference: reference.clone(),
            registry: registry.clone(),
            source: Some(said),
        };
        let missing = cluster_image::Error::NotInRegistry { reference, registry };
        let why = |container: &ContainerSpec, here: Option<&str>, error| {
            why_not_fetched(container, here.map(str::to_owned), error)
        };
        assert!(why(&container, None, &missing).starts_with("registry `docker.io` has no"));
        container.options.image_digest = Some(format!("sha256:{}", "ab".repeat(32)));
        for error in [&refused, &missing] {
            let other = why(&container, Some("sha256:00"), error);
            assert!(other.starts_with("app:1 is another image on this node than the"), "{other}");
            let why = why(&container, None, error);
            assert!(why.starts_with("app:1 was not loaded on this node, and"), "{why}");
            assert!(why.contains("`clusterctl image load`"), "{why}");
        }
        assert!(why(&container, None, &refused).ends_with(": it answered 401"));
    }

    #[test]
    fn what_a_revision_pins_is_kept_by_its_content() {
        let digest = format!("sha256:{}", "ab".repeat(32));
        let kept = pb::KeptImages { images: vec![format!("web:1@{digest}"), "db:2".into()] };
        let needed = with_kept(Keep::default(), &kept);
        assert_eq!(needed.references.len(), 2);
        assert!(needed.digests.contains(&digest.parse().unwrap()));
    }

    #[test]
    fn an_archive_reads_as_it_was_sent() {
        let (sender, mut archive) = Archive::new();
        for part in [vec![1, 2, 3], Vec::new(), vec![4]] {
            sender.try_send(Ok(part)).unwrap();
        }
        drop(sender);
        let mut read = Vec::new();
        archive.read_to_end(&mut read).unwrap();
        assert_eq!(read, [1, 2, 3, 4]);
    }
}
