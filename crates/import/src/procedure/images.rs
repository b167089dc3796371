//! Makes images available in the cluster: copies local-only images, pins registry images by digest, and loads the
//! helper image, which packages this executable to copy data back during a rollback.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Cursor};
use std::time::Duration;

use cluster_client::Error;
use cluster_compose::stack::Stack;
use cluster_model::registry::repository;
use cluster_pb::control::v1::{
    ListImagesRequest, NodeImages, RemoveImagesRequest, ResolveImageRequest,
};
use cluster_wire::legacy::is_image_absent;
use serde_json::Value;
use tokio::io::AsyncWriteExt as _;
use tokio::net::unix::pipe;

use super::context::{BoundedPoller, MigrationContext};
use super::plan::MigrationPlan;
use crate::Application;
use crate::digests::{RepoDigest, is_in_public_registry, repo_digest};
use crate::engine::percent_encode;
use crate::migration::overrides::{ComposeOverrides, ServiceOverride, container_spec};
use crate::migration::progress::StateFile as _;
use crate::migration::volume_plan::DataDir;
use crate::migration::{helper_image, json_str};

const HELPER_REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);

/// The source from which the workers get each image.
#[derive(Default)]
pub struct ImageSources {
    /// Images that must be copied from Docker, as a map from name to Docker image ID.
    pub unpublished: BTreeMap<String, String>,
    /// Digest pins for registry images, whose tags may point to other images by now.
    pub digest_pins: ComposeOverrides,
}

pub async fn inspect(ctx: &MigrationContext<'_>, image: &str) -> Result<Option<Value>, Error> {
    Ok(ctx.docker.get_optional(&format!("/images/{}/json", percent_encode(image))).await?)
}

pub async fn resolve_sources(
    ctx: &mut MigrationContext<'_>,
    stack: &Stack,
    application: &Application,
) -> Result<ImageSources, Error> {
    let mut sources = ImageSources::default();
    for service in &stack.services {
        let name = container_spec(service).map_or("", |container| container.image.as_str());
        if name.contains('@') {
            continue;
        }
        // A container runs the image that its tag pointed to when the container was created.
        let mut members = application.members.iter().filter(|member| member.key == service.key);
        let member = members.find(|member| member.json["Config"]["Image"] == name);
        let running_image = member.map_or(name, |member| json_str(&member.json["Image"]));
        // With the containerd image store, a rebuild deletes the image that a container runs.
        let image = match inspect(ctx, running_image).await? {
            None if running_image != name => inspect(ctx, name).await?,
            image => image,
        };
        let Some(image) = image else { continue };
        let digest = match repo_digest(name, &image) {
            Some(RepoDigest::Published(digest)) => Some(digest),
            Some(RepoDigest::Unconfirmed(digest)) => {
                is_in_registry(ctx, name, digest).await?.then_some(digest)
            }
            None => None,
        };
        match digest {
            Some(digest) => {
                let pinned = ServiceOverride {
                    image: Some(format!("{name}@{digest}")),
                    ..ServiceOverride::default()
                };
                sources.digest_pins.0.insert(service.key.clone(), pinned);
            }
            None => {
                let tagged = inspect(ctx, name).await?;
                sources
                    .unpublished
                    .extend(tagged.map(|json| (name.to_owned(), json_str(&json["Id"]).to_owned())));
            }
        }
    }
    Ok(sources)
}

/// Whether the registry has this digest. Queries through Docker first, which can look up any digest but has no
/// credentials. The workers have the cluster's credentials, but can only look up tags.
async fn is_in_registry(
    ctx: &mut MigrationContext<'_>,
    name: &str,
    digest: &str,
) -> Result<bool, Error> {
    if is_in_public_registry(&ctx.docker, name, digest).await {
        return Ok(true);
    }
    let request = ResolveImageRequest { image: name.to_owned(), credentials: None };
    let resolved = ctx.client.resolve_image(request).await?;
    Ok(!resolved.loaded && resolved.digest == digest)
}

/// Loads onto the workers each image that is in no registry, unless an earlier attempt has already loaded it.
pub async fn load_unpublished(
    ctx: &mut MigrationContext<'_>,
    plan: &MigrationPlan,
) -> Result<(), Error> {
    let mut copied = ctx.read_copied_objects()?;
    for (name, id) in &plan.unpublished_images {
        let id_and_digest =
            digest_on_all_workers(ctx, name).await?.map(|digest| (id.clone(), digest));
        if id_and_digest.is_some() && id_and_digest.as_ref() == copied.images.get(name) {
            continue;
        }
        let sent = stream_image(ctx, name).await;
        sent.map_err(|error| Error { message: format!("image {name}: {error}"), ..error })?;
        ctx.print_progress(format!("image {name} is loaded on the workers that are ready; deploys do not ask a registry for this name"));
        if let Some(digest) = digest_on_all_workers(ctx, name).await? {
            if id_and_digest.is_some_and(|(_, previous)| previous != digest) {
                ctx.print_progress(format!(
                    "notice: on the workers, {name} was another image until now"
                ));
            }
            copied.images.insert(name.clone(), (id.clone(), digest));
            copied.write(&ctx.app_dir)?;
        }
    }
    Ok(())
}

