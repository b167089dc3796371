//! Fetches and caches the signing keys of token issuers, and verifies signatures with them.
//!
//! *Guarantees.* Keys come only from the configured issuer's discovery document. Whatever callers send, an issuer is asked at
//! most once a minute.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use cluster_model::token_trust::TokenTrust;
use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind, signature};
use ring::signature::{RSA_PKCS1_2048_8192_SHA256, RsaPublicKeyComponents};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use crate::leader::https;

const FETCH_INTERVAL_MIN: Duration = Duration::from_secs(60);
/// After this time, the keys are fetched again, so that a withdrawn key stops working.
const REFRESH_AGE: Duration = Duration::from_secs(3600);
/// The keys serve this long while the issuer is unreachable.
const AGE_MAX: Duration = Duration::from_secs(24 * 3600);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const DOCUMENT_BYTES_MAX: usize = 256 << 10;

type KeysById = HashMap<String, DecodingKey>;

/// The caches by the issuer's address and CA. Only admins add issuers.
#[derive(Default)]
pub struct IssuerKeys(Mutex<HashMap<(String, String), SharedCache>>);

type SharedCache = Arc<tokio::sync::Mutex<KeyCache>>;

#[derive(Default)]
struct KeyCache {
    keys: KeysById,
    fetched_at: Option<Instant>,
    attempted_at: Option<Instant>,
}

impl IssuerKeys {
    pub async fn find(&self, trust: &TokenTrust, key_id: &str) -> Option<DecodingKey> {
        // Another caller may have installed it.
        let _ = RING_PROVIDER.install_default();
        let cache = {
            let mut caches = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            caches.entry((trust.issuer.clone(), trust.issuer_ca_pem.clone())).or_default().clone()
        };
        let (trust, key_id) = (trust.clone(), key_id.to_owned());
        let fetch = async move {
            let keys = Box::pin(fetch_keys(&trust)).await;
            keys.inspect_err(|error| {
                tracing::warn!(
                    issuer = trust.issuer,
                    error = format!("{error:#}"),
                    "failed to read the keys of a token issuer"
                )
            })
            .ok()
        };
        // A caller who disconnects must not cancel the only fetch of this minute.
        let mut cache = cache.lock_owned().await;
        tokio::spawn(async move { cache.find(&key_id, fetch).await }).await.ok()?
    }
}

impl KeyCache {
    async fn find(
        &mut self,
        key_id: &str,
        fetch: impl Future<Output = Option<KeysById>>,
    ) -> Option<DecodingKey> {
        let is_within = |at: Option<Instant>, age| at.is_some_and(|at| at.elapsed() < age);
        let is_current = self.keys.contains_key(key_id) && is_within(self.fetched_at, REFRESH_AGE);
        if !is_current && !is_within(self.attempted_at, FETCH_INTERVAL_MIN) {
            self.attempted_at = Some(Instant::now());
            if let Some(keys) = fetch.await {
                (self.keys, self.fetched_at) = (keys, Some(Instant::now()));
            }
        }
        self.keys.get(key_id).filter(|_| is_within(self.fetched_at, AGE_MAX)).cloned()
    }
}

/// Follows OpenID Connect Discovery 1.0, section 4. Keys of other types than RSA are skipped.
async fn fetch_keys(trust: &TokenTrust) -> anyhow::Result<KeysById> {
    #[derive(Deserialize)]
    struct Discovery {
        issuer: String,
        jwks_uri: String,
    }
    #[derive(Deserialize)]
    struct KeySet {
        keys: Vec<serde_json::Value>,
    }
    let client =
        https::client(&trust.issuer_ca_pem, REQUEST_TIMEOUT).await.map_err(anyhow::Error::msg)?;
    let url = format!("{}/.well-known/openid-configuration", trust.issuer.trim_end_matches('/'));
    let discovery: Discovery = get_json(&client, &url).await?;
    ensure!(discovery.issuer == trust.issuer, "{url} describes the issuer {:?}", discovery.issuer);
    ensure!(discovery.jwks_uri.starts_with("https://"), "{url} names keys without HTTPS");
    let to_key = |key: &serde_json::Value| {
        let is_for_signatures =
            key["kty"] == "RSA" && key.get("use").is_none_or(|purpose| purpose == "sig");
        let decoded =
            DecodingKey::from_rsa_components(key["n"].as_str()?, key["e"].as_str()?).ok()?;
        is_for_signatures.then_some((key["kid"].as_str()?.to_owned(), decoded))
    };
    Ok(get_json::<KeySet>(&client, &discovery.jwks_uri)
        .await?
        .keys
        .iter()
        .filter_map(to_key)
        .collect())
}

async fn get_json<T: DeserializeOwned>(client: &reqwest::Client, url: &str) -> anyhow::Result<T> {
    let response = client.get(url).send().await?.error_for_status()?;
    let body = https::read_body(response, DOCUMENT_BYTES_MAX)
        .await?
        .with_context(|| format!("{url} is too large"))?;
    serde_json::from_slice(&body).with_context(|| format!("parsing {url}"))
}

/// Lets `jsonwebtoken` use ring, like the rest of the program, and only for RS256.
static RING_PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(ErrorKind::InvalidAlgorithm.into()),
    verifier_factory: |algorithm, key| match (algorithm, key.kind()) {
        (Algorithm::RS256, DecodingKeyKind::RsaModulusExponent { n, e }) => {
            // Some issuers encode the modulus with a sign byte, which ring rejects.
            let n = n.strip_prefix(&[0]).unwrap_or(n).to_vec();
            Ok(Box::new(Rs256Verifier(RsaPublicKeyComponents { n, e: e.clone() })))
        }
        _ => Err(ErrorKind::InvalidAlgorithm.into()),
    },
    key_utils: KeyUtils::new_unimplemented(),
};

struct Rs256Verifier(RsaPublicKeyComponents<Vec<u8>>);

impl signature::Verifier<Vec<u8>> for Rs256Verifier {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), signature::Error> {
        self.0
            .verify(&RSA_PKCS1_2048_8192_SHA256, message, signature)
            .map_err(|_| signature::Error::new())
    }
}

impl JwtVerifier for Rs256Verifier {
    fn algorithm(&self) -> Algorithm {
        Algorithm::RS256
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn keys_are_fetched_at_most_once_a_minute_and_serve_for_a_day() {
        let (mut cache, fetches) = (KeyCache::default(), Cell::new(0));
        let key =
            || KeysById::from([("a".to_owned(), DecodingKey::from_rsa_raw_components(&[1], &[1]))]);
        // Each row has the seconds that pass, the key's id, whether the issuer answers, and the expected results.
        for (seconds, id, is_up, is_found, count) in [
            (0, "a", true, true, 1),
            (0, "b", true, false, 1),
            (61, "a", true, true, 1),
            (0, "b", true, false, 2),
            (3601, "a", false, true, 3),
            (24 * 3600, "a", false, false, 4),
        ] {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            let fetch = async {
                fetches.set(fetches.get() + 1);
                is_up.then(key)
            };
            assert_eq!(
                (cache.find(id, fetch).await.is_some(), fetches.get()),
                (is_found, count),
                "{seconds} {id}"
            );
        }
    }
}
