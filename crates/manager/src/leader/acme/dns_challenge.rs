//! Provides the TXT record with which the CA validates a host through DNS.
//!
//! With Cloudflare or a DNS hook, that is a new record for each order (DNS-01, RFC 8555, section 8.4). The hook has the protocol of
//! lego's provider `httpreq`. Without either, a user creates one permanent record that names the ACME account
//! (`dns-persist-01`, draft-ietf-acme-dns-persist).

use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use cluster_model::ClusterVersion;
use cluster_model::ingress::certificates::{AcmeOrder, DnsProblem, IssuanceStep};
use instant_acme::Account;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::error::AcmeError;
use super::host::{HostJob, JobInterrupted};
use super::txt_lookup;
use crate::leader::dns::cloudflare::Cloudflare;
use crate::leader::dns::hook;

pub const PERSISTENT_TYPE: &str = "dns-persist-01";

/// Time that a new record gets to reach all name servers. After that, the order is left for its next attempt.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const MAX_CA_FIELD_BYTES: usize = 253;

/// The fields of `dns-persist-01` in the CA's responses, which `instant_acme` does not parse.
#[derive(Clone, Debug, Default)]
pub struct PersistentOffer {
    issuer_domain: Option<String>,
    /// Later versions of the draft publish a hash of the account's URL below this prefix, instead of the URL.
    account_hash_prefix: Option<String>,
}

impl PersistentOffer {
    /// Takes the fields from a directory or an authorization. Any other response changes nothing.
    pub fn read_response(&mut self, body: &[u8]) {
        let Ok(document) = serde_json::from_slice::<Value>(body) else { return };
        // The text ends up in a zone file and on terminals.
        let text = |value: &Value| {
            let is_allowed = |c: char| c.is_ascii_graphic() && !";\"\\".contains(c);
            value
                .as_str()
                .filter(|text| text.len() <= MAX_CA_FIELD_BYTES && text.chars().all(is_allowed))
                .map(str::to_owned)
        };
        if let Some(meta) = document.get("meta") {
            self.account_hash_prefix = text(&meta["accountHashPrefix"]);
        }
        let mut challenges = document["challenges"].as_array().into_iter().flatten();
        if let Some(challenge) = challenges.find(|challenge| challenge["type"] == PERSISTENT_TYPE) {
            self.issuer_domain = text(&challenge["issuerDomainNames"][0])
                .or_else(|| text(&challenge["issuer-domain-names"][0]));
        }
    }

    fn record(&self, host: &str, account_url: &str, key_thumbprint: &str) -> Option<String> {
        let domain = host.trim_start_matches("*.");
        let account = match &self.account_hash_prefix {
            None => account_url.to_owned(),
            Some(prefix) => {
                let length = [u8::try_from(domain.len()).ok()?];
                let input =
                    [&length, domain.as_bytes(), key_thumbprint.as_bytes(), account_url.as_bytes()]
                        .concat();
                format!(
                    "{prefix}sha-256/{}",
                    BASE64_URL_SAFE_NO_PAD.encode(digest(&SHA256, &input))
                )
            }
        };
        let policy = if domain == host { "" } else { "; policy=wildcard" };
        Some(format!("{}; accounturi={account}{policy}", self.issuer_domain.as_ref()?))
    }
}

/// Returns the name of a validation record, with a final dot.
fn record_name(label: &str, host: &HostJob) -> String {
    format!("{label}.{}.", host.name.trim_start_matches("*."))
}

/// Creates the record of a DNS-01 challenge, and waits until all name servers have it.
pub async fn create_record(host: &mut HostJob, value: String) -> Result<(), AcmeError> {
    let order = host.issuance.order.clone().ok_or(JobInterrupted)?;
    let (name, resolver) =
        (record_name("_acme-challenge", host), host.settings().dns.resolver_address());
    let find = || txt_lookup::find(&name, resolver, |text| text == value);
    // An earlier attempt or leader may have created the record.
    if order.txt_value.as_ref() == Some(&value) && find().await.is_ok() {
        return Ok(());
    }
    // Older managers could not read an order with an alias.
    let alias = if host.state.version() >= ClusterVersion::V0_5 {
        txt_lookup::delegated_name(&name, resolver).await
    } else {
        None
    };
    let order = AcmeOrder { txt_value: Some(value.clone()), txt_alias: alias.clone(), ..order };
    if let Err(error) = present(host, &order).await {
        // A hook for 0.4.0 may accept only the original name, and follow the CNAME itself.
        if alias.is_none() || !matches!(error, AcmeError::TxtRecord(_)) {
            return Err(error);
        }
        // The call may have failed after it created the record.
        remove_record(host).await;
        present(host, &AcmeOrder { txt_alias: None, ..order }).await.or(Err(error))?;
    }
    let deadline = Instant::now() + PROPAGATION_TIMEOUT;
    loop {
        match find().await {
            Ok(()) => return Ok(()),
            Err(_) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            Err(_) if host.issuance.is_forced => return Ok(()),
            Err(reason) => {
                return Err(AcmeError::TxtRecord(format!(
                    "the DNS provider accepted the TXT record {name}, but {reason}; if the leader has a DNS view of its own, \
                     give `cluster update` a public --acme-dns-resolver"
                )));
            }
        }
        host.ensure_current()?;
    }
}

/// Stores the order, so that any leader can remove its record, and then creates the record.
async fn present(host: &mut HostJob, order: &AcmeOrder) -> Result<(), AcmeError> {
    if host.issuance.order.as_ref() != Some(order) {
        host.commit_step(IssuanceStep::Ordered(order.clone())).await?;
    }
    set_record(host, order, true).await.map_err(AcmeError::TxtRecord)
}

