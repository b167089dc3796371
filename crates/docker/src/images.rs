//! The images on the workers, each content once. Its id is its digest, as in Docker's store of containerd.
//!
//! Workers report names, digests, sizes and settings; an image's layers and age are not known here.

pub mod configs;

use std::collections::{BTreeMap, BTreeSet};

use cluster_input::image_name::{self, DEFAULT_REGISTRY, ImageName, OFFICIAL};
use cluster_pb::control::v1::{InspectImageRequest, ListImagesRequest, NodeImages};
use http::StatusCode;
use serde_json::{Value, json};

use crate::access::Rights;
use crate::call::Call;
use crate::error::Error;
use crate::mirror::Objects;
use crate::reply::{self, Reply};
use crate::route::routes;
use crate::system::go_arch;

routes! {
    GET "/images/json" Discover => list;
    GET "/images/{}/json" Discover => inspect;
}

/// Go's zero time in seconds, for which the CLI shows no age.
const NEVER: i64 = -62_135_596_800;

#[derive(Debug, Default)]
pub struct Image {
    digest: String,
    pub size_bytes: u64,
    /// Short, as Docker shows them, like `tags`.
    repositories: BTreeSet<String>,
    tags: BTreeSet<String>,
    /// One that has it.
    node_id: String,
}

/// Of the nodes whose containers the caller sees, as far as they answer.
pub async fn all(call: &Call) -> Result<Vec<Image>, Error> {
    let Some(node) = call.rights.only_node() else {
        return Ok(merged(call.engine.lists.images().await?.iter()));
    };
    let request = ListImagesRequest { node: node.to_owned() };
    Ok(merged(call.control.list_images(request).await?.nodes.iter()))
}

/// By digest, how many of the caller's containers are of that image.
pub fn uses<'a>(objects: &'a Objects, rights: &Rights) -> BTreeMap<&'a str, usize> {
    let started = objects.tasks_seen(rights).filter(|task| task.started_at_ms > 0);
    let specs = started.filter_map(|task| objects.revision(&task.service_id, task.revision));
    let mut uses = BTreeMap::new();
    for container in specs.filter_map(|spec| spec.container.as_ref()) {
        let named = container.image.split_once('@').map(|(_, digest)| digest);
        let pinned = container.options.as_ref().and_then(|it| it.image_digest.as_deref());
        if let Some(digest) = named.or(pinned) {
            *uses.entry(digest).or_default() += 1;
        }
    }
    uses
}

fn merged<'a>(nodes: impl Iterator<Item = &'a NodeImages>) -> Vec<Image> {
    let mut images: BTreeMap<&str, Image> = BTreeMap::new();
    for (node, stored) in nodes.flat_map(|node| node.images.iter().map(move |it| (node, it))) {
        let image = images.entry(&stored.digest).or_insert_with(|| Image {
            digest: stored.digest.clone(),
            size_bytes: stored.size_bytes,
            node_id: node.node_id.clone(),
            ..Image::default()
        });
        if let Ok(name) = image_name::parse(&stored.name) {
            image.repositories.insert(repository(&name));
            image.tags.extend(tagged(&name));
        }
    }
    images.into_values().collect()
}

fn repository(name: &ImageName) -> String {
    if name.registry != DEFAULT_REGISTRY {
        return format!("{}/{}", name.registry, name.repository);
    }
    let official = name.repository.strip_prefix(OFFICIAL).filter(|rest| !rest.contains('/'));
    official.unwrap_or(&name.repository).to_owned()
}

fn tagged(name: &ImageName) -> Option<String> {
    Some(format!("{}:{}", repository(name), name.tag.as_ref()?))
}

/// By name, then by the beginning of an id.
fn find<'a>(images: &'a [Image], wanted: &str) -> Option<&'a Image> {
    let by_name = image_name::parse(wanted).ok().and_then(|name| {
        images.iter().find(|image| match &name.digest {
            Some(digest) => image.digest == *digest,
            None => tagged(&name).is_some_and(|tag| image.tags.contains(&tag)),
        })
    });
    let id = format!("sha256:{}", wanted.strip_prefix("sha256:").unwrap_or(wanted));
    let mut by_id = images.iter().filter(|image| image.digest.starts_with(&id));
    by_name.or(by_id.next().filter(|_| by_id.next().is_none()))
}

/// `*` stands for any characters but a slash.
fn fits(pattern: &str, name: &str) -> bool {
    let fits_part = |(pattern, part): (&str, &str)| {
        let Some((first, pattern)) = pattern.split_once('*') else { return pattern == part };
        let (middle, last) = pattern.rsplit_once('*').unwrap_or(("", pattern));
        let rest = part.strip_prefix(first).and_then(|rest| rest.strip_suffix(last));
        let after = |rest: Option<&str>| {
            let mut pieces = middle.split('*');
            pieces.try_fold(rest?, |rest, piece| Some(rest.split_once(piece)?.1)).map(drop)
        };
        after(rest).is_some()
    };
    pattern.split('/').count() == name.split('/').count()
        && pattern.split('/').zip(name.split('/')).all(fits_part)
}

