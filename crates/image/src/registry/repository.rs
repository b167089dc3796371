//! Questions about a repository that need no pull: its tags, the digest of a tag, and the platforms of an image.

use std::collections::BTreeMap;

use reqwest::Method;
use reqwest::header::LINK;
use serde::Deserialize;

use super::RegistryClient;
use super::endpoint::RegistryRequest;
use crate::digest::Digest;
use crate::error::{ImageError, Result};
use crate::manifest::{ManifestOrIndex, malformed_json_error};

/// Amazon's registries refuse larger pages.
const TAGS_PER_PAGE: usize = 1000;
const MAX_TAG_PAGES: u64 = 50;
/// Maximum number of selected tags. It keeps the list small enough for one message.
const MAX_SELECTED_TAGS: usize = 20_000;
const MAX_TAG_BYTES: usize = 128;

/// The repository of one image name at its registry.
pub struct RemoteRepository {
    pub(crate) client: RegistryClient,
    pub(crate) max_document_bytes: u64,
}

pub struct ResolvedDigest {
    pub digest: Digest,
    /// Whether the manifest had to be downloaded, which a registry may count as a pull.
    pub used_get: bool,
}

#[derive(Deserialize)]
struct TagPage {
    /// Registries send `null` for a repository without tags.
    tags: Option<Vec<String>>,
}

impl RemoteRepository {
    /// Returns the digest that the image name currently resolves to.
    pub async fn resolve(&self) -> Result<ResolvedDigest> {
        self.client.resolve_digest(self.max_document_bytes).await
    }

    /// Returns the selected tags. An incomplete list is an error, because it may lack the newest tag.
    pub async fn list_tags(&self, is_selected: impl Fn(&str) -> bool) -> Result<Vec<String>> {
        const ACTION: &str = "listing the tags";
        let (client, repository) = (&self.client, self.client.reference.repository());
        let too_large = |limit, unit| ImageError::TooLarge {
            subject: format!("the list of tags of `{repository}`"),
            limit,
            unit,
        };
        let (mut tags, mut query) = (Vec::new(), format!("n={TAGS_PER_PAGE}"));
        for _ in 0..MAX_TAG_PAGES {
            let path = format!("{repository}/tags/list?{query}");
            let request =
                RegistryRequest { method: Method::GET, path, is_manifest: true, offset: 0 };
            let mut response = client.send_with_failover(ACTION, &request).await?;
            let bytes = client
                .read_document(ACTION, "the list of tags", &mut response, self.max_document_bytes)
                .await?;
            let page: TagPage = serde_json::from_slice(&bytes).map_err(|error| {
                malformed_json_error(repository, "it is not a list of tags", error)
            })?;
            tags.extend(
                page.tags
                    .into_iter()
                    .flatten()
                    .filter(|tag| tag.len() <= MAX_TAG_BYTES && is_selected(tag)),
            );
            if tags.len() > MAX_SELECTED_TAGS {
                return Err(too_large(MAX_SELECTED_TAGS as u64, "matching tags"));
            }
            let mut links =
                response.headers().get_all(LINK).iter().filter_map(|link| link.to_str().ok());
            let Some(next) = links.find_map(next_page_query) else { return Ok(tags) };
            query = next.to_owned();
        }
        Err(too_large(MAX_TAG_PAGES, "pages"))
    }

    /// Returns the digests of the image's Linux manifests, by architecture. The map is empty if the image has no index.
    pub async fn manifests_by_arch(&self) -> Result<BTreeMap<String, String>> {
        let bytes = self.client.fetch_manifest(None, self.max_document_bytes).await?;
        let mut digests = BTreeMap::<_, String>::new();
        if let ManifestOrIndex::Index(index) =
            ManifestOrIndex::parse(&bytes, &self.client.reference.to_string())?
        {
            for entry in index.manifests.iter().filter(|entry| !entry.is_attestation()) {
                if let Some(platform) =
                    entry.platform.as_ref().filter(|platform| platform.os == "linux")
                {
                    // An architecture may have several variants.
                    digests
                        .entry(platform.normalized().0.to_owned())
                        .or_default()
                        .push_str(entry.digest.as_str());
                }
            }
        }
        Ok(digests)
    }
}

/// Returns the query of the next page in a `Link` header. The link's host and path are ignored, so that a registry cannot
/// direct the request and its credentials elsewhere.
fn next_page_query(header: &str) -> Option<&str> {
    header.split('<').skip(1).find_map(|link| {
        let (url, parameters) = link.split_once('>')?;
        let is_next = parameters
            .split([';', ','])
            .any(|parameter| ["rel=next", "rel=\"next\""].contains(&parameter.trim()));
        is_next.then_some(url.split_once('?')?.1)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_link_to_the_next_page_is_followed() {
        assert_eq!(
            next_page_query(r#"</v2/a/tags/list?last=b&n=2>; rel="next""#),
            Some("last=b&n=2")
        );
        assert_eq!(
            next_page_query("<https://x.test/?p=1>; rel=prev, <https://x.test/?p=3>;rel=next"),
            Some("p=3")
        );
        assert_eq!(next_page_query(r#"</v2/a/tags/list?n=2>; rel="first""#), None);
    }
}
