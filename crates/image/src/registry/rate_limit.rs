//! Back-off for registries that limit our request rate.
//!
//! Without a back-off, restarted tasks and services with many tasks would keep sending requests.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use cluster_daemon::lock;

use super::failure::ErrorResponse;
use super::options::RegistryCredentials;

/// Maximum back-off, even if the registry requests more. The limit may be lifted sooner, for example when the user buys
/// a higher quota or changes a firewall.
const MAX_BACKOFF: Duration = Duration::from_secs(300);

/// Endpoint URL and credentials. Registries apply limits per client address or per authenticated user.
type RateLimitKey = (String, Option<RegistryCredentials>);

#[derive(Debug, Default)]
pub(crate) struct RateLimits(Mutex<HashMap<RateLimitKey, ActiveRateLimit>>);

#[derive(Debug)]
struct ActiveRateLimit {
    response: ErrorResponse,
    /// The end of the delay that the registry requested.
    requested_until: Instant,
    /// The time from which requests are sent again, even if `requested_until` is later.
    retry_at: Instant,
}

impl RateLimits {
    pub(super) fn record(
        &self,
        key: &RateLimitKey,
        response: &ErrorResponse,
        delay: Duration,
        now: Instant,
    ) {
        let mut limits = lock(&self.0);
        limits.retain(|_, limit| limit.retry_at > now);
        let far_future = now + Duration::from_secs(365 * 24 * 3600);
        let requested_until = now.checked_add(delay).unwrap_or(far_future).min(far_future);
        let retry_at = now + delay.min(MAX_BACKOFF);
        limits.insert(
            key.clone(),
            ActiveRateLimit { response: response.clone(), requested_until, retry_at },
        );
    }

    /// If the back-off is still active, returns the registry's response and the remainder of the delay that it
    /// requested.
    pub(super) fn active_limit(
        &self,
        key: &RateLimitKey,
        now: Instant,
    ) -> Option<(ErrorResponse, Duration)> {
        let limits = lock(&self.0);
        let limit = limits.get(key).filter(|limit| limit.retry_at > now)?;
        Some((limit.response.clone(), limit.requested_until - now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_is_per_credentials_and_capped() {
        let (rate_limits, now) = (RateLimits::default(), Instant::now());
        let anonymous_key = ("https://r.example".to_owned(), None);
        let token = RegistryCredentials::RegistryToken("t".to_owned());
        let user_key = ("https://r.example".to_owned(), Some(token));
        rate_limits.record(
            &anonymous_key,
            &ErrorResponse::from_message("come back"),
            Duration::from_secs(3600),
            now,
        );
        let minute_later = now + Duration::from_secs(60);
        let (response, remaining) = rate_limits.active_limit(&anonymous_key, minute_later).unwrap();
        assert_eq!((response.to_string().as_str(), remaining.as_secs()), ("come back", 3540));
        assert!(rate_limits.active_limit(&user_key, minute_later).is_none());
        assert!(rate_limits.active_limit(&anonymous_key, now + MAX_BACKOFF).is_none());
        rate_limits.record(
            &anonymous_key,
            &ErrorResponse::from_message("never"),
            Duration::MAX,
            now,
        );
        assert!(rate_limits.active_limit(&anonymous_key, now).is_some());
    }
}
