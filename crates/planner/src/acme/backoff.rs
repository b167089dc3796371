//! Back-off after a failed DNS check or order. All managers compute the same delays.

use cluster_model::State;
use cluster_model::ingress::certificates::{FailedOrder, IssuanceState};
use cluster_model::ingress::dns::DnsProvider;
use cluster_model::ingress::{AcmeSettings, IngressSettings};

use crate::ids::mix64;

pub(super) const MINUTE_MS: u64 = 60_000;
pub(super) const HOUR_MS: u64 = 60 * MINUTE_MS;
pub(super) const DAY_MS: u64 = 24 * HOUR_MS;

/// Delays after consecutive failures. They permit three failures in the first hour; Let's Encrypt allows five.
const BACKOFF_STEPS_MS: [u64; 4] = [MINUTE_MS, 10 * MINUTE_MS, 100 * MINUTE_MS, DAY_MS];
/// Upper bound for the CA's `Retry-After`. The rate limits of Let's Encrypt last at most a week.
const MAX_RETRY_AFTER_MS: u64 = 8 * DAY_MS;
const MAX_PROBLEM_CHARS: usize = 1400;
/// Interval between the DNS checks of one host. It is short because a site has no certificate from the time its DNS
/// record is changed until the next check. [`super::MAX_DNS_CHECKS`] limits the rate over all hosts.
const DNS_CHECK_INTERVAL_MS: u64 = MINUTE_MS / 2;

/// Builds the record of a failed order. `retry_after_ms` is the delay that the CA requested.
pub fn failed_order(
    state: &State,
    host: &str,
    problem: &str,
    retry_after_ms: Option<u64>,
    now_ms: u64,
) -> FailedOrder {
    let settings = hash_acme_settings(state.ingress_settings());
    let issuance = state.certificates().issuance(host);
    let previous = issuance
        .and_then(|record| record.failure.as_ref())
        .filter(|failure| failure.settings == settings);
    let count = previous.map_or(0, |previous| previous.count).saturating_add(1);
    let mut wait_ms = BACKOFF_STEPS_MS[(count as usize).min(BACKOFF_STEPS_MS.len()) - 1];
    // The delay is capped, so that a certificate that is valid for a few days gets more than one or two retries.
    let certificate = issuance.and_then(|record| record.certificate.as_ref());
    if let Some(remaining_ms) =
        certificate.and_then(|certificate| certificate.not_after_ms.checked_sub(now_ms))
    {
        wait_ms = wait_ms.min((remaining_ms / 4).max(HOUR_MS));
    }
    let wait_ms = match retry_after_ms {
        // The CA's delay applies even if it is shorter, but with a lower bound, so that a CA that always requests an
        // immediate retry does not cause a busy loop.
        Some(requested_ms) => requested_ms.clamp(wait_ms / 60, MAX_RETRY_AFTER_MS),
        None => wait_ms,
    };
    // Part of `problem` comes from the CA, and it is printed on terminals, so control characters are replaced.
    let printable = problem.chars().map(|c| if c.is_control() { ' ' } else { c });
    FailedOrder {
        problem: printable.take(MAX_PROBLEM_CHARS).collect(),
        count,
        at_ms: now_ms,
        retry_at_ms: now_ms + wait_ms + host_jitter(host, now_ms, wait_ms.min(DAY_MS) / 10),
        settings,
    }
}

/// Returns the time of the next attempt, or 0 if no order has failed with these settings. A failure that is dated in
/// the future is ignored, because the leader that recorded it had a wrong clock.
pub(super) fn retry_at_ms(issuance: &IssuanceState, settings_digest: u64, now_ms: u64) -> u64 {
    let applies = |failure: &&FailedOrder| {
        failure.settings == settings_digest && failure.at_ms <= now_ms + MINUTE_MS
    };
    issuance.failure.as_ref().filter(applies).map_or(0, |failure| failure.retry_at_ms)
}

/// Returns the time of the next DNS check after `after_ms`. Checks run at fixed intervals from `since_ms`, the time of
/// the host's first check, so the times of later checks need not be stored.
pub(super) fn next_dns_check_ms(since_ms: u64, after_ms: u64) -> u64 {
    after_ms + DNS_CHECK_INTERVAL_MS - after_ms.saturating_sub(since_ms) % DNS_CHECK_INTERVAL_MS
}

pub(super) fn hash_acme_settings(settings: &IngressSettings) -> u64 {
    let acme = &settings.acme;
    let AcmeSettings { directory: _, email, profile, ca_pem, binding, dns } = acme;
    let binding = binding
        .iter()
        .flat_map(|credentials| [credentials.key_id.as_str(), credentials.hmac_key.expose()]);
    // Unset DNS settings are left out, so that the digests that 0.3.0 stored stay valid.
    let dns = [&dns.hook_url, &dns.header_secret, &dns.resolver].map(String::as_str);
    let dns = dns.into_iter().filter(|setting| !setting.is_empty());
    let cloudflare = settings.dns.zones.iter().chain([&settings.dns.secret]);
    let cloudflare = cloudflare.filter(|_| settings.dns.provider == DnsProvider::Cloudflare);
    [acme.directory_url(), email, profile, ca_pem]
        .into_iter()
        .chain(binding)
        .chain(dns)
        .chain(cloudflare.map(String::as_str))
        .fold(0, hash)
}

/// Returns a deterministic per-host jitter below `range`, or 0 if the range is empty.
pub(super) fn host_jitter(host: &str, seed: u64, range: u64) -> u64 {
    hash(seed, host) % range.max(1)
}

fn hash(seed: u64, text: &str) -> u64 {
    text.bytes().fold(mix64(seed ^ 1), |hash, byte| mix64(hash ^ u64::from(byte)))
}
