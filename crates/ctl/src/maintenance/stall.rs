//! Detects a drain that makes no progress. A drain has no fixed timeout, because copying a volume may take hours.

use std::time::{Duration, Instant};

use cluster_client::Error;
use cluster_input::quote::one_line;
use cluster_pb::control::v1::Volume;
use cluster_pb::types::v1::Node;
use cluster_wire::states::{CopyStatus, HasState as _};

use super::waits::{RECOVERY_TIMEOUT, parts};

/// Measures the time since the remaining work last shrank, without the time in which data was copied.
pub struct StallTimer {
    least_remaining: usize,
    stalled_for: Duration,
    observed_at: Instant,
}

impl StallTimer {
    pub fn new(now: Instant) -> Self {
        Self { least_remaining: usize::MAX, stalled_for: Duration::ZERO, observed_at: now }
    }

    /// Returns the time for which the drain has stalled.
    pub fn observe(&mut self, remaining: usize, is_copying: bool, now: Instant) -> Duration {
        if remaining < self.least_remaining {
            (self.least_remaining, self.stalled_for) = (remaining, Duration::ZERO);
        } else if !is_copying {
            self.stalled_for += now - self.observed_at;
        }
        self.observed_at = now;
        self.stalled_for
    }
}

/// Whether a volume or a second copy is leaving the server, and no attempt at that has failed.
pub fn is_copying_from(volumes: &[Volume], server: &str) -> bool {
    parts(volumes).any(|(.., part)| {
        let is_moving = part.node == server && !part.moves_to.is_empty() && part.trouble.is_empty();
        let has_second_copy = part.second.as_ref().is_some_and(|second| second.node == server);
        let is_replaced = part.replacement.as_ref().is_some_and(|copy| {
            copy.is(CopyStatus::Filling) && copy.trouble.is_empty() && !copy.node_down
        });
        is_moving || has_second_copy && is_replaced
    })
}

pub fn stalled_drain_error(node: &Node) -> Error {
    let (name, minutes) = (&node.name, RECOVERY_TIMEOUT.as_secs() / 60);
    let error = Error::refused(format!(
        "the drain of {name} has made no progress for {minutes} minutes, and the server keeps running"
    ));
    Error { causes: node.drain_waits.iter().map(|wait| one_line(wait)).collect(), ..error }.hint(format!(
        "fix this, then run the same command again; `clusterctl node undrain {name}` ends the drain instead"
    ))
}

#[cfg(test)]
mod tests {
    use cluster_pb::control::v1::VolumePart;

    use super::*;

    #[test]
    fn only_time_without_progress_or_copying_counts() {
        let started = Instant::now();
        let mut timer = StallTimer::new(started);
        // A replacement that keeps failing changes the remaining work, but never below its minimum.
        for (second, remaining, is_copying, expected) in [
            (0, 4, false, 0),
            (10, 4, false, 10),
            (5000, 4, true, 10),
            (5010, 5, false, 20),
            (5020, 4, false, 30),
            (5030, 3, false, 0),
        ] {
            let now = started + Duration::from_secs(second);
            assert_eq!(timer.observe(remaining, is_copying, now).as_secs(), expected, "{second} s");
        }
    }

    #[test]
    fn retried_move_is_no_progress() {
        let is_copying = |server, trouble: &str| {
            let (node, moves_to, trouble) = ("old".into(), "new".into(), trouble.into());
            let parts = vec![VolumePart { node, moves_to, trouble, ..Default::default() }];
            is_copying_from(&[Volume { parts, ..Default::default() }], server)
        };
        assert!(is_copying("old", ""));
        assert!(!is_copying("old", "the disk is full") && !is_copying("other", ""));
    }
}
