//! Warns when the certificate of a context is about to expire.

use cluster_client::contexts::Selection;
use cluster_identity::{Context, LeafCertificate, now_unix, renew_at};
use cluster_input::duration;

/// Commands warn during the last 14 days of a certificate's validity.
const WARNING_PERIOD_S: u64 = 14 * 86_400;

/// Returns a warning if the certificate of the selected context expires soon. Contexts in the context store are renewed
/// automatically before the warning is due.
pub fn warning(selection: &Selection) -> Option<String> {
    let path = selection.path().ok()?;
    let leaf = LeafCertificate::from_pem(&Context::load(&path).ok()?.chain_pem).ok()?;
    let remaining = time_left_if_expiring(&leaf, now_unix())?;
    Some(format!(
        "warning: the certificate in {} ends in {remaining}; renew it with `clusterctl --context-file {0} context renew`",
        path.display()
    ))
}

/// Formats the remaining validity of a certificate, if it is less than half of the lifetime and at most
/// [`WARNING_PERIOD_S`].
fn time_left_if_expiring(leaf: &LeafCertificate, now: u64) -> Option<String> {
    let remaining = leaf.not_after.checked_sub(now)?;
    let is_renewal_due = now >= renew_at(leaf.not_before, leaf.not_after, 0.0);
    (is_renewal_due && remaining <= WARNING_PERIOD_S).then(|| match remaining / 86_400 {
        0 => duration::format_exact(remaining * 1000),
        days => duration::format_exact(days * 86_400_000),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::ca;

    #[test]
    fn expiry_is_reported_in_the_last_two_weeks() {
        let day = 86_400;
        let identity = crate::testing::member(&ca("c1"), cluster_identity::Role::Admin, "a");
        let valid_for = |days: u64| LeafCertificate {
            not_before: 0,
            not_after: days * day,
            ..identity.leaf().unwrap()
        };
        assert_eq!(time_left_if_expiring(&valid_for(90), 75 * day), None);
        assert_eq!(time_left_if_expiring(&valid_for(90), 77 * day).as_deref(), Some("13days"));
        assert_eq!(time_left_if_expiring(&valid_for(90), 90 * day - 60).as_deref(), Some("1m"));
        assert_eq!(time_left_if_expiring(&valid_for(90), 91 * day), None, "already expired");
        assert_eq!(time_left_if_expiring(&valid_for(1), day / 4), None, "renewal is not due yet");
    }
}
