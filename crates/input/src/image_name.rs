//! Parses image names according to Docker's rules.
//!
//! `web:1` means `docker.io/library/web:1`. The first component is a registry only if it contains a dot or a colon, or
//! is `localhost`. A missing tag defaults to `latest`, unless a digest pins the content.

pub const DEFAULT_REGISTRY: &str = "docker.io";
/// Namespace of Docker's official images. It is prepended to repository names with a single component.
pub const OFFICIAL_PREFIX: &str = "library/";
/// The registry in the names of images that `stack deploy` has built. No such host exists: workers get these images
/// from the deploy and from each other.
pub const BUILT_REGISTRY: &str = "built.cluster.internal";
const DEFAULT_TAG: &str = "latest";
const MAX_NAME_LEN: usize = 255;
const MAX_TAG_LEN: usize = 128;
const DIGEST_DIGITS: usize = 64;

/// A parsed image name, with Docker's defaults filled in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageName {
    /// The registry's host, including the port if one was given.
    pub registry: String,
    /// The path within the registry, such as `library/web` for an official image.
    pub repository: String,
    /// The tag. It is `None` only if the name has a digest and no tag.
    pub tag: Option<String>,
    /// `sha256:` and 64 lower-case hexadecimal digits.
    pub digest: Option<String>,
}

/// Parses an image name. The error describes why the name is invalid.
pub fn parse(text: &str) -> Result<ImageName, &'static str> {
    if text.is_empty() {
        return Err("it is empty");
    }
    if text.len() > MAX_NAME_LEN + MAX_TAG_LEN + 80 {
        return Err("it is longer than 463 characters");
    }
    if text.contains("://") {
        return Err("leave out the scheme; an image name has none");
    }
    if text.starts_with(['-', '\u{2013}', '\u{2014}']) {
        return Err(
            "it begins with a dash; flags begin with two short ones, `--`, and come before the image",
        );
    }
    let (rest, digest) = match text.split_once('@') {
        Some((rest, digest)) => {
            if !is_digest(digest) {
                return Err("after `@` comes `sha256:` and 64 lower-case hexadecimal digits");
            }
            (rest, Some(digest.to_owned()))
        }
        None => (text, None),
    };
    let (name, tag) = split_tag(rest);
    if let Some(tag) = tag {
        check_tag(tag)?;
    }
    let (registry, repository) = split_registry(name);
    check_registry(registry)?;
    check_repository(repository)?;
    let repository = if registry == DEFAULT_REGISTRY && !repository.contains('/') {
        format!("{OFFICIAL_PREFIX}{repository}")
    } else {
        repository.to_owned()
    };
    if registry.len() + repository.len() >= MAX_NAME_LEN {
        return Err("the name is longer than 255 characters");
    }
    let tag = match (tag, &digest) {
        (Some(tag), _) => Some(tag.to_owned()),
        (None, Some(_)) => None,
        (None, None) => Some(DEFAULT_TAG.to_owned()),
    };
    Ok(ImageName { registry: registry.to_owned(), repository, tag, digest })
}

/// Replaces the tag of an image name and removes its digest. The repository keeps its original spelling.
pub fn with_tag(image: &str, tag: &str) -> Result<String, &'static str> {
    check_tag(tag)?;
    let (name, _) =
        split_tag(image.split_once('@').map_or(image, |(without_digest, _)| without_digest));
    Ok(format!("{name}:{tag}"))
}

fn is_digest(text: &str) -> bool {
    text.strip_prefix("sha256:").is_some_and(|hex| {
        hex.len() == DIGEST_DIGITS && hex.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
    })
}

/// Splits off the tag. A colon after the last slash starts a tag; an earlier colon starts a port.
fn split_tag(text: &str) -> (&str, Option<&str>) {
    match text.rsplit_once(':') {
        Some((name, tag)) if !tag.contains('/') => (name, Some(tag)),
        _ => (text, None),
    }
}

