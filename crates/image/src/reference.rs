//! Image references: parsed by Docker's rules and displayed in their familiar short form.
//!
//! The rules are in `cluster_input::image_name`, which clusterctl and the managers also use.

use std::fmt;
use std::str::FromStr;

use cluster_input::image_name::{
    self, DEFAULT_REGISTRY, ImageName, OFFICIAL_PREFIX, split_registry,
};
use serde::{Deserialize, Serialize};

use crate::digest::Digest;
use crate::error::{ImageError, Result};

#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ImageReference {
    registry: String,
    repository: String,
    tag: Option<String>,
    digest: Option<Digest>,
}

impl ImageReference {
    /// Registry host with its port, `docker.io` by default.
    #[must_use]
    pub fn registry(&self) -> &str {
        &self.registry
    }

    /// Repository path in the registry, such as `library/web` for an official image.
    #[must_use]
    pub fn repository(&self) -> &str {
        &self.repository
    }

    /// Returns whether `stack deploy` has built the image, so that no registry has it.
    #[must_use]
    pub fn is_built(&self) -> bool {
        self.registry() == cluster_input::image_name::BUILT_REGISTRY
    }

    /// Returns the tag. It is `None` only if the reference has a digest and names no tag.
    #[must_use]
    pub fn tag(&self) -> Option<&str> {
        self.tag.as_deref()
    }

    #[must_use]
    pub fn digest(&self) -> Option<&Digest> {
        self.digest.as_ref()
    }

    /// Returns this reference pinned to `digest`.
    #[must_use]
    pub fn pinned(&self, digest: Digest) -> Self {
        Self { digest: Some(digest), ..self.clone() }
    }

    /// Returns the name and tag alone, or `None` if there is no tag.
    pub(crate) fn without_digest(&self) -> Option<Self> {
        self.tag.is_some().then(|| Self { digest: None, ..self.clone() })
    }

    /// Returns the fully qualified form, which is unique for each reference and serves as its key in the store.
    #[must_use]
    pub fn canonical(&self) -> String {
        self.format_with(&self.registry, &self.repository)
    }

    /// Creates the reference for an image that was imported without one.
    pub(crate) fn for_unnamed_image(digest: &Digest) -> Self {
        Self {
            registry: DEFAULT_REGISTRY.to_owned(),
            repository: format!("{OFFICIAL_PREFIX}imported"),
            tag: None,
            digest: Some(digest.clone()),
        }
    }

    fn format_with(&self, registry: &str, repository: &str) -> String {
        let mut text = String::new();
        if !registry.is_empty() {
            text.push_str(registry);
            text.push('/');
        }
        text.push_str(repository);
        if let Some(tag) = &self.tag {
            text.push(':');
            text.push_str(tag);
        }
        if let Some(digest) = &self.digest {
            text.push('@');
            text.push_str(digest.as_str());
        }
        text
    }
}

impl fmt::Display for ImageReference {
    /// Writes the short form that a user would type.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.registry != DEFAULT_REGISTRY {
            return f.write_str(&self.canonical());
        }
        let official = self.repository.strip_prefix(OFFICIAL_PREFIX);
        let short = official.filter(|name| !name.contains('/')).unwrap_or(&self.repository);
        // Without the registry prefix, a first component such as `a.b` would be parsed as a registry.
        if split_registry(short) != (DEFAULT_REGISTRY, short) {
            return f.write_str(&self.canonical());
        }
        f.write_str(&self.format_with("", short))
    }
}

impl FromStr for ImageReference {
    type Err = ImageError;

    fn from_str(text: &str) -> Result<Self> {
        let ImageName { registry, repository, tag, digest } =
            image_name::parse(text).map_err(|reason| ImageError::InvalidReference {
                text: text.chars().take(100).collect(),
                reason,
            })?;
        let digest = digest.map(|digest| digest.parse()).transpose()?;
        Ok(Self { registry, repository, tag, digest })
    }
}

impl TryFrom<String> for ImageReference {
    type Error = ImageError;

    fn try_from(text: String) -> Result<Self> {
        text.parse()
    }
}

impl From<ImageReference> for String {
    fn from(reference: ImageReference) -> Self {
        reference.canonical()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn canonical(text: &str) -> String {
        text.parse::<ImageReference>().unwrap().canonical()
    }

    #[test]
    fn short_names_get_docker_defaults() {
        assert_eq!(canonical("web:1"), "docker.io/library/web:1");
        assert_eq!(canonical("web"), "docker.io/library/web:latest");
        assert_eq!(canonical("team/web"), "docker.io/team/web:latest");
        assert_eq!(canonical("localhost/web"), "localhost/web:latest");
        assert_eq!(canonical("127.0.0.1:5000/a/b:2"), "127.0.0.1:5000/a/b:2");
        assert_eq!(canonical("[::1]:5000/web"), "[::1]:5000/web:latest");
        assert_eq!(canonical("index.docker.io/library/web:1"), "docker.io/library/web:1");
        assert_eq!(canonical("docker.io/web"), "docker.io/library/web:latest");
    }

    #[test]
    fn digest_suppresses_the_default_tag() {
        let hex = "a".repeat(64);
        let pinned: ImageReference = format!("web@sha256:{hex}").parse().unwrap();
        assert_eq!(pinned.tag(), None);
        assert_eq!(pinned.digest().unwrap().hex(), hex);
        assert_eq!(pinned.to_string(), format!("web@sha256:{hex}"));
        assert_eq!(
            canonical(&format!("r.example:1/web:2@sha256:{hex}")),
            format!("r.example:1/web:2@sha256:{hex}")
        );
    }

    #[test]
    fn display_and_canonical_forms_round_trip() {
        for text in ["web:1", "team/web:1", "r.example/web:1", "localhost:5000/x:y"] {
            let reference: ImageReference = text.parse().unwrap();
            assert_eq!(reference.to_string(), text);
            assert_eq!(reference.canonical().parse::<ImageReference>().unwrap(), reference);
        }
    }

    #[test]
    fn ambiguous_short_names_are_not_shortened() {
        for (text, displayed) in [
            ("docker.io/library/team/web:1", "library/team/web:1"),
            ("docker.io/a.b/c:1", "docker.io/a.b/c:1"),
            ("docker.io/localhost/c:1", "docker.io/localhost/c:1"),
        ] {
            let reference: ImageReference = text.parse().unwrap();
            assert_eq!(reference.to_string(), displayed);
            assert_eq!(displayed.parse::<ImageReference>().unwrap(), reference);
        }
        // With the `library/` prefix, this name would be too long to parse again.
        assert!("a".repeat(240).parse::<ImageReference>().is_err());
    }

    #[test]
    fn invalid_references_fail_permanently() {
        let long = "a".repeat(300);
        for text in [
            "",
            "Web",
            "web:",
            "web:a b",
            "web name",
            "web\n",
            "../web",
            "web/../x",
            "/web",
            "web//x",
            "https://r.example/web",
            "r.example:0/web",
            "r.example:70000/web",
            "web@sha256:12",
            "web@md5:aa",
            "a..b",
            "-a",
            "web:-x",
            "[::1/web",
            &long,
        ] {
            let error = text.parse::<ImageReference>().unwrap_err();
            assert!(error.is_permanent(), "{text}: {error}");
        }
    }
}
