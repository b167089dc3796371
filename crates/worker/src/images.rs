//! This node's images: resolves the reference that a container needs, pulls the image, explains pull failures, and
//! determines which images garbage collection must keep.

pub mod backup;
mod gc;
mod peers;
pub mod socket;
mod stored;

use std::time::Duration;

use cluster_daemon::error_chain;
use cluster_image::{ImageReference, KeepSet};
use cluster_model::spec::ContainerSpec;
use cluster_model::task::FailureReason;
use cluster_pb::dispatcher::v1 as pb;
use tokio::sync::watch;

use crate::node::ImageProvider;
use crate::node::data_dir::DataDir;

pub use gc::{RevisionImages, has_room_for_spare, images_in_use, run_image_gc};
pub use peers::ManagerPeerFinder;
pub use stored::{RegistryLogins, StoredImages};

/// Maximum number of attempts to pull an image on this node.
const PULL_ATTEMPTS: u32 = 4;
/// Delay after the first failed attempt. Each further delay is twice as long.
const INITIAL_PULL_DELAY: Duration = Duration::from_millis(500);

/// Returns the image reference of a container, with the digest that the managers pinned, if any.
pub fn pinned_reference(
    container: &ContainerSpec,
) -> Result<ImageReference, cluster_image::ImageError> {
    match &container.options.image_digest {
        Some(digest) if !container.image.contains('@') => {
            format!("{}@{digest}", container.image).parse()
        }
        _ => container.image.parse(),
    }
}

/// The retry policy for pulls: a limited number of attempts with exponential back-off.
pub struct PullBackoff {
    remaining: u32,
    delay: Duration,
}

impl Default for PullBackoff {
    fn default() -> Self {
        Self { remaining: PULL_ATTEMPTS, delay: INITIAL_PULL_DELAY }
    }
}

impl PullBackoff {
    /// Returns the delay before the next attempt, or `None` to give up. The managers may then try another node.
    pub fn next_delay(&mut self, error: &cluster_image::ImageError) -> Option<Duration> {
        self.remaining = self.remaining.saturating_sub(1);
        let delay = self.delay;
        self.delay *= 2;
        (self.remaining > 0 && !error.is_permanent()).then_some(delay)
    }
}

/// A pull failure with an explanation for the user, which names the image as the service's spec does.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct PullError(String);

/// Pulls an image before its task is assigned. Managers append the digest to the name if they know it.
pub async fn pre_pull(images: &dyn ImageProvider, image: &str) -> Result<(), PullError> {
    let (name, digest) = match image.split_once('@') {
        Some((name, digest)) => (name, Some(digest.to_owned())),
        None => (image, None),
    };
    let mut container = ContainerSpec { image: name.to_owned(), ..ContainerSpec::default() };
    container.options.image_digest = digest;
    let reference = pinned_reference(&container).map_err(|error| PullError(error_chain(&error)))?;
    let mut backoff = PullBackoff::default();
    loop {
        let fetched = images.ensure(&reference, watch::Sender::default()).await;
        let Err(error) = fetched else { return Ok(()) };
        let local_digest = loaded_digest(images, &container);
        let message = explain_pull_failure(&container, local_digest, &error);
        let Some(delay) = backoff.next_delay(&error) else { return Err(PullError(message)) };
        tokio::time::sleep(delay).await;
    }
}

/// Returns a short reason for a failed pull, for readers who already know the image and the registry.
pub fn short_pull_error(error: &cluster_image::ImageError) -> String {
    match error {
        cluster_image::ImageError::RegistryUnreachable { reason, .. } => {
            // Strip the errno, which does not help users.
            reason.split(" (os error").next().unwrap_or(reason).to_owned()
        }
        error => error_chain(error),
    }
}

/// Returns the digest of the image that was loaded from an archive under the container's image name. It may differ from
/// the digest that the service pins.
pub fn loaded_digest(images: &dyn ImageProvider, container: &ContainerSpec) -> Option<String> {
    let loaded = images.store_access()?.store.loaded_image(&container.image.parse().ok()?)?;
    Some(loaded.digest.to_string())
}

/// Classifies a failed pull. `local_digest` identifies the image that was loaded on this node under the same name.
pub fn classify_pull_failure(
    container: &ContainerSpec,
    local_digest: Option<&String>,
    error: &cluster_image::ImageError,
) -> Option<FailureReason> {
    match (container.options.image_digest.as_ref(), local_digest) {
        // The image was found but is for another platform, so loading it from an archive would not help.
        _ if matches!(error, cluster_image::ImageError::WrongPlatform { .. }) => None,
        (Some(pinned), Some(local)) if pinned != local => Some(FailureReason::ImageMismatch),
        _ => Some(FailureReason::PullFailed),
    }
}