/// Returns the digest of an image name, if all workers that respond report the same digest.
async fn digest_on_all_workers(
    ctx: &mut MigrationContext<'_>,
    name: &str,
) -> Result<Option<String>, Error> {
    let nodes = ctx.client.list_images(ListImagesRequest::default()).await?.nodes;
    let normalize = |name: &str| {
        let tag = name.rsplit_once(':').map(|(_, tag)| tag).filter(|tag| !tag.contains('/'));
        format!("{}:{}", repository(name), tag.unwrap_or("latest"))
    };
    let digest = |node: NodeImages| {
        node.images
            .into_iter()
            .find(|image| normalize(&image.name) == normalize(name))
            .map(|matched| matched.digest)
    };
    let responding = nodes.into_iter().filter(|node| node.error.is_empty());
    let mut digests: BTreeSet<Option<String>> = responding.map(digest).collect();
    Ok(digests.pop_first().filter(|_| digests.is_empty()).flatten())
}

/// Streams an image from Docker to the workers, without a temporary file.
async fn stream_image(ctx: &MigrationContext<'_>, name: &str) -> Result<(), Error> {
    let pipe_error = |error: io::Error| Error::refused("creating a pipe").cause(error.to_string());
    let (reader, writer) = io::pipe().map_err(pipe_error)?;
    let mut writer = pipe::Sender::from_owned_fd(writer.into()).map_err(pipe_error)?;
    // Docker builds the whole archive before it responds.
    let docker = ctx.docker.with_timeout(ctx.wait_timeout() * 10);
    // Without a tag, Docker would export all tags of the repository.
    let has_tag = name.rsplit('/').next().is_some_and(|last| last.contains(':'));
    let path = format!(
        "/images/get?names={}{}",
        percent_encode(name),
        if has_tag { "" } else { ":latest" }
    );
    let fetch = async move {
        let mut download = docker.download(&path).await?;
        while let Some(chunk) = download.next_chunk().await? {
            // A write fails only if the upload has stopped reading, and the upload then returns its own error.
            if writer.write_all(&chunk).await.is_err() {
                break;
            }
        }
        Ok::<(), Error>(())
    };
    let upload = ctx.frontend.load_images(Box::new(reader), None);
    let ((), nodes) = tokio::try_join!(fetch, upload)?;
    ensure_loaded(&nodes)
}

fn ensure_loaded(nodes: &[NodeImages]) -> Result<(), Error> {
    nodes.iter().find(|node| !node.error.is_empty()).map_or(Ok(()), |node| {
        Err(Error::refused(format!("{} did not load it", node.node_name)).cause(node.error.clone()))
    })
}

pub fn helper_archive(name: &str) -> Result<Vec<u8>, Error> {
    helper_image::build_archive(name).map_err(|error| {
        Error::refused("packing this program as an image").cause(error.to_string())
    })
}

/// Loads the helper image on the workers whose hosts have these directories.
pub async fn load_helper(ctx: &mut MigrationContext<'_>, dirs: &[DataDir]) -> Result<(), Error> {
    let archive = helper_archive(&helper_image::image_name(ctx.name))?;
    for node in nodes_of(dirs) {
        let archive = Box::new(Cursor::new(archive.clone()));
        let nodes = ctx.frontend.load_images(archive, Some(node)).await;
        nodes.and_then(|nodes| ensure_loaded(&nodes)).map_err(|error| Error {
            message: format!(
                "the image of this program, which copies data back on {node}: {error}"
            ),
            ..error
        })?;
    }
    Ok(())
}

/// Removes the helper image. A worker rejects the removal until it has cleaned up the last container that used the
/// image, so the request is retried. If the retries time out, the image stays on the worker until the worker needs the
/// disk space.
pub async fn unload_helper(ctx: &mut MigrationContext<'_>, dirs: &[DataDir]) {
    let poller = BoundedPoller::new(HELPER_REMOVAL_TIMEOUT);
    for node in nodes_of(dirs) {
        let request = RemoveImagesRequest {
            node: node.to_owned(),
            image: helper_image::image_name(ctx.name),
            all: false,
        };
        let still_has_image = |node: &NodeImages| !node.error.is_empty() && !is_image_absent(node);
        while ctx
            .client
            .remove_images(request.clone())
            .await
            .is_ok_and(|response| response.nodes.iter().any(still_has_image))
        {
            if poller.sleep_or_time_out(String::new).await.is_err() {
                break;
            }
        }
    }
}

fn nodes_of(dirs: &[DataDir]) -> BTreeSet<&str> {
    dirs.iter().map(|dir| dir.node.as_str()).collect()
}
