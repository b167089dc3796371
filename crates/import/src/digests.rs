//! Finds the registry digest of a local Docker image.
//!
//! Docker's classic image store records a digest only for images that were pulled or pushed. With the containerd image
//! store, the default since Docker 29, every image has a digest, which equals its ID.

use serde_json::Value;

use crate::engine::{DockerReader, percent_encode};
use crate::fields::{json_array, json_str};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepoDigest<'a> {
    /// Docker has recorded that the registry has the image.
    Published(&'a str),
    /// The image may have been built or loaded locally, so the registry must confirm the digest.
    Unconfirmed(&'a str),
}

/// Returns the image's digest in the repository that `name` refers to. `image` is the response to `GET
/// /images/NAME/json`.
pub fn repo_digest<'a>(name: &str, image: &'a Value) -> Option<RepoDigest<'a>> {
    let is_same_repo = |other: &str| repository(other) == repository(name);
    let repo_digests = json_array(&image["RepoDigests"])
        .iter()
        .filter_map(|entry| json_str(entry).split_once('@'));
    let digests: Vec<&str> =
        repo_digests.filter(|(other, _)| is_same_repo(other)).map(|(_, digest)| digest).collect();
    // A digest that differs from the image ID was recorded by a pull or a push.
    if let Some(digest) = digests.iter().copied().find(|digest| image["Id"] != *digest) {
        return Some(RepoDigest::Published(digest));
    }
    let digest = digests.first().copied()?;
    // From API version 1.53 on, Docker reports the repositories that an image was pulled from.
    let mut pulls = json_array(&image["Identity"]["Pull"]).iter();
    Some(if pulls.any(|pull| is_same_repo(json_str(&pull["Repository"]))) {
        RepoDigest::Published(digest)
    } else {
        RepoDigest::Unconfirmed(digest)
    })
}

/// Whether Docker finds this digest in the registry without a login. Returns false if the request fails.
pub async fn is_in_public_registry(docker: &DockerReader, name: &str, digest: &str) -> bool {
    let path = format!("/distribution/{}/json", percent_encode(&format!("{name}@{digest}")));
    docker.get(&path).await.is_ok_and(|response| response["Descriptor"]["digest"] == digest)
}

/// Strips the tag, and the prefixes that Docker omits for Docker Hub.
fn repository(name: &str) -> &str {
    let untagged = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
    let repository = untagged.map_or(name, |(repository, _)| repository);
    let short = repository.trim_start_matches("index.docker.io/").trim_start_matches("docker.io/");
    short.trim_start_matches("library/")
}
