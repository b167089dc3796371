//! Image endpoints. The images on the workers are deduplicated by digest, and the digest is the image's ID, as in
//! Docker's containerd image store.
//!
//! Workers report names, digests, sizes and configurations, but not an image's layers or creation time.

pub mod configs;

use std::collections::{BTreeMap, BTreeSet};

use cluster_input::image_name::{self, DEFAULT_REGISTRY, ImageName, OFFICIAL_PREFIX};
use cluster_pb::control::v1::{InspectImageRequest, ListImagesRequest, NodeImages};
use http::StatusCode;
use serde_json::{Value, json};

use crate::access::CallerRights;
use crate::context::RequestContext;
use crate::error::DockerError;
use crate::mirror::ClusterSnapshot;
use crate::reply::{self, Reply};
use crate::route::routes;
use crate::system::go_arch;

routes! {
    GET "/images/json" Discover => list;
    GET "/images/{}/json" Discover => inspect;
}

/// Go's zero time in Unix seconds. Docker's CLI displays no age for it.
const GO_ZERO_TIME: i64 = -62_135_596_800;

#[derive(Debug, Default)]
pub struct ClusterImage {
    digest: String,
    pub size_bytes: u64,
    /// Repository names in Docker's short form, such as `nginx` for `docker.io/library/nginx`. `tags` uses the same
    /// form.
    repositories: BTreeSet<String>,
    tags: BTreeSet<String>,
    /// ID of one node that has the image.
    node_id: String,
}

/// Returns the images on the nodes whose containers the caller may see. Nodes that do not respond are skipped.
pub async fn visible_images(ctx: &RequestContext) -> Result<Vec<ClusterImage>, DockerError> {
    let Some(node) = ctx.rights.scoped_node() else {
        return Ok(merge_by_digest(ctx.engine.list_cache.images().await?.iter()));
    };
    let request = ListImagesRequest { node: node.to_owned() };
    Ok(merge_by_digest(ctx.control.list_images(request).await?.nodes.iter()))
}

/// Counts the containers that the caller may see, by image digest.
pub fn container_counts<'a>(
    objects: &'a ClusterSnapshot,
    rights: &CallerRights,
) -> BTreeMap<&'a str, usize> {
    let started = objects.visible_tasks(rights).filter(|task| task.started_at_ms > 0);
    let specs = started.filter_map(|task| objects.task_spec_at(&task.service_id, task.revision));
    let mut counts = BTreeMap::new();
    for container in specs.filter_map(|spec| spec.container.as_ref()) {
        let digest_in_name = container.image.split_once('@').map(|(_, digest)| digest);
        let pinned = container.options.as_ref().and_then(|options| options.image_digest.as_deref());
        if let Some(digest) = digest_in_name.or(pinned) {
            *counts.entry(digest).or_default() += 1;
        }
    }
    counts
}

fn merge_by_digest<'a>(nodes: impl Iterator<Item = &'a NodeImages>) -> Vec<ClusterImage> {
    let mut images: BTreeMap<&str, ClusterImage> = BTreeMap::new();
    for (node, stored) in nodes.flat_map(|node| node.images.iter().map(move |entry| (node, entry)))
    {
        let image = images.entry(&stored.digest).or_insert_with(|| ClusterImage {
            digest: stored.digest.clone(),
            size_bytes: stored.size_bytes,
            node_id: node.node_id.clone(),
            ..ClusterImage::default()
        });
        if let Ok(name) = image_name::parse(&stored.name) {
            image.repositories.insert(repository(&name));
            image.tags.extend(tagged_name(&name));
        }
    }
    images.into_values().collect()
}

fn repository(name: &ImageName) -> String {
    if name.registry != DEFAULT_REGISTRY {
        return format!("{}/{}", name.registry, name.repository);
    }
    let official = name.repository.strip_prefix(OFFICIAL_PREFIX).filter(|rest| !rest.contains('/'));
    official.unwrap_or(&name.repository).to_owned()
}

fn tagged_name(name: &ImageName) -> Option<String> {
    Some(format!("{}:{}", repository(name), name.tag.as_ref()?))
}

/// Finds an image by name, then by ID prefix.
fn find<'a>(images: &'a [ClusterImage], query: &str) -> Option<&'a ClusterImage> {
    let by_name = image_name::parse(query).ok().and_then(|name| {
        images.iter().find(|image| match &name.digest {
            Some(digest) => image.digest == *digest,
            None => tagged_name(&name).is_some_and(|tag| image.tags.contains(&tag)),
        })
    });
    let id = format!("sha256:{}", query.strip_prefix("sha256:").unwrap_or(query));
    let mut by_id = images.iter().filter(|image| image.digest.starts_with(&id));
    by_name.or(by_id.next().filter(|_| by_id.next().is_none()))
}

