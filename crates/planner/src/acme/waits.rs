//! How long the leader waits after a look-up or an order that failed. Every manager computes the same.

use cluster_model::State;
use cluster_model::ingress::AcmeSettings;
use cluster_model::ingress::certificates::{FailedOrder, Issuance};

use crate::ids::scramble;

pub(super) const MINUTE_MS: u64 = 60_000;
pub(super) const HOUR_MS: u64 = 60 * MINUTE_MS;
pub(super) const DAY_MS: u64 = 24 * HOUR_MS;

/// Three failures in the first hour, where Let's Encrypt allows five.
const BACK_OFF_MS: [u64; 4] = [MINUTE_MS, 10 * MINUTE_MS, 100 * MINUTE_MS, DAY_MS];
/// Limits of Let's Encrypt last a week at most.
const RETRY_AFTER_MAX_MS: u64 = 8 * DAY_MS;
const PROBLEM_CHARS_MAX: usize = 1400;
/// A site is down from its change of DNS until the next look-up. [`super::LOOK_UPS_MAX`] bounds the rate of all hosts.
const LOOK_UP_PERIOD_MS: u64 = MINUTE_MS / 2;

/// What to store of a failure. `retry_after_ms` is how long the CA asks to be left alone.
pub fn failed_order(
    state: &State,
    host: &str,
    problem: &str,
    retry_after_ms: Option<u64>,
    now_ms: u64,
) -> FailedOrder {
    let settings = digest(&state.ingress_settings().acme);
    let issuance = state.certificates().issuance(host);
    let before = issuance.and_then(|it| it.failure.as_ref()).filter(|it| it.settings == settings);
    let count = before.map_or(0, |before| before.count).saturating_add(1);
    let mut wait_ms = BACK_OFF_MS[(count as usize).min(BACK_OFF_MS.len()) - 1];
    // A certificate of a few days gets more than one or two further tries.
    let certificate = issuance.and_then(|it| it.certificate.as_ref());
    if let Some(left_ms) = certificate.and_then(|it| it.not_after_ms.checked_sub(now_ms)) {
        wait_ms = wait_ms.min((left_ms / 4).max(HOUR_MS));
    }
    let wait_ms = match retry_after_ms {
        // It wins also where it is shorter, but a CA that always says "at once" is not asked without end.
        Some(asked_ms) => asked_ms.clamp(wait_ms / 60, RETRY_AFTER_MAX_MS),
        None => wait_ms,
    };
    // The CA wrote part of it, and it ends up on terminals.
    let printable = problem.chars().map(|c| if c.is_control() { ' ' } else { c });
    FailedOrder {
        problem: printable.take(PROBLEM_CHARS_MAX).collect(),
        count,
        at_ms: now_ms,
        retry_at_ms: now_ms + wait_ms + spread(host, now_ms, wait_ms.min(DAY_MS) / 10),
        settings,
    }
}

/// 0: nothing has failed with these settings, by a clock that can be believed.
pub(super) fn retry_at_ms(issuance: &Issuance, settings: u64, now_ms: u64) -> u64 {
    let holds = |it: &&FailedOrder| it.settings == settings && it.at_ms <= now_ms + MINUTE_MS;
    issuance.failure.as_ref().filter(holds).map_or(0, |failure| failure.retry_at_ms)
}

/// The first look-up after a moment. Look-ups count from the first one, so that none has to be stored.
pub(super) fn next_look_up_ms(since_ms: u64, after_ms: u64) -> u64 {
    after_ms + LOOK_UP_PERIOD_MS - after_ms.saturating_sub(since_ms) % LOOK_UP_PERIOD_MS
}

pub(super) fn digest(acme: &AcmeSettings) -> u64 {
    let AcmeSettings { directory: _, email, profile, ca_pem, binding } = acme;
    let binding = binding.iter().flat_map(|it| [it.key_id.as_str(), it.hmac_key.expose()]);
    [acme.directory_url(), email, profile, ca_pem].into_iter().chain(binding).fold(0, hash)
}

/// A number below `range`, or 0, that differs from host to host.
pub(super) fn spread(host: &str, seed: u64, range: u64) -> u64 {
    hash(seed, host) % range.max(1)
}

fn hash(seed: u64, text: &str) -> u64 {
    text.bytes().fold(scramble(seed ^ 1), |hash, byte| scramble(hash ^ u64::from(byte)))
}
