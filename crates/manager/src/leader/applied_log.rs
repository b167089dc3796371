//! Notes on every manager when it applied the log, so that [waits](cluster_planner::applied_times) outlast a leader.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use cluster_daemon::lock;
use cluster_planner::applied_times::{AppliedTimes, LeaderTime};

use crate::context::ManagerContext;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// With this many samples, every second one of the older half is dropped. That lengthens only waits that are long already.
const MAX_SAMPLES: usize = 4096;

/// Pairs of a log index and a time by which it was applied.
#[derive(Default)]
pub struct AppliedLog(Mutex<Vec<(u64, Instant)>>);

impl AppliedLog {
    fn record(&self, index: u64, now: Instant) {
        let mut samples = lock(&self.0);
        if samples.len() >= MAX_SAMPLES {
            let mut position = 0;
            samples.retain(|_| {
                position += 1;
                position % 2 == 0 || position > MAX_SAMPLES / 2
            });
        }
        // An imported sample may be ahead of this manager.
        if samples.last().is_none_or(|(last, _)| *last < index) {
            samples.push((index, now));
        }
    }

    /// Returns the ages of the samples, for a follower that may have been restarted.
    pub fn export<T: FromIterator<(u64, u64)>>(&self, outage_end: Option<Instant>) -> T {
        self.before(Instant::now(), outage_end)
            .0
            .as_deref()
            .unwrap_or_default()
            .iter()
            .copied()
            .collect()
    }

    /// Adopts a leader's samples if they reach further back. Their time in transit only makes waits longer.
    pub fn import(&self, ages_ms: impl IntoIterator<Item = (u64, u64)>, now: Instant) {
        let to_sample = |(index, ms)| Some((index, now.checked_sub(Duration::from_millis(ms))?));
        let mut merged: Vec<_> = ages_ms.into_iter().filter_map(to_sample).collect();
        merged.sort_unstable();
        let mut samples = lock(&self.0);
        if let (Some(oldest), Some(&(last_index, _))) = (merged.first(), merged.last())
            && samples.first().is_none_or(|(_, at)| oldest.1 < *at)
        {
            merged.extend(samples.iter().filter(|(index, _)| *index > last_index));
            *samples = merged;
        }
    }

    /// No wait counts from before `outage_end`, because nothing could make progress without a leader.
    fn before(&self, leader_since: Instant, outage_end: Option<Instant>) -> AppliedTimes {
        let age_ms = |at: Instant| {
            u64::try_from(
                leader_since
                    .saturating_duration_since(outage_end.map_or(at, |end| at.max(end)))
                    .as_millis(),
            )
        };
        let samples = lock(&self.0);
        AppliedTimes(Some(
            samples.iter().map(|(index, at)| (*index, age_ms(*at).unwrap_or(0))).collect(),
        ))
    }
}

pub async fn run(context: ManagerContext) -> anyhow::Result<()> {
    let mut applied = context.raft.subscribe_applied();
    loop {
        let index = *applied.borrow_and_update();
        context.health.applied_log.record(index, Instant::now());
        applied.changed().await?;
        tokio::time::sleep_until(context.clock.next_tick(SAMPLE_INTERVAL)).await;
    }
}

/// The source of the time for the planners of one term.
#[derive(Clone)]
pub struct LeaderClock {
    since: Instant,
    applied: AppliedTimes,
}

impl LeaderClock {
    pub fn start(context: &ManagerContext) -> Self {
        let since = Instant::now();
        Self {
            since,
            applied: context
                .health
                .applied_log
                .before(since, context.dispatch.leader_contact.outage_end()),
        }
    }

    pub fn time(&self, context: &ManagerContext, clock: crate::clock::ClockReading) -> LeaderTime {
        let now = clock.plan_time(context.clock.wall_clock_ms(), self.since);
        LeaderTime { now, applied: self.applied.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_bounded_and_keep_the_recent_past_exact() {
        let (log, start) = (AppliedLog::default(), Instant::now());
        let at = |second| start + Duration::from_secs(second);
        (0..100_000).for_each(|index| log.record(index, at(index)));
        let samples = log.before(at(100_000), None).0.unwrap();
        assert!(samples.len() <= MAX_SAMPLES);
        assert_eq!(samples[samples.len() - 2_000], (98_000, 2_000_000));
        assert_eq!(log.before(at(100_000), Some(at(99_999))).0.unwrap()[0].1, 1_000);
    }

    #[test]
    fn restarted_manager_adopts_the_leaders_samples() {
        let (log, now) = (AppliedLog::default(), Instant::now() + Duration::from_secs(60));
        log.record(7, now);
        log.import([(9, 1_000), (5, 20_000)], now);
        log.record(8, now);
        log.import([(9, 0)], now);
        assert_eq!(*log.before(now, None).0.unwrap(), [(5, 20_000), (9, 1_000)]);
    }
}
