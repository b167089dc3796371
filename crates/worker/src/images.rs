//! The images of this node: which one a container needs, fetching it, explaining why that failed, and which
//! images must be kept.

mod room;
pub mod socket;
mod stored;

use std::time::Duration;

use cluster_daemon::chain;
use cluster_image::{Keep, Reference};
use cluster_model::spec::ContainerSpec;
use cluster_model::task::FailureReason;
use cluster_pb::dispatcher::v1 as pb;
use tokio::sync::watch;

use crate::node::Images;
use crate::node::data_dir::DataDir;

pub use room::{KeptByServices, in_use, keep_room};
pub use stored::{Logins, StoredImages};

/// Attempts to get an image before it is given up here.
const FETCH_ATTEMPTS: u32 = 4;
/// After the first attempt; each further pause is twice as long.
const FETCH_PAUSE: Duration = Duration::from_millis(500);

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

/// Holds an explanation for the user, which names the image as the service does.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct PullError(String);

/// Fetches an image before its task is assigned. Managers add its digest to the name if they know it.
pub async fn fetch(images: &dyn Images, image: &str) -> Result<(), PullError> {
    let (name, digest) = match image.split_once('@') {
        Some((name, digest)) => (name, Some(digest.to_owned())),
        None => (image, None),
    };
    let mut container = ContainerSpec { image: name.to_owned(), ..ContainerSpec::default() };
    container.options.image_digest = digest;
    let reference = wanted(&container).map_err(|error| PullError(chain(&error)))?;
    let mut attempts = Attempts::default();
    loop {
        let fetched = images.ensure(&reference, watch::Sender::default()).await;
        let Err(error) = fetched else { return Ok(()) };
        let here = loaded_here(images, &container);
        let why = why_not_fetched(&container, here, &error);
        let Some(pause) = attempts.next_after(&error) else { return Err(PullError(why)) };
        tokio::time::sleep(pause).await;
    }
}

/// Why an image cannot be had, in few words: the reader knows which image and registry are meant.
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

/// Classifies a failed pull. `here` is the digest that an archive brought to this node under the image's name.
pub fn pull_failure(container: &ContainerSpec, here: Option<&String>) -> FailureReason {
    match (container.options.image_digest.as_ref(), here) {
        (Some(pinned), Some(here)) if pinned != here => FailureReason::ImageMismatch,
        _ => FailureReason::PullFailed,
    }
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

/// What containers here and kept revisions need.
pub async fn keep(data: &DataDir, kept: &pb::KeptImages) -> Keep {
    let in_use = in_use(data).await;
    with_kept(in_use, kept)
}

/// An image that was loaded by hand has a name without the digest that revisions were given.
fn with_kept(mut needed: Keep, kept: &pb::KeptImages) -> Keep {
    let images = kept.images.iter().filter_map(|image| image.parse::<Reference>().ok());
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
}
