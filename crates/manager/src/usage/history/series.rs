//! The usage history of one service, worker or cluster: an hour in steps of 10 s, and a day in steps of 5 min.

use std::collections::VecDeque;

use cluster_pb::control::v1::{GetHistoryResponse, HistoryPoint};
use cluster_pb::peer::v1::{HistorySeries, history_series};

pub const SAMPLE_INTERVAL_MS: u64 = HOUR.step_ms;
const HOUR: Resolution = Resolution { step_ms: 10_000, steps: 360 };
const DAY: Resolution = Resolution { step_ms: 300_000, steps: 288 };

#[derive(Clone, Copy)]
struct Resolution {
    step_ms: u64,
    steps: usize,
}

/// A [`HistoryPoint`] in 8 bytes. Each value is a floating-point number with 11 significant bits.
#[derive(Clone, Copy)]
struct PackedPoint([u16; 4]);

impl PackedPoint {
    const ABSENT: u16 = u16::MAX;
    const GAP: Self = Self([Self::ABSENT; 4]);

    fn pack(point: &HistoryPoint) -> Self {
        let pack = |value: u64| {
            let shift = (u64::BITS - value.leading_zeros()).saturating_sub(11);
            u16::try_from((u64::from(shift) << 10) + (value >> shift)).unwrap_or(Self::ABSENT)
        };
        let values =
            [point.cpu_microcores, point.memory_bytes, point.memory_permille, point.ready_tasks];
        Self(values.map(|value| value.map_or(Self::ABSENT, pack)))
    }

    fn unpack(self) -> HistoryPoint {
        let [cpu_microcores, memory_bytes, memory_permille, ready_tasks] = self.0.map(|code| {
            let shift = (code >> 10).saturating_sub(1);
            (code != Self::ABSENT).then(|| u64::from(code - (shift << 10)) << shift)
        });
        HistoryPoint { cpu_microcores, memory_bytes, memory_permille, ready_tasks }
    }
}

/// The points of consecutive steps. A step's number is its start time divided by its length.
#[derive(Default)]
struct PointRing {
    last_step: u64,
    points: VecDeque<PackedPoint>,
}

impl PointRing {
    /// Stores the newest point. After the clock was set back, the points of later steps are discarded.
    fn set(&mut self, resolution: Resolution, step: u64, point: PackedPoint) {
        let steps = |count: u64| usize::try_from(count).unwrap_or(usize::MAX);
        let overwritten = steps((self.last_step + 1).saturating_sub(step));
        self.points.truncate(self.points.len().saturating_sub(overwritten));
        self.points.reserve_exact(resolution.steps.saturating_sub(self.points.len()));
        let gaps = steps(step.saturating_sub(self.last_step + 1)).min(resolution.steps);
        for point in std::iter::repeat_n(PackedPoint::GAP, gaps).chain([point]) {
            if self.points.len() >= resolution.steps {
                self.points.pop_front();
            }
            self.points.push_back(point);
        }
        self.last_step = step;
    }

    fn get(&self, step: u64) -> HistoryPoint {
        let age = self.last_step.checked_sub(step).and_then(|age| usize::try_from(age).ok());
        let point = age.and_then(|age| self.points.iter().rev().nth(age));
        point.map(|point| point.unpack()).unwrap_or_default()
    }

    fn to_pb(&self) -> history_series::Points {
        let packed =
            self.points.iter().flat_map(|point| point.0).flat_map(u16::to_le_bytes).collect();
        history_series::Points { last_step: self.last_step, packed }
    }

    fn from_pb(resolution: Resolution, points: Option<history_series::Points>) -> Self {
        let history_series::Points { last_step, packed } = points.unwrap_or_default();
        let point = |bytes: &[u8; 8]| {
            PackedPoint([0, 2, 4, 6].map(|at| u16::from_le_bytes([bytes[at], bytes[at + 1]])))
        };
        let skipped = (packed.len() / 8).saturating_sub(resolution.steps);
        Self { last_step, points: packed.as_chunks().0.iter().skip(skipped).map(point).collect() }
    }
}

#[derive(Default)]
pub struct UsageSeries {
    hour: PointRing,
    day: PointRing,
}

impl UsageSeries {
    pub fn record(&mut self, at_ms: u64, sample: &HistoryPoint) {
        let (step, day_step) = (at_ms / HOUR.step_ms, at_ms / DAY.step_ms);
        self.hour.set(HOUR, step, PackedPoint::pack(sample));
        let first_step = day_step * (DAY.step_ms / HOUR.step_ms);
        let samples: Vec<HistoryPoint> =
            (first_step..=step).map(|step| self.hour.get(step)).collect();
        self.day.set(DAY, day_step, PackedPoint::pack(&summarize(&samples)));
    }

