//! Which image a file names, and where the cluster can get it.

use serde_json::Value;

use super::Writer;
use crate::digests::{RepoDigest, repo_digest};
use crate::fields::{items, text};
use crate::{Image, Weight};

/// `image` is what this machine has of it.
pub fn add(writer: &mut Writer<'_>, name: &str, image: &Value) {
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
        writer.remark(Weight::Note, &["image"], text);
    }
    let is_first_of = |host: &&str| {
        let of_host = |known: &Image| known.is_in_registry && registry(&known.name) == Some(host);
        is_in_registry && !writer.application.images.iter().any(of_host)
    };
    if let Some(host) = registry(name).filter(is_first_of) {
        let text = format!(
            "Docker does not give out logins; if {host} needs one, run `clusterctl registry login {host}`"
        );
        writer.remark(Weight::Note, &["image"], text);
    }
    writer.application.images.push(Image { name: name.to_owned(), id, is_in_registry });
}

/// The name of exactly the image that a container runs: its tag may lead to a later one by now.
pub fn of_container(writer: &mut Writer<'_>, name: &str, image: &Value) -> String {
    let id = text(&image["Id"]);
    let is_id = |name: &str| {
        id.trim_start_matches("sha256:").starts_with(name.trim_start_matches("sha256:"))
    };
    let name = match items(&image["RepoTags"]).first() {
        Some(tag) if is_id(name) => text(tag),
        _ => name,
    };
    let exact = match digest(name, image) {
        Some(digest) if !name.contains('@') => format!("{name}@{digest}"),
        _ => name.to_owned(),
    };
    let is_tagged = items(&image["RepoTags"]).iter().any(|tag| tag == name);
    if !is_tagged && writer.docker.image(name)["Id"] != id {
        let text = format!("{name} is no longer the image that the container runs");
        match exact.contains('@') {
            true => writer.remark(Weight::Note, &["image"], text),
            // A later release may convert the data, after which the old one cannot read it.
            false if writer.docker.image(name).is_object() => {
                let text = format!(
                    "{text}, and `--go` takes the later one; `docker tag {id} {name}` keeps this one"
                );
                writer.remark(Weight::NeedsYou, &["image"], text);
            }
            false => writer.remark(Weight::Difference, &["image"], text),
        }
    } else if is_id(name) {
        let text = format!("the image has no name; give it one with `docker tag {name} NAME`");
        writer.remark_on_tree(Weight::NeedsYou, &["image"], text);
    }
    add(writer, &exact, image);
    exact
}

/// The one that the image's registry gave it.
fn digest<'a>(name: &str, image: &'a Value) -> Option<&'a str> {
    match repo_digest(name, image)? {
        RepoDigest::Published(digest) => Some(digest),
        RepoDigest::Unconfirmed(_) => None,
    }
}

/// Unless it is Docker Hub.
fn registry(name: &str) -> Option<&str> {
    let (host, _) = name.split_once('/')?;
    (host.contains(['.', ':']) && host != "docker.io").then_some(host)
}