/// Matches `name` against a pattern in which `*` stands for any characters except a slash.
fn glob_matches(pattern: &str, name: &str) -> bool {
    let segment_matches = |(pattern, segment): (&str, &str)| {
        let Some((first, pattern)) = pattern.split_once('*') else { return pattern == segment };
        let (middle, last) = pattern.rsplit_once('*').unwrap_or(("", pattern));
        let rest = segment.strip_prefix(first).and_then(|rest| rest.strip_suffix(last));
        let match_middle = |rest: Option<&str>| {
            let mut pieces = middle.split('*');
            pieces.try_fold(rest?, |rest, piece| Some(rest.split_once(piece)?.1)).map(drop)
        };
        match_middle(rest).is_some()
    };
    pattern.split('/').count() == name.split('/').count()
        && pattern.split('/').zip(name.split('/')).all(segment_matches)
}

impl ClusterImage {
    fn repo_digests(&self) -> Value {
        self.repositories.iter().map(|name| format!("{name}@{}", self.digest)).collect()
    }

    pub fn to_summary_json(&self, container_counts: &BTreeMap<&str, usize>) -> Value {
        json!({
            "Id": self.digest,
            "ParentId": "",
            "RepoTags": self.tags,
            "RepoDigests": self.repo_digests(),
            "Created": GO_ZERO_TIME,
            "Size": self.size_bytes,
            "VirtualSize": self.size_bytes,
            "SharedSize": 0,
            "Labels": {},
            "Containers": container_counts.get(self.digest.as_str()).copied().unwrap_or(0),
        })
    }
}

async fn list(ctx: RequestContext) -> Result<Reply, DockerError> {
    let filters = ctx.filters(&["dangling", "reference"])?;
    // Clients before API 1.25 send the `reference` filter as the parameter `filter`.
    let (dangling, legacy_filter) = (filters.bool_value("dangling")?, ctx.query_param("filter"));
    let (images, objects) = (visible_images(&ctx).await?, ctx.objects().await?);
    let images = images.iter().filter(|image| {
        let matches_reference = |pattern: &str| {
            image.tags.iter().chain(&image.repositories).any(|name| glob_matches(pattern, name))
        };
        filters.matches_any("reference", matches_reference)
            && legacy_filter.as_deref().is_none_or(matches_reference)
            && dangling.is_none_or(|expected| expected == image.tags.is_empty())
    });
    let counts = container_counts(&objects, &ctx.rights);
    Ok(reply::list(images.map(|image| image.to_summary_json(&counts))))
}

async fn inspect(ctx: RequestContext) -> Result<Reply, DockerError> {
    let (images, objects) = (visible_images(&ctx).await?, ctx.objects().await?);
    let image = find(&images, &ctx.name).ok_or_else(|| {
        DockerError::new(StatusCode::NOT_FOUND, format!("No such image: {}", ctx.name))
    })?;
    let node_description =
        objects.workers.get(&image.node_id).and_then(|worker| worker.description.as_ref());
    // Workers look up an image by its digest and ignore the name.
    let request = InspectImageRequest {
        node: image.node_id.clone(),
        image: format!("image@{}", image.digest),
    };
    let response = ctx.control.inspect_image(request).await;
    let config = response.ok().and_then(|response| response.config).unwrap_or_default();
    let ports: BTreeMap<_, _> = config.exposed_ports.iter().map(|port| (port, json!({}))).collect();
    Ok(reply::ok(json!({
        "Id": image.digest,
        "RepoTags": image.tags,
        "RepoDigests": image.repo_digests(),
        "Parent": "",
        "Comment": "",
        "Author": "",
        "Created": crate::time::format_time(0),
        "Config": {
            "Entrypoint": config.entrypoint,
            "Cmd": config.cmd,
            "Env": config.env.iter().map(|variable| ctx.rights.redact_variable(variable)).collect::<Vec<_>>(),
            "User": config.user,
            "WorkingDir": config.working_dir,
            "ExposedPorts": ports,
            "Labels": config.labels,
        },
        "Architecture": node_description.map_or("", |description| go_arch(&description.arch)),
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
    fn images_with_same_digest_are_merged() {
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
        let images = merge_by_digest(nodes.iter());
        assert_eq!(json!(images[0].tags), json!(["me/web:2", "web:latest"]));
        let find_digest = |query: &str| find(&images, query).map(|image| image.digest.clone());
        for query in ["web", "docker.io/me/web:2", "aaa", &format!("web:9@{}", digest("a"))] {
            assert_eq!(find_digest(query), Some(digest("a")), "{query}");
        }
        assert_eq!(["web:2", "sha256:"].map(find_digest), [None, None]);
    }

    #[test]
    fn wildcard_does_not_match_slash() {
        assert!(
            glob_matches("w*b:*", "web:1")
                && glob_matches("*/*e*", "me/web")
                && glob_matches("web", "web")
        );
        assert!(
            !glob_matches("*", "me/web")
                && !glob_matches("ab*ba", "aba")
                && !glob_matches("w*x*b", "web")
        );
    }
}
