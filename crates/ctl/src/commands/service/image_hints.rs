//! Hints for a task whose image could not be pulled. A worker's error names the registry that it queried, which is
//! misleading if the image was loaded from an archive: such an image is in no registry, and is missing on workers that
//! were offline during the load.

use std::collections::BTreeSet;
use std::time::Duration;

use cluster_client::Client;
use cluster_input::image_name;
use cluster_model::task::{FailureReason, StatusConditions, StatusReason};
use cluster_pb::control::v1::{ListImagesRequest, NodeImages};
use cluster_pb::types::v1::Task;
use cluster_wire::conditions;

/// Timeout for listing the nodes' images, which only improves the hint.
const LIST_IMAGES_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns whether the task has not started because its image pull failed or the node has a different image.
pub fn lacks_image(task: &Task) -> bool {
    let StatusConditions { reason, failure, .. } = conditions::from_task(task);
    let has_failed =
        matches!(failure, Some(FailureReason::PullFailed | FailureReason::ImageMismatch));
    task.started_at_ms == 0 && (has_failed || reason == Some(StatusReason::PullFailed))
}

pub async fn image_hint(task: &Task, client: &mut Client) -> String {
    let request = client.list_images(ListImagesRequest::default());
    let result = tokio::time::timeout(LIST_IMAGES_TIMEOUT, request).await;
    let nodes = result.ok().and_then(Result::ok).map(|response| response.nodes).unwrap_or_default();
    hint_from_node_images(task, &nodes)
}

fn hint_from_node_images(task: &Task, nodes: &[NodeImages]) -> String {
    let (image, node) = (&task.image, &task.node_name);
    let digests = |node: &NodeImages| -> BTreeSet<String> {
        let matching = node.images.iter().filter(|stored| is_same_image(&stored.name, image));
        matching.map(|stored| stored.digest.clone()).collect()
    };
    let local_digests =
        nodes.iter().find(|entry| entry.node_name == *node).map(digests).unwrap_or_default();
    let other = nodes.iter().find(|other| !digests(other).is_subset(&local_digests));
    match other.map(|other| other.node_name.as_str()) {
        Some(other)
            if conditions::from_task(task).failure == Some(FailureReason::ImageMismatch) =>
        {
            format!(
                "{image} is another image on {node} than on {other}: load the archive of {other} on {node}, too, with \
             `clusterctl image load --node {node}`"
            )
        }
        Some(other) if local_digests.is_empty() && !node.is_empty() => format!(
            "image {image} is on {other}, and not on {node}: if it was loaded and not pulled, `clusterctl image load \
             --node {node} {image}` brings it there, too"
        ),
        _ => format!(
            "`clusterctl image load {image}` brings the image to the workers without a registry, from this machine's \
             Docker or Podman"
        ),
    }
}

/// Returns whether two references name the same image. Either may be fully qualified, or include the tag's resolved
/// digest.
fn is_same_image(left: &str, right: &str) -> bool {
    let parts = |name: &str| {
        let name = image_name::parse(name).ok()?;
        Some((name.registry, name.repository, name.tag))
    };
    parts(left).is_some_and(|left| Some(left) == parts(right))
}

#[cfg(test)]
mod tests {
    use cluster_pb::control::v1::StoredImage;

    use super::*;

    #[test]
    fn hint_suggests_loading_a_missing_image() {
        let node_with_digest = |name: &str, image: &str, digest: &str| NodeImages {
            node_name: name.into(),
            images: vec![StoredImage {
                name: image.into(),
                digest: digest.into(),
                ..Default::default()
            }],
            ..Default::default()
        };
        let node = |name: &str, image: &str| node_with_digest(name, image, "sha256:a");
        let task = Task {
            image: "docker.io/library/app:1".into(),
            node_name: "w2".into(),
            error: "registry `docker.io` refuses access to `app:1`".into(),
            ..Default::default()
        };
        assert!(lacks_image(&task));
        let error = "the name `r.io` cannot be resolved; image app:1 cannot be pulled".into();
        assert!(lacks_image(&Task { error, ..task.clone() }));
        assert!(!lacks_image(&Task { started_at_ms: 1, ..task.clone() }));
        let nodes = [node("w1", "app:1"), node("w2", "app:2")];
        let hint = hint_from_node_images(&task, &nodes);
        assert!(hint.contains("is on w1, and not on w2"), "{hint}");
        assert!(
            hint.contains("`clusterctl image load --node w2 docker.io/library/app:1`"),
            "{hint}"
        );
        let hint = hint_from_node_images(&task, &nodes[1..]);
        assert!(hint.starts_with("`clusterctl image load docker.io/"), "{hint}");
        // The tag moved in the registry and the pull failed, so loading an archive does not help.
        let nodes =
            [node("w1", "app:1"), node_with_digest("w2", "app:1", "sha256:b"), node("w3", "app:1")];
        let hint = hint_from_node_images(&task, &nodes);
        assert!(!hint.contains("archive"), "{hint}");
        // The node loaded a different image with the same name from another archive.
        let error = "app:1 is another image on this node than the service's".into();
        let hint = hint_from_node_images(&Task { error, ..task }, &nodes);
        assert!(hint.contains("app:1 is another image on w2 than on w1"), "{hint}");
        assert!(hint.ends_with("`clusterctl image load --node w2`"), "{hint}");
    }
}
