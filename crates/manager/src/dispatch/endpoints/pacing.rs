//! Limits the share of time that sessions spend on endpoints.
//!
//! Every session examines every snapshot, and a new service changes the entries of every worker. Changes are therefore
//! coalesced for longer if the sessions needed more time for the last snapshot. The first change after a pause is not delayed.

use std::time::Duration;

use tokio::time::Instant;

/// The interval between two snapshots, as a multiple of the time that the sessions needed for the earlier snapshot.
const INTERVAL_FACTOR: u32 = 4;
/// The limits of that interval, for each session. The upper one keeps a single stalled worker from delaying a small cluster.
const MIN_INTERVAL_PER_SESSION: Duration = Duration::from_micros(30);
const MAX_INTERVAL_PER_SESSION: Duration = Duration::from_millis(2);
/// Workers wait only 3 s for the withdrawal of a stopping task, and that must include this interval.
const MAX_INTERVAL: Duration = Duration::from_secs(1);

/// The progress of the sessions with the current snapshot.
pub(super) struct SnapshotPacing {
    pub published_at: Instant,
    /// The time at which a session last moved to a newer snapshot.
    pub examined_at: Instant,
}

impl SnapshotPacing {
    pub fn starting_at(now: Instant) -> Self {
        Self { published_at: now, examined_at: now }
    }

    /// Returns the earliest time for the next snapshot. It moves later while sessions are still busy with the current one.
    pub fn next_snapshot_at(&self, sessions: usize) -> Instant {
        let sessions = u32::try_from(sessions).unwrap_or(u32::MAX);
        let interval = (self.examined_at - self.published_at) * INTERVAL_FACTOR;
        self.published_at
            + interval
                .clamp(MIN_INTERVAL_PER_SESSION * sessions, MAX_INTERVAL_PER_SESSION * sessions)
                .min(MAX_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interval_follows_the_sessions_within_its_limits() {
        let interval_ms = |needed_ms, sessions| {
            let mut pacing = SnapshotPacing::starting_at(Instant::now());
            pacing.examined_at += Duration::from_millis(needed_ms);
            (pacing.next_snapshot_at(sessions) - pacing.published_at).as_millis()
        };
        assert_eq!([0, 100, 9000].map(|needed| interval_ms(needed, 2000)), [60, 400, 1000]);
        assert_eq!(interval_ms(9000, 3), 6);
    }
}