    pub fn read(&self, is_day: bool, now_ms: u64) -> GetHistoryResponse {
        let (ring, Resolution { step_ms, steps }) =
            if is_day { (&self.day, DAY) } else { (&self.hour, HOUR) };
        let last_step = now_ms / step_ms;
        let first_step = (last_step + 1).saturating_sub(steps as u64);
        let points = (first_step..=last_step).map(|step| ring.get(step)).collect();
        GetHistoryResponse { points, start_ms: first_step * step_ms, step_ms }
    }

    /// Returns the number of steps that are not gaps.
    pub fn recorded_steps(&self) -> usize {
        self.hour
            .points
            .iter()
            .chain(&self.day.points)
            .filter(|point| point.0 != PackedPoint::GAP.0)
            .count()
    }

    pub fn to_pb(&self, id: u64) -> HistorySeries {
        HistorySeries { id, hour: Some(self.hour.to_pb()), day: Some(self.day.to_pb()) }
    }

    pub fn from_pb(series: HistorySeries) -> Self {
        Self {
            hour: PointRing::from_pb(HOUR, series.hour),
            day: PointRing::from_pb(DAY, series.day),
        }
    }
}

/// Combines samples so that a short peak of memory or a short outage stays visible.
fn summarize(samples: &[HistoryPoint]) -> HistoryPoint {
    let cpu = samples.iter().filter_map(|sample| sample.cpu_microcores);
    let (sum, count) =
        cpu.fold((0u64, 0), |(sum, count), value| (sum.saturating_add(value), count + 1));
    HistoryPoint {
        cpu_microcores: sum.checked_div(count),
        memory_bytes: samples.iter().filter_map(|sample| sample.memory_bytes).max(),
        memory_permille: samples.iter().filter_map(|sample| sample.memory_permille).max(),
        ready_tasks: samples.iter().filter_map(|sample| sample.ready_tasks).min(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A time at which a step of both resolutions begins.
    const START_MS: u64 = 1_000 * DAY.step_ms;

    fn sample(value: u64) -> HistoryPoint {
        let value = Some(value);
        HistoryPoint {
            cpu_microcores: value,
            memory_bytes: value,
            memory_permille: None,
            ready_tasks: value,
        }
    }

    fn last_values(series: &UsageSeries, now_ms: u64, count: usize) -> Vec<Option<u64>> {
        let points = series.read(false, now_ms).points;
        points[points.len() - count..].iter().map(|point| point.ready_tasks).collect()
    }

    #[test]
    fn packing_keeps_small_numbers_exactly_and_large_ones_to_a_thousandth() {
        for value in (0..64).flat_map(|shift| [1u64 << shift, (1 << shift) - 1, u64::MAX >> shift])
        {
            let point = PackedPoint::pack(&sample(value)).unpack();
            let error = value - point.memory_bytes.unwrap();
            assert!(error <= value / 1024 && (value >= 2048 || error == 0), "{value}");
            assert_eq!(point.memory_permille, None);
        }
    }

    #[test]
    fn missed_samples_stay_gaps_and_a_clock_step_discards_the_future() {
        let mut series = UsageSeries::default();
        series.record(START_MS, &sample(1));
        series.record(START_MS + 30_000, &sample(2));
        assert_eq!(
            last_values(&series, START_MS + 40_000, 5),
            [Some(1), None, None, Some(2), None]
        );
        series.record(START_MS + 10_000, &sample(3));
        assert_eq!(
            last_values(&series, START_MS + 40_000, 5),
            [Some(1), Some(3), None, None, None]
        );
    }

    #[test]
    fn day_keeps_mean_cpu_peak_memory_and_fewest_ready_tasks() {
        let mut series = UsageSeries::default();
        for (step, value) in (0..).zip([10, 100, 1]) {
            series.record(START_MS + step * 10_000, &sample(value));
        }
        let point = series.read(true, START_MS).points.pop().unwrap();
        assert_eq!(
            (point.cpu_microcores, point.memory_bytes, point.ready_tasks),
            (Some(37), Some(100), Some(1))
        );
    }

    #[test]
    fn full_series_is_bounded_and_survives_a_copy() {
        let mut series = UsageSeries::default();
        (0..10_000).for_each(|step| series.record(START_MS + step * 10_000, &sample(step % 1000)));
        let bytes = (series.hour.points.capacity() + series.day.points.capacity())
            * size_of::<PackedPoint>();
        assert!(bytes * super::super::MAX_SERIES < 16 << 20, "{bytes}");
        let (copy, now_ms) = (UsageSeries::from_pb(series.to_pb(1)), START_MS + 9_999 * 10_000);
        for is_day in [false, true] {
            assert!(
                series.read(is_day, now_ms).points.iter().all(|point| point.ready_tasks.is_some())
            );
            assert_eq!(copy.read(is_day, now_ms), series.read(is_day, now_ms));
        }
    }
}
