//! Images: those that only Docker has, the digests of the others, and that of this program.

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

use super::context::{Move, Wait};
use super::plan::Plan;
use crate::Application;
use crate::digests::{RepoDigest, is_public, repo_digest};
use crate::engine::escaped;
use crate::moving::additions::{Addition, Additions, container};
use crate::moving::data::Folder;
use crate::moving::progress::Stored as _;
use crate::moving::{helper, text};

const UNLOADED_WITHIN: Duration = Duration::from_secs(10);

/// Where the workers get the images from.
#[derive(Default)]
pub struct Origins {
    /// From Docker: their names, and their ids there.
    pub unpublished: BTreeMap<String, String>,
    /// From a registry, where the tag may lead to something else by now.
    pub digests: Additions,
}

pub async fn inspect(it: &Move<'_>, image: &str) -> Result<Option<Value>, Error> {
    Ok(it.docker.find(&format!("/images/{}/json", escaped(image))).await?)
}

pub async fn origins(
    it: &mut Move<'_>,
    stack: &Stack,
    application: &Application,
) -> Result<Origins, Error> {
    let mut origins = Origins::default();
    for member in &stack.services {
        let name = container(member).map_or("", |container| container.image.as_str());
        if name.contains('@') {
            continue;
        }
        // A container runs what its tag led to when it was made.
        let mut old = application.members.iter().filter(|old| old.key == member.key);
        let old = old.find(|old| old.json["Config"]["Image"] == name);
        let ran = old.map_or(name, |old| text(&old.json["Image"]));
        // With containerd's store, a build drops the image that a container runs.
        let image = match inspect(it, ran).await? {
            None if ran != name => inspect(it, name).await?,
            image => image,
        };
        let Some(image) = image else { continue };
        let digest = match repo_digest(name, &image) {
            Some(RepoDigest::Published(digest)) => Some(digest),
            Some(RepoDigest::Unconfirmed(digest)) => {
                is_in_registry(it, name, digest).await?.then_some(digest)
            }
            None => None,
        };
        match digest {
            Some(digest) => {
                let pinned =
                    Addition { image: Some(format!("{name}@{digest}")), ..Addition::default() };
                origins.digests.0.insert(member.key.clone(), pinned);
            }
            None => {
                let tagged = inspect(it, name).await?;
                origins
                    .unpublished
                    .extend(tagged.map(|it| (name.to_owned(), text(&it["Id"]).to_owned())));
            }
        }
    }
    Ok(origins)
}

/// Asks Docker first, which can look up any digest but has no login. The workers have the cluster's logins, but can only
/// look up tags.
async fn is_in_registry(it: &mut Move<'_>, name: &str, digest: &str) -> Result<bool, Error> {
    if is_public(&it.docker, name, digest).await {
        return Ok(true);
    }
    let request = ResolveImageRequest { image: name.to_owned(), credentials: None };
    let found = it.client.resolve_image(request).await?;
    Ok(!found.loaded && found.digest == digest)
}

/// Hands the workers what no registry has, unless an earlier attempt did.
pub async fn load(it: &mut Move<'_>, plan: &Plan) -> Result<(), Error> {
    let mut copies = it.copies()?;
    for (name, id) in &plan.unpublished {
        let loaded = digest_everywhere(it, name).await?.map(|digest| (id.clone(), digest));
        if loaded.is_some() && loaded.as_ref() == copies.images.get(name) {
            continue;
        }
        let sent = send(it, name).await;
        sent.map_err(|error| Error { message: format!("image {name}: {error}"), ..error })?;
        it.say(format!("image {name} is loaded on the workers that are ready; deploys do not ask a registry for this name"));
        if let Some(digest) = digest_everywhere(it, name).await? {
            if loaded.is_some_and(|(_, before)| before != digest) {
                it.say(format!("notice: on the workers, {name} was another image until now"));
            }
            copies.images.insert(name.clone(), (id.clone(), digest));
            copies.write(&it.folder)?;
        }
    }
    Ok(())
}