/// Removes the record of the stored order, if it has one. A leftover record does no harm, so a failure is
/// only logged.
pub async fn remove_record(host: &HostJob) {
    let order = host.issuance.order.as_ref().filter(|order| order.txt_value.is_some());
    if let Some(order) =
        order.filter(|_| host.state.ingress_settings().can_write_challenge(&host.name))
        && let Err(reason) = set_record(host, order, false).await
    {
        tracing::warn!(host = host.name, reason, "failed to remove the TXT record of a challenge");
    }
}

/// Creates or deletes the order's record, through Cloudflare if the name is in one of its zones.
async fn set_record(host: &HostJob, order: &AcmeOrder, is_wanted: bool) -> Result<(), String> {
    let name = order.txt_alias.clone().unwrap_or_else(|| record_name("_acme-challenge", host));
    let (state, value) = (&host.state, order.txt_value.as_deref().unwrap_or_default());
    if let Some(zone) = state.ingress_settings().dns.cloudflare_zone_of(&name) {
        let result = async {
            Cloudflare::new(state).await?.set_txt_record(zone, &name, value, is_wanted).await
        };
        result.await.map_err(|error| error.to_string())
    } else if host.settings().dns.has_hook() {
        hook::post(
            state,
            if is_wanted { "present" } else { "cleanup" },
            &json!({ "fqdn": name, "value": value }),
        )
        .await
    } else {
        Err(format!("the challenge is delegated to {name}, which is in no zone of --dns-zone"))
    }
}

/// Succeeds if the CA may be asked to validate the permanent record. Otherwise stores the record that a user must create.
pub async fn require_persistent_record(
    host: &mut HostJob,
    account: &Account,
    offer: &PersistentOffer,
) -> Result<(), AcmeError> {
    let record = offer.record(&host.name, account.id(), account.key_thumbprint());
    let record = record
        .ok_or_else(|| AcmeError::OrderFailed("the CA's challenge names no issuer".to_owned()))?;
    // A record that worked before may differ from this one, because the CA also accepts the hash of an earlier account
    // key. So a renewal looks for the record only after a failure.
    let directory = host.settings().directory_url();
    let is_renewal = host
        .issuance
        .certificate
        .as_ref()
        .is_some_and(|certificate| certificate.is_issued_by(directory));
    if host.issuance.is_forced
        || is_renewal && host.issuance.failure.is_none()
        || has_persistent_record(host, &record).await
    {
        return Ok(());
    }
    let problem = format!(
        "create this DNS record: {} TXT \"{record}\"",
        record_name("_validation-persist", host)
    );
    let dns = DnsProblem { problem, since_ms: host.wall_clock_ms(), missing_record: Some(record) };
    host.commit_step(IssuanceStep::LookedUp(Some(dns))).await?;
    Err(AcmeError::AwaitsUser)
}

pub async fn has_persistent_record(host: &HostJob, record: &str) -> bool {
    let name = record_name("_validation-persist", host);
    txt_lookup::find(&name, host.settings().dns.resolver_address(), |text| {
        has_all_fields(text, record)
    })
    .await
    .is_ok()
}

/// Whether a published record has all fields of the expected one. It may have more, such as `persistUntil`.
fn has_all_fields(published: &str, expected: &str) -> bool {
    expected.split(';').all(|field| {
        published.split(';').any(|other| other.trim().eq_ignore_ascii_case(field.trim()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offer(responses: &[Value]) -> PersistentOffer {
        let mut offer = PersistentOffer::default();
        responses.iter().for_each(|response| offer.read_response(response.to_string().as_bytes()));
        offer
    }

    #[test]
    fn the_record_names_the_issuer_and_the_account() {
        let authorization = json!({"challenges": [{"type": PERSISTENT_TYPE, "issuer-domain-names": ["ca.example"]}]});
        let offer = offer(&[json!({"meta": {}}), authorization, json!({"status": "pending"})]);
        let record = |host| offer.record(host, "https://ca.example/acct/1", "key").unwrap();
        assert_eq!(record("a.test"), "ca.example; accounturi=https://ca.example/acct/1");
        assert_eq!(
            record("*.a.test"),
            "ca.example; accounturi=https://ca.example/acct/1; policy=wildcard"
        );
        assert!(has_all_fields(
            &format!("{};persistUntil=1", record("*.a.test")),
            &record("a.test")
        ));
        assert!(!has_all_fields(&record("a.test"), &record("*.a.test")));
    }

    #[test]
    fn a_hash_prefix_hides_the_account() {
        let directory = json!({"meta": {"accountHashPrefix": "https://ca.example/hash/"}});
        let offer = offer(&[
            directory,
            json!({"challenges": [{"type": PERSISTENT_TYPE, "issuerDomainNames": ["ca.example"]}]}),
        ]);
        let hash = BASE64_URL_SAFE_NO_PAD.encode(digest(&SHA256, b"\x06a.testKEYURL"));
        let expected = format!(
            "ca.example; accounturi=https://ca.example/hash/sha-256/{hash}; policy=wildcard"
        );
        assert_eq!(offer.record("*.a.test", "URL", "KEY"), Some(expected));
    }

    #[test]
    fn an_issuer_that_would_add_fields_is_ignored() {
        let offer = offer(&[
            json!({"challenges": [{"type": PERSISTENT_TYPE, "issuerDomainNames": ["a; b"]}]}),
        ]);
        assert_eq!(offer.record("a.test", "URL", "KEY"), None);
    }
}
