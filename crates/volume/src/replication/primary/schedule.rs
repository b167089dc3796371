//! Decides when the next round (replicated snapshot) of a copy runs.
//!
//! A round is *due* three times in each `max-loss` period, the accepted replication lag. In between, the file system is
//! polled every second, and an *early* round runs if it has changed. A round slows the task's writes down, so early rounds
//! may take only a limited share of the time.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::lock;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::{Primaries, RETRY_DELAY, ReplicationLink};
use crate::unwind::{blocking, catch_panic};

/// Maximum interval between rounds, regardless of `max-loss`.
const MAX_ROUND_INTERVAL: Duration = Duration::from_secs(600);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// Minimum time from the start of a round or poll to the next poll.
const CHANGE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Early rounds take at most one part in this many of the time.
const TIME_SHARES: u32 = 10;

pub(super) struct RoundSchedule {
    /// When the next round is due, or `None` while a round or a poll is running.
    pub due: Option<Instant>,
    /// When the file system is polled next. `None` after a failed round.
    poll_at: Option<Instant>,
    /// The generation of the file system at the last poll.
    generation: Option<u64>,
    failures: u32,
    last_round_duration: Duration,
    /// The part's consistency group: the directories of all volume copies used by the last container that used it.
    pub group_dirs: BTreeSet<PathBuf>,
}

impl RoundSchedule {
    pub fn new() -> Self {
        let (due, group_dirs) = (Some(Instant::now()), BTreeSet::new());
        Self {
            due,
            poll_at: None,
            generation: None,
            failures: 0,
            last_round_duration: Duration::ZERO,
            group_dirs,
        }
    }

    /// Schedules the next round after one that began at `started`. `interval` is the longest time between two rounds.
    fn record_round(&mut self, started: Instant, has_succeeded: bool, interval: Duration) {
        if has_succeeded {
            // A single long round, such as the first one after a failover, causes no pause.
            let previous = std::mem::replace(&mut self.last_round_duration, started.elapsed());
            let pause = CHANGE_POLL_INTERVAL.max(previous.min(started.elapsed()) * TIME_SHARES);
            (self.due, self.poll_at) = (Some(started + interval), Some(started + pause));
            self.failures = 0;
        } else {
            let delay = MAX_RETRY_DELAY.min(RETRY_DELAY * (1 << self.failures.min(5)));
            (self.due, self.poll_at) = (Some(Instant::now() + delay), None);
            self.failures += 1;
        }
    }
}

impl Primaries {
    pub(super) fn start_round_if_due(
        self: &Arc<Self>,
        link: &Arc<ReplicationLink>,
        running: &mut JoinSet<()>,
    ) {
        let started = Instant::now();
        let (Some(due), poll_at) = ({
            let schedule = lock(&link.schedule);
            (schedule.due, schedule.poll_at)
        }) else {
            return;
        };
        if due > started && poll_at.is_none_or(|poll_at| poll_at > started) {
            return;
        }
        let (group, is_whole_group) = self.consistency_group(link);
        // The round of a group freezes its container, which must not happen every second.
        if due > started && group.len() > 1
            || group.iter().any(|member| lock(&member.schedule).due.is_none())
        {
            return;
        }
        let dues: Vec<_> = group.iter().map(|member| lock(&member.schedule).due.take()).collect();
        let primaries = self.clone();
        running.spawn(async move {
            if due > started && !primaries.poll_for_changes(&group).await {
                for (member, due) in group.iter().zip(dues) {
                    let mut schedule = lock(&member.schedule);
                    (schedule.due, schedule.poll_at) = (due, Some(started + CHANGE_POLL_INTERVAL));
                }
                return;
            }
            let outcome = catch_panic(primaries.replicate(&group, is_whole_group, false)).await;
            let outcome = outcome.unwrap_or_else(|error| {
                for member in &group {
                    lock(&member.status).record_round_failure(error.to_string(), None);
                }
                Err(io::Error::other(error))
            });
            // A copy that was filled alone joins its group at once.
            let max_loss_ms = group.iter().map(|member| lock(&member.status).max_loss_ms).min();
            let interval_ms = max_loss_ms.filter(|_| is_whole_group).unwrap_or(0) / 3;
            let interval = Duration::from_millis(interval_ms).min(MAX_ROUND_INTERVAL);
            for member in &group {
                lock(&member.schedule).record_round(started, outcome.is_ok(), interval);
            }
        });
    }

    /// Returns whether a file system of the group has changed since the last poll. This starts no process, unlike the
    /// check of a round. Errors are left to the next round that is due.
    async fn poll_for_changes(&self, group: &[Arc<ReplicationLink>]) -> bool {
        let (file_systems, group) = (self.volumes.node.file_systems.clone(), group.to_vec());
        let poll = blocking(move || {
            let mut has_changed = false;
            for member in group {
                let generation = file_systems.generation(&member.copy_dir)?;
                let previous =
                    std::mem::replace(&mut lock(&member.schedule).generation, generation);
                has_changed |= previous != generation;
            }
            Ok(has_changed)
        });
        poll.await.unwrap_or(false)
    }
}
