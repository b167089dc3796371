//! What helps a task whose image did not come. Workers name the registry that they asked; an image that was loaded from an
//! archive has none, and is missing on workers that were away then.

use std::collections::BTreeSet;
use std::time::Duration;

use cluster_client::Client;
use cluster_input::image_name;
use cluster_model::task::{Conditions, FailureReason, StatusReason};
use cluster_pb::control::v1::{ListImagesRequest, NodeImages};
use cluster_pb::types::v1::Task;
use cluster_wire::conditions;

/// Nobody waits longer for what may help.
const PATIENCE: Duration = Duration::from_secs(5);

/// Whether its worker asked a registry in vain.
pub fn lacks_image(task: &Task) -> bool {
    let Conditions { reason, failure, .. } = conditions::of_task(task);
    let has_failed =
        matches!(failure, Some(FailureReason::PullFailed | FailureReason::ImageMismatch));
    task.started_at_ms == 0 && (has_failed || reason == Some(StatusReason::PullFailed))
}

pub async fn advice(task: &Task, client: &mut Client) -> String {
    let asked = client.list_images(ListImagesRequest::default());
    let nodes = tokio::time::timeout(PATIENCE, asked).await;
    let nodes = nodes.ok().and_then(Result::ok).map(|answer| answer.nodes).unwrap_or_default();
    advice_beside(task, &nodes)
}

fn advice_beside(task: &Task, nodes: &[NodeImages]) -> String {
    let (image, node) = (&task.image, &task.node_name);
    let contents = |node: &NodeImages| -> BTreeSet<String> {
        let named = node.images.iter().filter(|one| is_same(&one.name, image));
        named.map(|one| one.digest.clone()).collect()
    };
    let here = nodes.iter().find(|one| one.node_name == *node).map(contents).unwrap_or_default();
    let other = nodes.iter().find(|other| !contents(other).is_subset(&here));
    match other.map(|other| other.node_name.as_str()) {
        Some(other) if conditions::of_task(task).failure == Some(FailureReason::ImageMismatch) => {
            format!(
                "{image} is another image on {node} than on {other}: load the archive of {other} on {node}, too, with \
             `clusterctl image load --node {node}`"
            )
        }
        Some(other) if here.is_empty() && !node.is_empty() => format!(
            "image {image} is on {other}, and not on {node}: if it was loaded and not pulled, `clusterctl image load \
             --node {node} {image}` brings it there, too"
        ),
        _ => format!(
            "`clusterctl image load {image}` brings the image to the workers without a registry, from this machine's \
             Docker or Podman"
        ),
    }
}

/// Each may be written in full, or with the digest that the tag led to.
fn is_same(one: &str, other: &str) -> bool {
    let parts = |name: &str| {
        let name = image_name::parse(name).ok()?;
        Some((name.registry, name.repository, name.tag))
    };
    parts(one).is_some_and(|one| Some(one) == parts(other))
}

#[cfg(test)]
mod tests {
    use cluster_pb::control::v1::StoredImage;

    use super::*;

    #[test]
    fn who_missed_an_archive_is_told_to_load_it() {
        let with = |name: &str, image: &str, digest: &str| NodeImages {
            node_name: name.into(),
            images: vec![StoredImage {
                name: image.into(),
                digest: digest.into(),
                ..Default::default()
            }],
            ..Default::default()
        };
        let node = |name: &str, image: &str| with(name, image, "sha256:a");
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
        let advice = advice_beside(&task, &nodes);
        assert!(advice.contains("is on w1, and not on w2"), "{advice}");
        assert!(
            advice.contains("`clusterctl image load --node w2 docker.io/library/app:1`"),
            "{advice}"
        );
        let advice = advice_beside(&task, &nodes[1..]);
        assert!(advice.starts_with("`clusterctl image load docker.io/"), "{advice}");
        // What a registry moved the name to did not come, and no archive helps.
        let nodes = [node("w1", "app:1"), with("w2", "app:1", "sha256:b"), node("w3", "app:1")];
        let advice = advice_beside(&task, &nodes);
        assert!(!advice.contains("archive"), "{advice}");
        // Another archive brought the name there.
        let error = "app:1 is another image on this node than the service's".into();
        let advice = advice_beside(&Task { error, ..task }, &nodes);
        assert!(advice.contains("app:1 is another image on w2 than on w1"), "{advice}");
        assert!(advice.ends_with("`clusterctl image load --node w2`"), "{advice}");
    }
}
