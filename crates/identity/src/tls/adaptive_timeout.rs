//! Adaptive timeouts for a client with one long-lived connection.
//!
//! A client cannot distinguish a slow server from a dead server. If thousands of clients time out and reconnect at
//! once, the server gets even slower, because a new connection costs more than an established connection. With fixed
//! timeouts it might never recover. Timeouts therefore double each time they expire, and are reset once a connection
//! has been stable. The trade-off is that a second real server failure soon after the first is detected later.

use std::time::Duration;

/// A connection that lasts this long is considered stable.
pub(super) const STABLE_AFTER: Duration = Duration::from_secs(30);
/// Maximum number of times that a timeout is doubled.
const MAX_DOUBLINGS: u32 = 4;

/// Scales a client's timeouts across successive connections. It reads no clock: the caller measures durations.
#[derive(Clone, Copy, Debug, Default)]
pub struct AdaptiveTimeout {
    /// Number of connections and connection attempts that timed out since the last stable connection.
    timeout_count: u32,
}

impl AdaptiveTimeout {
    /// Returns the timeout `base` multiplied by the current factor.
    pub fn scale(&self, base: Duration) -> Duration {
        base * (1 << self.timeout_count.min(MAX_DOUBLINGS))
    }

    /// Records that a connection or connection attempt ended after `duration`. Returns whether the connection was
    /// stable.
    pub fn record_disconnect(&mut self, duration: Duration, timed_out: bool) -> bool {
        let stable = duration >= STABLE_AFTER;
        if stable {
            self.timeout_count = 0;
        }
        if timed_out {
            self.timeout_count = self.timeout_count.saturating_add(1);
        }
        stable
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BASE: Duration = Duration::from_millis(600);
    const SHORT: Duration = Duration::from_secs(2);

    #[test]
    fn timeout_doubles_and_resets_after_stable_connection() {
        let mut timeout = AdaptiveTimeout::default();
        assert_eq!(timeout.scale(BASE), BASE);
        assert!(!timeout.record_disconnect(SHORT, true));
        assert_eq!(timeout.scale(BASE), BASE * 2);
        timeout.record_disconnect(SHORT, false);
        assert_eq!(timeout.scale(BASE), BASE * 2, "a refusal does not indicate slowness");
        for _ in 0..100 {
            timeout.record_disconnect(SHORT, true);
        }
        assert_eq!(timeout.scale(BASE), BASE * 16, "bounded");
        assert!(timeout.record_disconnect(STABLE_AFTER, true));
        assert_eq!(timeout.scale(BASE), BASE * 2, "a stable connection timed out");
        assert!(timeout.record_disconnect(STABLE_AFTER, false));
        assert_eq!(timeout.scale(BASE), BASE);
    }
}
