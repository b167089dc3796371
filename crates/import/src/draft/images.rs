//! Chooses the image reference for the Compose file, and records whether the cluster can pull the image.

use serde_json::Value;

use super::DraftWriter;
use crate::digests::{RepoDigest, repo_digest};
use crate::fields::{json_array, json_str};
use crate::{DockerImage, Severity};

/// Adds an image to the application. `image` is its inspect response, or `Null` if the local daemon does not have it.
pub fn add_image(writer: &mut DraftWriter<'_>, name: &str, image: &Value) {
    if writer.application.images.iter().any(|known| known.name == name) {
        return;
    }
    let is_in_registry = name.contains('@') || repo_digest(name, image).is_some();
    let id = image["Id"].as_str().map(str::to_owned);
    if !is_in_registry && id.is_none() {
        let text = format!(
            "has no digest, and {} does not have it; if no registry has it either, load it with \
             `clusterctl image load`",
            writer.docker.hostname()
        );
        writer.report(Severity::Note, &["image"], text);
    }
    let is_new_registry = |host: &&str| {
        let is_from_host =
            |known: &DockerImage| known.is_in_registry && registry_host(&known.name) == Some(host);
        is_in_registry && !writer.application.images.iter().any(is_from_host)
    };
    if let Some(host) = registry_host(name).filter(is_new_registry) {
        let text = format!(
            "Docker does not give out logins; if {host} needs one, run `clusterctl registry login {host}`"
        );
        writer.report(Severity::Note, &["image"], text);
    }
    writer.application.images.push(DockerImage { name: name.to_owned(), id, is_in_registry });
}

/// Returns a reference to the exact image that a container runs. The tag in `name` may point to a newer image by now.
pub fn pin_container_image(writer: &mut DraftWriter<'_>, name: &str, image: &Value) -> String {
    let id = json_str(&image["Id"]);
    let is_image_id = |name: &str| {
        id.trim_start_matches("sha256:").starts_with(name.trim_start_matches("sha256:"))
    };
    let name = match json_array(&image["RepoTags"]).first() {
        Some(tag) if is_image_id(name) => json_str(tag),
        _ => name,
    };
    let pinned = match published_digest(name, image) {
        Some(digest) if !name.contains('@') => format!("{name}@{digest}"),
        _ => name.to_owned(),
    };
    let is_tagged = json_array(&image["RepoTags"]).iter().any(|tag| tag == name);
    if !is_tagged && writer.docker.image(name)["Id"] != id {
        let text = format!("{name} is no longer the image that the container runs");
        match pinned.contains('@') {
            true => writer.report(Severity::Note, &["image"], text),
            // The migration would use the newer image, which may upgrade the data to a format that the old image cannot
            // read.
            false if writer.docker.image(name).is_object() => {
                let text = format!(
                    "{text}, and `--go` takes the later one; `docker tag {id} {name}` keeps this one"
                );
                writer.report(Severity::ActionRequired, &["image"], text);
            }
            false => writer.report(Severity::Difference, &["image"], text),
        }
    } else if is_image_id(name) {
        let text = format!("the image has no name; give it one with `docker tag {name} NAME`");
        writer.report_generated_only(Severity::ActionRequired, &["image"], text);
    }
    add_image(writer, &pinned, image);
    pinned
}

/// Returns the image's digest if Docker has recorded that the registry has it.
fn published_digest<'a>(name: &str, image: &'a Value) -> Option<&'a str> {
    match repo_digest(name, image)? {
        RepoDigest::Published(digest) => Some(digest),
        RepoDigest::Unconfirmed(_) => None,
    }
}

/// Returns the registry host of an image reference, or `None` for Docker Hub.
fn registry_host(name: &str) -> Option<&str> {
    let (host, _) = name.split_once('/')?;
    (host.contains(['.', ':']) && host != "docker.io").then_some(host)
}
