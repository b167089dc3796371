//! Integrates the usage rates of containers (the protobuf message `InUse`) into the cumulative counters that Docker's
//! clients expect.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};

use cluster_pb::control::v1::InUse;

pub const SAMPLE_INTERVAL_MS: u64 = 1000;
/// Time after which unused counters may be evicted. This is longer than the polling interval of clients.
const COUNTER_TTL_MS: u64 = 10 * 60 * 1000;
const MAX_TRACKED_TASKS: usize = 50_000;

/// Usage counters by task ID. The counters persist between requests, because some clients compute rates from the
/// difference between two responses.
#[derive(Default)]
pub struct UsageCounterStore(Mutex<HashMap<String, UsageCounters>>);

#[derive(Clone, Copy, Debug, Default)]
pub struct UsageCounters {
    pub updated_at_ms: u64,
    /// Total time that the counters cover.
    pub elapsed_ms: u64,
    pub cpu_nanos: u64,
    /// Bytes received, transmitted, read and written, in thousandths of a byte.
    pub io_millibytes: [u64; 4],
}

impl UsageCounterStore {
    pub fn update(&self, task_id: &str, usage: &InUse, now_ms: u64) -> UsageCounters {
        let mut by_task = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // Evict expired counters only when the map is full, before it has to grow.
        if by_task.len() == by_task.capacity() || by_task.len() >= MAX_TRACKED_TASKS {
            by_task.retain(|_, counters| counters.updated_at_ms + COUNTER_TTL_MS > now_ms);
        }
        // New counters start one interval in the past, so that the first response already has a delta.
        let initial = UsageCounters {
            updated_at_ms: now_ms.saturating_sub(SAMPLE_INTERVAL_MS),
            ..UsageCounters::default()
        };
        let counters = by_task.get(task_id).unwrap_or(&initial).advance(usage, now_ms);
        if by_task.len() < MAX_TRACKED_TASKS || by_task.contains_key(task_id) {
            by_task.insert(task_id.to_owned(), counters);
        }
        counters
    }
}

impl UsageCounters {
    fn advance(mut self, usage: &InUse, now_ms: u64) -> Self {
        let delta_ms = now_ms.saturating_sub(self.updated_at_ms);
        let add =
            |sum: &mut u64, rate: u64| *sum = sum.saturating_add(rate.saturating_mul(delta_ms));
        // One microcore for one millisecond is one nanosecond of CPU time.
        add(&mut self.cpu_nanos, usage.cpu_microcores);
        let rates = [usage.receive_rate, usage.transmit_rate, usage.read_rate, usage.write_rate];
        self.io_millibytes.iter_mut().zip(rates).for_each(|(sum, rate)| add(sum, rate));
        Self { updated_at_ms: now_ms, elapsed_ms: self.elapsed_ms + delta_ms, ..self }
    }
}
