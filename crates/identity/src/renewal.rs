//! When to ask for the next certificate.

use crate::ca::BACKDATE;
use crate::certificate::Leaf;

/// A certificate may live so much longer than the cluster wants before it is replaced, seconds.
const VALIDITY_SLACK_S: u64 = 60;

/// The second, between 50 % and 80 % of the time from its making to its end, at which to renew a
/// certificate. It was made an hour after `not_before`: certificates are backdated.
///
/// `jitter` in 0..=1 spreads the nodes of a cluster that all joined at once; values outside, and
/// NaN, are taken as the nearest end.
pub fn renew_at(not_before: u64, not_after: u64, jitter: f64) -> u64 {
    let jitter_per_mille = if jitter.is_nan() { 0.0 } else { jitter.clamp(0.0, 1.0) * 1000.0 };
    // Exact integers: the range was clamped to 0..=1000 just above.
    let per_mille = 500 + u128::from(jitter_per_mille as u16) * 300 / 1000;
    let made = not_before.saturating_add(BACKDATE.as_secs()).min(not_after);
    let life = u128::from(not_after - made);
    made.saturating_add(u64::try_from(life * per_mille / 1000).unwrap_or(u64::MAX))
}

impl Leaf {
    /// The second at which it was signed, by the clock of whoever did.
    pub fn made(&self) -> u64 {
        self.not_before.saturating_add(BACKDATE.as_secs())
    }

    /// Returns the expiry if even the latest moment for a renewal has passed.
    pub fn expiry_if_overdue(&self, now_unix: u64) -> Option<u64> {
        (now_unix > renew_at(self.not_before, self.not_after, 1.0)).then_some(self.not_after)
    }

    /// Whether it ends no later than one that is made now for so many seconds, or was itself made for no
    /// more: whoever signs may have a clock that is a little ahead.
    pub fn ends_in_time(&self, validity_s: u64, now_unix: u64) -> bool {
        let lives = self.not_after.saturating_sub(now_unix.max(self.made()));
        lives <= validity_s.saturating_add(VALIDITY_SLACK_S)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{ca, subject};
    use crate::{Role, now_unix};

    #[test]
    fn a_certificate_ends_in_time_by_the_clock_that_made_it() {
        let (ca, hour) = (ca("0000000000001"), 3600);
        let made = now_unix();
        let validity = std::time::Duration::from_secs(24 * hour);
        let leaf = ca.issue(&subject(&ca, Role::Worker, "0000000000002"), made, validity);
        let leaf = leaf.unwrap().leaf().unwrap();
        assert!(leaf.ends_in_time(24 * hour, made));
        assert!(leaf.ends_in_time(24 * hour, made - 600), "a holder whose clock is behind");
        assert!(!leaf.ends_in_time(hour, made), "the cluster wants shorter ones now");
        assert!(leaf.ends_in_time(hour, made + 23 * hour), "then it is as good as a new one");
        assert_eq!(leaf.expiry_if_overdue(made + 19 * hour), None);
        assert_eq!(leaf.expiry_if_overdue(made + 20 * hour), Some(made + 24 * hour));
    }

    #[test]
    fn stays_between_half_and_four_fifths_of_the_time_since_it_was_made() {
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
