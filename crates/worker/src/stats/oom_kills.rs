//! Counts the OOM kills of the last hour in each running container. The kernel keeps only a total, without times.

use std::collections::BTreeMap;

use cluster_model::TaskId;

const MINUTE_MS: u64 = 60_000;

pub struct OomReading {
    pub task: TaskId,
    pub started_ms: u64,
    /// The total since the container started.
    pub kills: u64,
}

#[derive(Default)]
pub struct OomKills(BTreeMap<TaskId, OomHistory>);

#[derive(Default)]
struct OomHistory {
    total: u64,
    by_minute: BTreeMap<u64, u64>,
}

impl OomKills {
    /// Records the readings of all running containers, and drops the history of all other containers.
    pub fn record(&mut self, readings: impl IntoIterator<Item = OomReading>, now_ms: u64) {
        let mut previous = std::mem::take(&mut self.0);
        for OomReading { task, started_ms, kills } in readings {
            let old_history = previous.remove(&task);
            // The times of the kills in a container's first reading are unknown. They are dated at the container's
            // start, so that old kills do not look recent after a worker restart.
            let at_ms = if old_history.is_some() { now_ms } else { started_ms };
            let mut history = old_history.unwrap_or_default();
            if kills > history.total {
                *history.by_minute.entry(at_ms / MINUTE_MS).or_default() += kills - history.total;
                history.total = kills;
            }
            history.by_minute.retain(|minute, _| minute.abs_diff(now_ms / MINUTE_MS) <= 60);
            self.0.insert(task, history);
        }
    }

    pub fn count_in_last_hour(&self, task: TaskId) -> u64 {
        self.0.get(&task).map_or(0, |history| history.by_minute.values().sum())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kills_expire_after_an_hour_even_across_restarts() {
        let task = TaskId(1);
        let count = |history: &mut OomKills, (minute, kills): (u64, u64)| {
            history.record([OomReading { task, started_ms: 0, kills }], minute * MINUTE_MS);
            history.count_in_last_hour(task)
        };
        let mut history = OomKills::default();
        let readings = [(1, 2), (30, 5), (61, 5), (91, 5), (92, 6)];
        assert_eq!(readings.map(|reading| count(&mut history, reading)), [2, 5, 3, 0, 1]);
        assert_eq!(count(&mut OomKills::default(), (200, 6)), 0);
        history.record([], 93 * MINUTE_MS);
        assert!(history.0.is_empty());
    }
}