impl Image {
    fn digests(&self) -> Value {
        self.repositories.iter().map(|name| format!("{name}@{}", self.digest)).collect()
    }

    pub fn listed(&self, uses: &BTreeMap<&str, usize>) -> Value {
        json!({
            "Id": self.digest,
            "ParentId": "",
            "RepoTags": self.tags,
            "RepoDigests": self.digests(),
            "Created": NEVER,
            "Size": self.size_bytes,
            "VirtualSize": self.size_bytes,
            "SharedSize": 0,
            "Labels": {},
            "Containers": uses.get(self.digest.as_str()).copied().unwrap_or(0),
        })
    }
}

async fn list(call: Call) -> Result<Reply, Error> {
    let filters = call.filters(&["dangling", "reference"])?;
    // How clients before API 1.25 send `reference`.
    let (dangling, old) = (filters.truth("dangling")?, call.parameter("filter"));
    let (images, objects) = (all(&call).await?, call.objects().await?);
    let images = images.iter().filter(|image| {
        let is_named =
            |it: &str| image.tags.iter().chain(&image.repositories).any(|own| fits(it, own));
        filters.admit("reference", is_named)
            && old.as_deref().is_none_or(is_named)
            && dangling.is_none_or(|wanted| wanted == image.tags.is_empty())
    });
    let uses = uses(&objects, &call.rights);
    Ok(reply::list(images.map(|image| image.listed(&uses))))
}

async fn inspect(call: Call) -> Result<Reply, Error> {
    let (images, objects) = (all(&call).await?, call.objects().await?);
    let image = find(&images, &call.name).ok_or_else(|| {
        Error::new(StatusCode::NOT_FOUND, format!("No such image: {}", call.name))
    })?;
    let node = objects.workers.get(&image.node_id).and_then(|it| it.description.as_ref());
    // Workers find an image by its digest, whatever the name before it is.
    let request = InspectImageRequest {
        node: image.node_id.clone(),
        image: format!("image@{}", image.digest),
    };
    let response = call.control.inspect_image(request).await;
    let config = response.ok().and_then(|response| response.config).unwrap_or_default();
    let ports: BTreeMap<_, _> = config.exposed_ports.iter().map(|it| (it, json!({}))).collect();
    Ok(reply::ok(json!({
        "Id": image.digest,
        "RepoTags": image.tags,
        "RepoDigests": image.digests(),
        "Parent": "",
        "Comment": "",
        "Author": "",
        "Created": crate::time::moment(0),
        "Config": {
            "Entrypoint": config.entrypoint,
            "Cmd": config.cmd,
            "Env": config.env.iter().map(|it| call.rights.variable(it)).collect::<Vec<_>>(),
            "User": config.user,
            "WorkingDir": config.working_dir,
            "ExposedPorts": ports,
            "Labels": config.labels,
        },
        "Architecture": node.map_or("", |known| go_arch(&known.arch)),
        "Os": "linux",
        "Size": image.size_bytes,
        "VirtualSize": image.size_bytes,
        "RootFS": { "Type": "layers", "Layers": [] },
        "Metadata": {},
    })))
}

#[cfg(test)]
mod tests {
    use cluster_pb::control::v1::StoredImage;

    use super::*;

    #[test]
    fn one_content_is_one_image_under_all_its_names() {
        let digest = |digit: &str| format!("sha256:{}", digit.repeat(64));
        let stored = |name: &str, digit| StoredImage {
            name: name.into(),
            digest: digest(digit),
            size_bytes: 1,
        };
        let node = |images| NodeImages { images, ..Default::default() };
        let nodes = [
            node(vec![stored("docker.io/library/web:latest", "a"), stored("b.test/b:1", "b")]),
            node(vec![stored("docker.io/me/web:2", "a")]),
        ];
        let images = merged(nodes.iter());
        assert_eq!(json!(images[0].tags), json!(["me/web:2", "web:latest"]));
        let found = |wanted: &str| find(&images, wanted).map(|image| image.digest.clone());
        for wanted in ["web", "docker.io/me/web:2", "aaa", &format!("web:9@{}", digest("a"))] {
            assert_eq!(found(wanted), Some(digest("a")), "{wanted}");
        }
        assert_eq!(["web:2", "sha256:"].map(found), [None, None]);
    }

    #[test]
    fn a_star_stops_at_a_slash() {
        assert!(fits("w*b:*", "web:1") && fits("*/*e*", "me/web") && fits("web", "web"));
        assert!(!fits("*", "me/web") && !fits("ab*ba", "aba") && !fits("w*x*b", "web"));
    }
}
