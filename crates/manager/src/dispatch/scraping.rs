//! Builds the configuration that nodes need to serve metrics: the accepted tokens, and the cluster's CAs cross-signed
//! by the metrics CA.

use std::sync::Mutex;

use cluster_daemon::{error_chain, lock};
use cluster_identity::{CaError, ClusterCa, SecretPem, now_unix};
use cluster_model::State;
use cluster_model::scrape::ScrapeAccess;
use cluster_pb::dispatcher::v1 as pb;

/// Log indexes of the last token change and of the last CA change.
pub type ScrapeVersions = (u64, u64);

#[derive(Default)]
pub struct ScrapeConfigCache {
    /// The cross-signed certificates and their versions. They are signed once for all sessions.
    cross_certificates: Mutex<(ScrapeVersions, String)>,
}

impl ScrapeConfigCache {
    /// Returns the current configuration and updates `last_sent`. Returns `None` if the receiver already has this
    /// version, or if the cluster never had a token.
    pub fn config_if_changed(
        &self,
        state: &State,
        last_sent: &mut Option<ScrapeVersions>,
        now_ms: u64,
    ) -> Option<pb::Scraping> {
        let scraping = &state.monitoring().scraping;
        let versions =
            (scraping.version, state.security().map_or(0, |security| security.trust_version));
        if scraping.version == 0 || last_sent.replace(versions) == Some(versions) {
            return None;
        }
        let Some(access) = &scraping.access else { return Some(pb::Scraping::default()) };
        let tokens = std::iter::once(&access.token).chain(access.valid_previous_tokens(now_ms));
        let tokens = tokens.map(|token| pb::AcceptedToken {
            sha256: token.sha256.clone(),
            remaining_ms: token.ends_at_ms.map(|ends| ends.saturating_sub(now_ms)),
        });
        let mut cached = lock(&self.cross_certificates);
        if cached.0 != versions {
            let certificates = cross_sign(state, access).unwrap_or_else(|error| {
                tracing::error!(
                    error = error_chain(&error),
                    "failed to cross-sign the cluster's CAs"
                );
                String::new()
            });
            *cached = (versions, certificates);
        }
        Some(pb::Scraping { tokens: tokens.collect(), cross_certificates: cached.1.clone() })
    }
}

fn cross_sign(state: &State, access: &ScrapeAccess) -> Result<String, CaError> {
    let ca = ClusterCa::from_pem(&access.ca.certificate, &SecretPem::new(access.ca.key.expose()))?;
    ca.cross_sign_all(&state.trusted_cas(), now_unix())
}