/// Splits a name into the registry, which defaults to `docker.io`, and the rest.
pub fn split_registry(name: &str) -> (&str, &str) {
    match name.split_once('/') {
        Some((host, rest)) if host == "localhost" || host.contains(['.', ':']) => match host {
            "index.docker.io" | "registry-1.docker.io" => (DEFAULT_REGISTRY, rest),
            _ => (host, rest),
        },
        _ => (DEFAULT_REGISTRY, name),
    }
}

fn check_registry(registry: &str) -> Result<(), &'static str> {
    let (host, port) = match registry.strip_prefix('[') {
        Some(after_bracket) => {
            let (host, port) =
                after_bracket.split_once(']').ok_or("the registry's `[` is not closed")?;
            host.parse::<std::net::Ipv6Addr>()
                .map_err(|_| "the registry's address in brackets is not IPv6")?;
            return match port.strip_prefix(':') {
                Some(port) => check_port(port),
                None if port.is_empty() => Ok(()),
                None => Err("only `:PORT` may follow the registry's address"),
            };
        }
        None => match registry.split_once(':') {
            Some((host, port)) => (host, Some(port)),
            None => (registry, None),
        },
    };
    let is_label = |label: &str| {
        !label.is_empty()
            && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    if !host.split('.').all(is_label) {
        return Err("the registry is not a host name");
    }
    port.map_or(Ok(()), check_port)
}

fn check_port(port: &str) -> Result<(), &'static str> {
    match port.parse::<u16>() {
        Ok(1..) => Ok(()),
        _ => Err("the registry's port must be 1 to 65535"),
    }
}

fn check_repository(repository: &str) -> Result<(), &'static str> {
    if repository.bytes().any(|b| b.is_ascii_uppercase()) {
        return Err("a repository name must be lower-case");
    }
    if repository.contains(':') {
        return Err("there is more than one tag");
    }
    if repository.split('/').all(is_valid_path_component) {
        Ok(())
    } else {
        Err("a repository name is made of lower-case letters and digits, \
             joined by `.`, `_`, `__`, `-` or `/`")
    }
}

/// Returns whether `text` consists of alphanumeric runs joined by one `.`, one or two `_`, or any number of `-`.
fn is_valid_path_component(text: &str) -> bool {
    let is_alphanumeric = |b: &u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    let bytes = text.as_bytes();
    let (Some(first), Some(last)) = (bytes.first(), bytes.last()) else {
        return false;
    };
    if !is_alphanumeric(first) || !is_alphanumeric(last) {
        return false;
    }
    bytes
        .split(is_alphanumeric)
        .filter(|separator| !separator.is_empty())
        .all(|s| matches!(s, b"." | b"_" | b"__") || s.iter().all(|b| *b == b'-'))
}

fn check_tag(tag: &str) -> Result<(), &'static str> {
    let is_tag_char = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'.' | b'-');
    if tag.is_empty() {
        return Err("nothing follows the `:`");
    }
    if tag.len() > MAX_TAG_LEN {
        return Err("the tag is longer than 128 characters");
    }
    if tag.starts_with(['.', '-']) || !tag.bytes().all(is_tag_char) {
        return Err(
            "a tag is made of letters, digits, `_`, `.` and `-`, and starts with neither `.` nor `-`",
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_names_get_docker_defaults() {
        let name = parse("web").unwrap();
        assert_eq!(
            (name.registry.as_str(), name.repository.as_str()),
            ("docker.io", "library/web")
        );
        assert_eq!((name.tag.as_deref(), name.digest), (Some("latest"), None));
        let pinned = parse(&format!("r.example:5000/web@sha256:{}", "a".repeat(64))).unwrap();
        assert_eq!((pinned.registry.as_str(), pinned.tag), ("r.example:5000", None));
    }

    #[test]
    fn common_typos_have_specific_errors() {
        for (text, reason) in [
            ("", "empty"),
            ("Web:1", "lower-case"),
            ("nginx:", "nothing follows"),
            ("http://docker.io/nginx", "scheme"),
            ("web:1:2", "more than one tag"),
            ("\u{2014}replicas", "two short ones"),
            ("--replicas", "two short ones"),
            ("web@sha256:12", "64 lower-case"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
