//! Registries that want to be left alone for a while.
//!
//! Tasks that are tried again, and services with many of them, would otherwise ask on.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use cluster_daemon::lock;

use super::options::Auth;
use super::refusal::Said;

/// Whoever paid for more pulls, or opened a firewall, is not kept waiting longer than this.
const QUIET_MAX: Duration = Duration::from_secs(300);

/// Limits are for an address, or for whoever is logged in.
type Key = (String, Option<Auth>);

#[derive(Debug, Default)]
pub(crate) struct Quiet(Mutex<HashMap<Key, Wish>>);

#[derive(Debug)]
struct Wish {
    said: Said,
    until: Instant,
    /// When it is asked again all the same.
    asked_at: Instant,
}

impl Quiet {
    pub(super) fn begin(&self, key: &Key, said: &Said, time: Duration, now: Instant) {
        let mut wishes = lock(&self.0);
        wishes.retain(|_, wish| wish.asked_at > now);
        let far = now + Duration::from_secs(365 * 24 * 3600);
        let until = now.checked_add(time).unwrap_or(far).min(far);
        let asked_at = now + time.min(QUIET_MAX);
        wishes.insert(key.clone(), Wish { said: said.clone(), until, asked_at });
    }

    /// What it said, and how long it still wants to be left alone.
    pub(super) fn wanted(&self, key: &Key, now: Instant) -> Option<(Said, Duration)> {
        let wishes = lock(&self.0);
        let wish = wishes.get(key).filter(|wish| wish.asked_at > now)?;
        Some((wish.said.clone(), wish.until - now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wish_is_kept_for_whom_it_was_said_to_and_not_for_hours() {
        let (quiet, now) = (Quiet::default(), Instant::now());
        let nobody = ("https://r.example".to_owned(), None);
        let token = Auth::RegistryToken("t".to_owned());
        let user = ("https://r.example".to_owned(), Some(token));
        quiet.begin(&nobody, &Said::words("come back"), Duration::from_secs(3600), now);
        let minute = now + Duration::from_secs(60);
        let (said, left) = quiet.wanted(&nobody, minute).unwrap();
        assert_eq!((said.to_string().as_str(), left.as_secs()), ("come back", 3540));
        assert!(quiet.wanted(&user, minute).is_none());
        assert!(quiet.wanted(&nobody, now + QUIET_MAX).is_none());
        quiet.begin(&nobody, &Said::words("never"), Duration::MAX, now);
        assert!(quiet.wanted(&nobody, now).is_some());
    }
}
