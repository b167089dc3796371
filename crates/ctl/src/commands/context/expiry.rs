//! The warning that a context's certificate expires soon.

use cluster_client::contexts::Selection;
use cluster_identity::{Context, Leaf, now_unix, renew_at};
use cluster_input::duration;

/// Commands warn in the last 14 days of a certificate.
const WARN_S: u64 = 14 * 86_400;

/// The warning, if one is due. Stored contexts are renewed before it comes to that.
pub fn warning(selection: &Selection) -> Option<String> {
    let path = selection.path().ok()?;
    let leaf = Leaf::from_pem(&Context::load(&path).ok()?.chain_pem).ok()?;
    let left = span_until_end(&leaf, now_unix())?;
    Some(format!(
        "warning: the certificate in {} ends in {left}; renew it with `clusterctl --context-file {0} context renew`",
        path.display()
    ))
}

/// The time that a certificate has left, if it is short: less than half of its life, and at most [`WARN_S`].
fn span_until_end(leaf: &Leaf, now: u64) -> Option<String> {
    let left = leaf.not_after.checked_sub(now)?;
    let is_late = now >= renew_at(leaf.not_before, leaf.not_after, 0.0);
    (is_late && left <= WARN_S).then(|| match left / 86_400 {
        0 => duration::exact(left * 1000),
        days => duration::exact(days * 86_400_000),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::ca;

    #[test]
    fn the_end_of_a_certificate_is_reported_in_its_last_two_weeks() {
        let day = 86_400;
        let identity = crate::testing::member(&ca("c1"), cluster_identity::Role::Admin, "a");
        let lives =
            |days: u64| Leaf { not_before: 0, not_after: days * day, ..identity.leaf().unwrap() };
        assert_eq!(span_until_end(&lives(90), 75 * day), None);
        assert_eq!(span_until_end(&lives(90), 77 * day).as_deref(), Some("13days"));
        assert_eq!(span_until_end(&lives(90), 90 * day - 60).as_deref(), Some("1m"));
        assert_eq!(span_until_end(&lives(90), 91 * day), None, "another error reports that");
        assert_eq!(span_until_end(&lives(1), day / 4), None, "all of its life is short");
    }
}
