//! Decides when to renew a certificate.

use crate::ca::BACKDATE_PERIOD;
use crate::certificate::LeafCertificate;

/// Seconds by which a certificate may exceed the cluster's configured validity without being replaced.
const VALIDITY_SLACK_S: u64 = 60;

/// Returns the time at which to renew a certificate, in Unix seconds: after 50 % to 80 % of its lifetime. The lifetime
/// starts at issuance, which is one hour after `not_before` because certificates are backdated.
///
/// `jitter` in 0..=1 spreads out the renewals of nodes that joined at the same time. Other values are clamped to that
/// range, and NaN counts as 0.
pub fn renew_at(not_before: u64, not_after: u64, jitter: f64) -> u64 {
    let jitter_per_mille = if jitter.is_nan() { 0.0 } else { jitter.clamp(0.0, 1.0) * 1000.0 };
    // The cast cannot overflow, because the value was clamped to 0..=1000.
    let per_mille = 500 + u128::from(jitter_per_mille as u16) * 300 / 1000;
    let issued_at = not_before.saturating_add(BACKDATE_PERIOD.as_secs()).min(not_after);
    let lifetime = u128::from(not_after - issued_at);
    issued_at.saturating_add(u64::try_from(lifetime * per_mille / 1000).unwrap_or(u64::MAX))
}

impl LeafCertificate {
    /// Returns the time of issuance by the signer's clock, in Unix seconds.
    pub fn issued_at(&self) -> u64 {
        self.not_before.saturating_add(BACKDATE_PERIOD.as_secs())
    }

    /// Returns the expiry if the latest possible renewal time has passed.
    pub fn expiry_if_renewal_overdue(&self, now_unix: u64) -> Option<u64> {
        (now_unix > renew_at(self.not_before, self.not_after, 1.0)).then_some(self.not_after)
    }

    /// Returns whether the remaining lifetime is at most `validity_s` seconds, plus `VALIDITY_SLACK_S`. The remaining
    /// lifetime is measured from the time of issuance if that is later than `now_unix`, because the signer's clock may
    /// be slightly ahead.
    pub fn expires_within(&self, validity_s: u64, now_unix: u64) -> bool {
        let remaining = self.not_after.saturating_sub(now_unix.max(self.issued_at()));
        remaining <= validity_s.saturating_add(VALIDITY_SLACK_S)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{ca, subject};
    use crate::{Role, now_unix};

    #[test]
    fn remaining_lifetime_tolerates_clock_skew() {
        let (ca, hour) = (ca("0000000000001"), 3600);
        let issued_at = now_unix();
        let validity = std::time::Duration::from_secs(24 * hour);
        let identity = ca.issue(&subject(&ca, Role::Worker, "0000000000002"), issued_at, validity);
        let leaf = identity.unwrap().leaf().unwrap();
        assert!(leaf.expires_within(24 * hour, issued_at));
        assert!(leaf.expires_within(24 * hour, issued_at - 600), "the local clock is behind");
        assert!(!leaf.expires_within(hour, issued_at), "the configured validity was reduced");
        assert!(leaf.expires_within(hour, issued_at + 23 * hour), "only one hour remains");
        assert_eq!(leaf.expiry_if_renewal_overdue(issued_at + 19 * hour), None);
        assert_eq!(
            leaf.expiry_if_renewal_overdue(issued_at + 20 * hour),
            Some(issued_at + 24 * hour)
        );
    }

    #[test]
    fn renewal_is_at_50_to_80_percent_of_lifetime() {
        let hour = 3600;
        assert_eq!(renew_at(1000, 2000 + hour, 0.0), 1500 + hour);
        assert_eq!(renew_at(1000, 2000 + hour, 1.0), 1800 + hour);
        assert_eq!(renew_at(1000, 2000 + hour, 0.5), 1650 + hour);
        assert_eq!(renew_at(1000, 2000 + hour, 7.0), 1800 + hour);
        assert_eq!(renew_at(1000, 2000 + hour, f64::NAN), 1500 + hour);
        assert_eq!(renew_at(2000, 1000, 0.5), 1000);
        assert_eq!(renew_at(1000, 2000, 0.5), 2000, "shorter than the backdating");
    }
}
