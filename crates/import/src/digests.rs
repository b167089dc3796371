//! Finds the digest under which a registry has one of Docker's images.
//!
//! Docker's classic store records a digest only for images that were pulled or pushed. With containerd's store, the
//! default since Docker 29, every image has one, which equals its id.

use serde_json::Value;

use crate::engine::{Reader, escaped};
use crate::fields::{items, text};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepoDigest<'a> {
    /// Docker has recorded that the registry has the image.
    Published(&'a str),
    /// The image may have been built or loaded locally, so the registry must confirm the digest.
    Unconfirmed(&'a str),
}

/// Returns the image's digest in the repository that `name` means. `image` is the answer to `GET /images/NAME/json`.
pub fn repo_digest<'a>(name: &str, image: &'a Value) -> Option<RepoDigest<'a>> {
    let is_same = |other: &str| repository(other) == repository(name);
    let known = items(&image["RepoDigests"]).iter().filter_map(|one| text(one).split_once('@'));
    let digests: Vec<&str> =
        known.filter(|(other, _)| is_same(other)).map(|(_, digest)| digest).collect();
    if let Some(digest) = digests.iter().copied().find(|digest| image["Id"] != *digest) {
        return Some(RepoDigest::Published(digest));
    }
    let digest = digests.first().copied()?;
    // Docker reports this from API version 1.53 on.
    let mut pulls = items(&image["Identity"]["Pull"]).iter();
    Some(match pulls.any(|pull| is_same(text(&pull["Repository"]))) {
        true => RepoDigest::Published(digest),
        false => RepoDigest::Unconfirmed(digest),
    })
}

/// Whether Docker finds this digest in the registry without a login. Returns false if the request fails.
pub async fn is_public(docker: &Reader, name: &str, digest: &str) -> bool {
    let path = format!("/distribution/{}/json", escaped(&format!("{name}@{digest}")));
    docker.get(&path).await.is_ok_and(|found| found["Descriptor"]["digest"] == digest)
}

/// Strips the tag, and the prefixes that Docker omits for Docker Hub.
fn repository(name: &str) -> &str {
    let untagged = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
    let repository = untagged.map_or(name, |(repository, _)| repository);
    let short = repository.trim_start_matches("index.docker.io/").trim_start_matches("docker.io/");
    short.trim_start_matches("library/")
}