/// What a name leads to, if that is the same on all workers.
async fn digest_everywhere(it: &mut Move<'_>, name: &str) -> Result<Option<String>, Error> {
    let nodes = it.client.list_images(ListImagesRequest::default()).await?.nodes;
    let whole = |name: &str| {
        let tag = name.rsplit_once(':').map(|(_, tag)| tag).filter(|tag| !tag.contains('/'));
        format!("{}:{}", repository(name), tag.unwrap_or("latest"))
    };
    let digest = |node: NodeImages| {
        node.images.into_iter().find(|image| whole(&image.name) == whole(name)).map(|it| it.digest)
    };
    let answering = nodes.into_iter().filter(|node| node.error.is_empty());
    let mut digests: BTreeSet<Option<String>> = answering.map(digest).collect();
    Ok(digests.pop_first().filter(|_| digests.is_empty()).flatten())
}

/// From Docker to the workers, without a file in between.
async fn send(it: &Move<'_>, name: &str) -> Result<(), Error> {
    let no_pipe = |error: io::Error| Error::refused("making a pipe").cause(error.to_string());
    let (reader, writer) = io::pipe().map_err(no_pipe)?;
    let mut writer = pipe::Sender::from_owned_fd(writer.into()).map_err(no_pipe)?;
    // Docker packs all of it before it answers.
    let docker = it.docker.waiting(it.patience() * 10);
    // Without a tag, it would pack all tags.
    let has_tag = name.rsplit('/').next().is_some_and(|last| last.contains(':'));
    let path =
        format!("/images/get?names={}{}", escaped(name), if has_tag { "" } else { ":latest" });
    let fetch = async move {
        let mut download = docker.download(&path).await?;
        while let Some(part) = download.next().await? {
            // The other end says why it has stopped reading.
            if writer.write_all(&part).await.is_err() {
                break;
            }
        }
        Ok::<(), Error>(())
    };
    let put = it.frontend.load_images(Box::new(reader), None);
    let ((), nodes) = tokio::try_join!(fetch, put)?;
    refuse_failure(&nodes)
}

fn refuse_failure(nodes: &[NodeImages]) -> Result<(), Error> {
    nodes.iter().find(|node| !node.error.is_empty()).map_or(Ok(()), |node| {
        Err(Error::refused(format!("{} did not load it", node.node_name)).cause(node.error.clone()))
    })
}

pub fn helper_archive(name: &str) -> Result<Vec<u8>, Error> {
    helper::archive(name).map_err(|error| {
        Error::refused("packing this program as an image").cause(error.to_string())
    })
}

/// This program, for the machines with these folders.
pub async fn load_helper(it: &mut Move<'_>, folders: &[Folder]) -> Result<(), Error> {
    let archive = helper_archive(&helper::name(it.name))?;
    for node in nodes_of(folders) {
        let archive = Box::new(Cursor::new(archive.clone()));
        let nodes = it.frontend.load_images(archive, Some(node)).await;
        nodes.and_then(|nodes| refuse_failure(&nodes)).map_err(|error| Error {
            message: format!(
                "the image of this program, which copies data back on {node}: {error}"
            ),
            ..error
        })?;
    }
    Ok(())
}

/// A worker refuses until it has cleaned up after the last container. If that takes long, the image stays until its disk
/// is full.
pub async fn unload_helper(it: &mut Move<'_>, folders: &[Folder]) {
    let wait = Wait::at_most(UNLOADED_WITHIN);
    for node in nodes_of(folders) {
        let request =
            RemoveImagesRequest { node: node.to_owned(), image: helper::name(it.name), all: false };
        let keeps = |node: &NodeImages| !node.error.is_empty() && !is_image_absent(node);
        while it
            .client
            .remove_images(request.clone())
            .await
            .is_ok_and(|done| done.nodes.iter().any(keeps))
        {
            if wait.more(String::new).await.is_err() {
                break;
            }
        }
    }
}

fn nodes_of(folders: &[Folder]) -> BTreeSet<&str> {
    folders.iter().map(|folder| folder.node.as_str()).collect()
}
