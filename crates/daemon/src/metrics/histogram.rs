//! A histogram of durations with fixed buckets.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::exposition::PrometheusFloat;
use super::{Exposition, LabelSet, Metric};

/// Upper bounds of the buckets, in seconds. They range from a fast disk write to a leader election.
const BUCKET_BOUNDS: [f64; 15] = [
    0.0005,
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    5.0,
    10.0,
    f64::INFINITY,
];

/// A histogram of durations. Clones share the counts.
#[derive(Clone, Debug, Default)]
pub struct Histogram(Arc<HistogramCounts>);

#[derive(Debug, Default)]
struct HistogramCounts {
    /// Non-cumulative counts: each observation is in one bucket, and rendering accumulates them.
    buckets: [AtomicU64; BUCKET_BOUNDS.len()],
    sum_nanos: AtomicU64,
}

impl Histogram {
    pub fn observe(&self, duration: Duration) {
        let bucket = BUCKET_BOUNDS.partition_point(|bound| *bound < duration.as_secs_f64());
        self.0.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        self.0.sum_nanos.fetch_add(nanos, Ordering::Relaxed);
    }

    pub(super) fn write(
        &self,
        exposition: &mut Exposition,
        metric: &'static Metric,
        labels: &LabelSet,
    ) {
        let no_labels = LabelSet::default();
        let mut count = 0;
        for (bound, bucket) in BUCKET_BOUNDS.into_iter().zip(&self.0.buckets) {
            count += bucket.load(Ordering::Relaxed);
            let le_label =
                LabelSet::default().with_label("le", &PrometheusFloat(bound).to_string());
            exposition.write_sample(metric, "_bucket", [labels, &le_label], count);
        }
        let sum = Duration::from_nanos(self.0.sum_nanos.load(Ordering::Relaxed));
        exposition.write_sample(metric, "_sum", [labels, &no_labels], sum.as_secs_f64());
        exposition.write_sample(metric, "_count", [labels, &no_labels], count);
    }
}