/// Returns the message for the user about a failed pull. The message starts with the cause, because task lists truncate
/// it, and names the image as the user did.
///
/// The managers may have pinned the digest of an archive that was loaded on another node, and that no registry has.
/// `local_digest` is the digest of the image that was loaded on this node under the same name.
pub fn explain_pull_failure(
    container: &ContainerSpec,
    local_digest: Option<String>,
    error: &cluster_image::ImageError,
) -> String {
    let (image, pinned) = (&container.image, container.options.image_digest.as_ref());
    let is_pinned = pinned.is_some();
    let local_state = match local_digest.filter(|local| pinned != Some(local)) {
        Some(_) => "is another image on this node than the service's",
        None => "was not loaded on this node",
    };
    let not_loaded = |registry: &str, response: &str| {
        format!(
            "{image} {local_state}, and registry `{registry}` {response}: load it with `clusterctl image load`, or check its \
             name"
        )
    };
    match error {
        cluster_image::ImageError::NotInRegistry { registry, .. } if is_pinned => {
            not_loaded(registry, "does not have it")
        }
        cluster_image::ImageError::Unauthorized { registry, source, .. } if is_pinned => {
            let detail = source.as_ref().map(|detail| format!(": {detail}")).unwrap_or_default();
            let message = not_loaded(registry, "refuses it");
            format!("{message} and the login with `clusterctl registry login`{detail}")
        }
        error => {
            let reason = short_pull_error(error);
            match reason.contains(image) {
                true => reason,
                false if is_pinned => {
                    format!("{reason}; image {image} {local_state} and cannot be pulled")
                }
                false => format!("{reason}; image {image} cannot be pulled"),
            }
        }
    }
}

/// Returns the images to keep: the ones that this node's containers use, and the ones that the managers list for
/// retained service revisions.
pub async fn images_to_keep(data: &DataDir, revision_images: &pb::KeptImages) -> KeepSet {
    let used = images_in_use(data).await;
    with_revision_images(used, revision_images)
}

/// Adds the images of retained revisions, both by reference and by digest: the name of a manually loaded image lacks
/// the digest that the revisions pin.
fn with_revision_images(mut needed: KeepSet, revision_images: &pb::KeptImages) -> KeepSet {
    let images =
        revision_images.images.iter().filter_map(|image| image.parse::<ImageReference>().ok());
    needed.references.extend(images);
    needed.digests.extend(needed.references.iter().filter_map(|image| image.digest().cloned()));
    needed
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::Arc;

    use super::*;

    #[test]
    fn pinned_digest_is_added_to_the_reference() {
        let digest = format!("sha256:{}", "ab".repeat(32));
        let mut container = ContainerSpec { image: "web:1".into(), ..Default::default() };
        assert_eq!(pinned_reference(&container).unwrap().digest(), None);
        container.options.image_digest = Some(digest.clone());
        let pinned = pinned_reference(&container).unwrap();
        assert_eq!(pinned.digest().map(ToString::to_string), Some(digest));
        assert_eq!(pinned.tag(), Some("1"));
    }

    #[test]
    fn unreachable_registry_reason_omits_errno() {
        let error = cluster_image::ImageError::RegistryUnreachable {
            reference: "r.example/app:1".into(),
            registry: "r.example".into(),
            reason: "connecting to `r.example`: Connection refused (os error 111)".into(),
        };
        assert_eq!(short_pull_error(&error), "connecting to `r.example`: Connection refused");
    }

    #[test]
    fn missing_loaded_image_is_explained() {
        let mut container = ContainerSpec { image: "app:1".into(), ..Default::default() };
        let (reference, registry) = ("docker.io/library/app:1".to_owned(), "docker.io".to_owned());
        let cause: cluster_image::error::SharedCause =
            Arc::new(io::Error::other("it answered 401"));
        let refused = cluster_image::ImageError::Unauthorized {
            reference: reference.clone(),
            registry: registry.clone(),
            source: Some(cause),
        };
        let missing = cluster_image::ImageError::NotInRegistry { reference, registry };
        let explain = |container: &ContainerSpec, local_digest: Option<&str>, error| {
            explain_pull_failure(container, local_digest.map(str::to_owned), error)
        };
        assert!(explain(&container, None, &missing).starts_with("registry `docker.io` has no"));
        container.options.image_digest = Some(format!("sha256:{}", "ab".repeat(32)));
        for error in [&refused, &missing] {
            let other = explain(&container, Some("sha256:00"), error);
            assert!(other.starts_with("app:1 is another image on this node than the"), "{other}");
            let message = explain(&container, None, error);
            assert!(message.starts_with("app:1 was not loaded on this node, and"), "{message}");
            assert!(message.contains("`clusterctl image load`"), "{message}");
        }
        assert!(explain(&container, None, &refused).ends_with(": it answered 401"));
    }

    #[test]
    fn image_pinned_by_revision_is_kept_by_digest() {
        let digest = format!("sha256:{}", "ab".repeat(32));
        let revision_images =
            pb::KeptImages { images: vec![format!("web:1@{digest}"), "db:2".into()] };
        let needed = with_revision_images(KeepSet::default(), &revision_images);
        assert_eq!(needed.references.len(), 2);
        assert!(needed.digests.contains(&digest.parse().unwrap()));
    }
}
