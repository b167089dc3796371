//! Integrates the usage rates of containers into the counters that Docker's clients expect.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};

use cluster_pb::control::v1::InUse;

pub const PERIOD_MS: u64 = 1000;
/// Longer than the period of programs that poll.
const METER_KEPT_MS: u64 = 10 * 60 * 1000;
const METERS_MAX: usize = 50_000;

/// By task. They outlast requests, because some programs compare two of them.
#[derive(Default)]
pub struct Meters(Mutex<HashMap<String, Meter>>);

#[derive(Clone, Copy, Debug, Default)]
pub struct Meter {
    pub at_ms: u64,
    /// For how long it has counted.
    pub counted_ms: u64,
    pub cpu_nanos: u64,
    /// Thousandths of bytes: received, transmitted, read, written.
    pub traffic: [u64; 4],
}

impl Meters {
    pub fn read(&self, task_id: &str, in_use: &InUse, now_ms: u64) -> Meter {
        let mut meters = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if meters.len() == meters.capacity() || meters.len() >= METERS_MAX {
            meters.retain(|_, meter| meter.at_ms + METER_KEPT_MS > now_ms);
        }
        // A new one has counted for a period, so that the first answer has a difference.
        let new = Meter { at_ms: now_ms.saturating_sub(PERIOD_MS), ..Meter::default() };
        let meter = meters.get(task_id).unwrap_or(&new).advanced(in_use, now_ms);
        if meters.len() < METERS_MAX || meters.contains_key(task_id) {
            meters.insert(task_id.to_owned(), meter);
        }
        meter
    }
}

impl Meter {
    fn advanced(mut self, in_use: &InUse, now_ms: u64) -> Self {
        let ms = now_ms.saturating_sub(self.at_ms);
        let add = |sum: &mut u64, rate: u64| *sum = sum.saturating_add(rate.saturating_mul(ms));
        // A millionth of a core for a millisecond is a nanosecond.
        add(&mut self.cpu_nanos, in_use.cpu_microcores);
        let rates =
            [in_use.receive_rate, in_use.transmit_rate, in_use.read_rate, in_use.write_rate];
        self.traffic.iter_mut().zip(rates).for_each(|(sum, rate)| add(sum, rate));
        Self { at_ms: now_ms, counted_ms: self.counted_ms + ms, ..self }
    }
}
