//! Counters, gauges and histograms, rendered in the Prometheus text format 0.0.4.
//!
//! Each crate declares its metrics in its `metrics.rs` with [`metrics!`](crate::metrics!), and tests them with
//! [`lint_metrics`]. A [`MetricsRegistry`] is not a global, because tests and the simulation run many nodes in one
//! process. Incrementing a counter is one relaxed atomic addition. Only registration and rendering take a lock.
//!
//! Registered series are never removed, so their label values must come from a small, fixed set. Series that come and
//! go, such as per-service series, are instead added at each scrape to the response body, an [`Exposition`].

mod exposition;
mod histogram;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use crate::lock;
use exposition::PrometheusFloat;
pub use exposition::{Exposition, LabelSet};
pub use histogram::Histogram;

/// Allowed suffixes of a metric name, before a counter's `_total`: a base unit, the counted objects, or a state.
const NAME_SUFFIXES: &[&str] = &[
    "bytes",
    "seconds",
    "ratio",
    "cores",
    "connections",
    "entries",
    "failures",
    "gaps",
    "lines",
    "nodes",
    "panics",
    "requests",
    "retries",
    "tasks",
    "second",
    "index",
    "term",
    "info",
    "failed",
    "leader",
    "missing",
    "overdue",
    "paused",
    "up",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricKind {
    Counter,
    Gauge,
    Histogram,
    /// Used only for metrics that other software exports without a type.
    Untyped,
}

/// The declaration of a metric.
#[derive(Debug, PartialEq, Eq)]
pub struct Metric {
    pub name: &'static str,
    pub kind: MetricKind,
    pub labels: &'static [&'static str],
    pub help: &'static str,
}

/// Declares a [`Metric`] constant for each entry, with the doc comment as its help text, and a list `ALL` of these
/// constants.
///
/// ```
/// cluster_daemon::metrics! {
///     /// Bytes that were copied.
///     COPIED: Counter "demo_copied_bytes_total" ["direction"];
/// }
/// assert!(cluster_daemon::metrics::lint_metrics("demo_", ALL).is_empty());
/// ```
#[macro_export]
macro_rules! metrics {
    ($($(#[doc = $help:literal])+ $constant:ident: $kind:ident $name:literal [$($label:literal),*];)+) => {
        $(
            $(#[doc = $help])+
            pub const $constant: &$crate::metrics::Metric = &$crate::metrics::Metric {
                name: $name,
                kind: $crate::metrics::MetricKind::$kind,
                labels: &[$($label),*],
                help: concat!($($help),+).trim_ascii(),
            };
        )+
        /// All metrics of this crate.
        pub const ALL: &[&$crate::metrics::Metric] = &[$($constant),+];
    };
}

/// A monotonically increasing counter. Clones share the value.
#[derive(Clone, Debug, Default)]
pub struct Counter(Arc<AtomicU64>);

impl Counter {
    #[inline]
    pub fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Ordering::Relaxed);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The registered series of one process. Clones share the same registry.
#[derive(Clone, Default)]
pub struct MetricsRegistry(Arc<Mutex<BTreeMap<&'static str, MetricFamily>>>);

#[derive(Clone)]
struct MetricFamily {
    metric: &'static Metric,
    series: BTreeMap<LabelSet, SeriesValue>,
}

#[derive(Clone)]
enum SeriesValue {
    Counter(Counter),
    Gauge(Arc<dyn Fn() -> f64 + Send + Sync>),
    Histogram(Histogram),
}

impl MetricsRegistry {
    /// Returns the counter with these label values, and registers it on first use.
    ///
    /// # Panics
    /// Panics if the metric is not a counter, if the number of label values is wrong, or if a different metric has the
    /// same name.
    pub fn counter(&self, metric: &'static Metric, label_values: &[&str]) -> Counter {
        let mut families = lock(&self.0);
        let series = family_series(&mut families, metric, MetricKind::Counter);
        let create = || SeriesValue::Counter(Counter::default());
        match series.entry(LabelSet::for_metric(metric, label_values)).or_insert_with(create) {
            SeriesValue::Counter(counter) => counter.clone(),
            _ => unreachable!("all series of a family have the same kind"),
        }
    }

    /// Like [`MetricsRegistry::counter`], for a histogram of durations.
    pub fn histogram(&self, metric: &'static Metric, label_values: &[&str]) -> Histogram {
        let mut families = lock(&self.0);
        let series = family_series(&mut families, metric, MetricKind::Histogram);
        let create = || SeriesValue::Histogram(Histogram::default());
        match series.entry(LabelSet::for_metric(metric, label_values)).or_insert_with(create) {
            SeriesValue::Histogram(histogram) => histogram.clone(),
            _ => unreachable!("all series of a family have the same kind"),
        }
    }

    /// Registers a gauge that calls `read` at each rendering, so it costs nothing between scrapes. It replaces an
    /// earlier gauge with the same label values.
    ///
    /// # Panics
    /// Panics under the same conditions as [`MetricsRegistry::counter`].
    pub fn gauge(
        &self,
        metric: &'static Metric,
        label_values: &[&str],
        read: impl Fn() -> f64 + Send + Sync + 'static,
    ) {
        let mut families = lock(&self.0);
        let series = family_series(&mut families, metric, MetricKind::Gauge);
        series
            .insert(LabelSet::for_metric(metric, label_values), SeriesValue::Gauge(Arc::new(read)));
    }

    /// Renders all series, sorted by name and labels.
    pub fn render(&self) -> String {
        // The families are copied to release the lock, because gauge callbacks may take other locks.
        let families = lock(&self.0).clone();
        let (mut exposition, no_labels) = (Exposition::default(), LabelSet::default());
        for MetricFamily { metric, series } in families.into_values() {
            for (labels, value) in &series {
                match value {
                    SeriesValue::Counter(counter) => {
                        exposition.write_sample(metric, "", [labels, &no_labels], counter.get())
                    }
                    SeriesValue::Gauge(read) => exposition.write_sample(
                        metric,
                        "",
                        [labels, &no_labels],
                        PrometheusFloat(read()),
                    ),
                    SeriesValue::Histogram(histogram) => {
                        histogram.write(&mut exposition, metric, labels)
                    }
                }
            }
        }
        exposition.to_string()
    }
}

impl fmt::Debug for MetricsRegistry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(lock(&self.0).keys()).finish()
    }
}

fn family_series<'a>(
    families: &'a mut BTreeMap<&'static str, MetricFamily>,
    metric: &'static Metric,
    kind: MetricKind,
) -> &'a mut BTreeMap<LabelSet, SeriesValue> {
    assert_eq!(metric.kind, kind, "wrong kind for metric {}", metric.name);
    let family =
        families.entry(metric.name).or_insert(MetricFamily { metric, series: BTreeMap::new() });
    assert_eq!(family.metric, metric, "duplicate metric name");
    &mut family.series
}

/// Returns the naming violations in these declarations, for use in tests. Each name must be unique, be in snake case,
/// start with `prefix`, and end with a unit, followed by `_total` for a counter.
pub fn lint_metrics(prefix: &str, metrics: &[&Metric]) -> Vec<String> {
    let is_snake_case = |name: &str| {
        name.starts_with(|c: char| c.is_ascii_lowercase())
            && name.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '_'))
    };
    let mut names = BTreeSet::new();
    let mut violations = Vec::new();
    for &&Metric { name, kind, labels, help } in metrics {
        let counter_stem = name.strip_suffix("_total");
        let unit = counter_stem.unwrap_or(name).rsplit('_').next().unwrap_or_default();
        let rules = [
            (names.insert(name), "is declared twice"),
            (name.starts_with(prefix), "lacks the prefix"),
            (is_snake_case(name), "is not in snake case"),
            (
                counter_stem.is_some() == (kind == MetricKind::Counter),
                "must end in _total if and only if it is a counter",
            ),
            (NAME_SUFFIXES.contains(&unit), "does not end with a known unit"),
            (
                labels.iter().all(|label| is_snake_case(label)),
                "has a label that is not in snake case",
            ),
            (BTreeSet::from_iter(labels).len() == labels.len(), "has a label twice"),
            (help.ends_with('.'), "has a help text that does not end with a period"),
        ];
        let broken = rules.into_iter().filter(|(passed, _)| !passed);
        violations.extend(broken.map(|(_, problem)| format!("{name}: {problem}")));
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    metrics! {
        /// Bytes below C:\ that
        /// were "copied".
        COPIED: Counter "demo_copied_bytes_total" ["from", "to"];
        /// Open now.
        OPEN: Gauge "demo_connections" [];
        /// Waits.
        WAIT: Histogram "demo_wait_seconds" ["for"];
    }

    #[test]
    fn histogram_buckets_are_cumulative() {
        let registry = MetricsRegistry::default();
        for ms in [1, 2, 60_000] {
            registry.histogram(WAIT, &["disk"]).observe(std::time::Duration::from_millis(ms));
        }
        let text = registry.render();
        for line in [
            "# TYPE demo_wait_seconds histogram",
            r#"demo_wait_seconds_bucket{for="disk",le="0.0005"} 0"#,
            r#"demo_wait_seconds_bucket{for="disk",le="0.001"} 1"#,
            r#"demo_wait_seconds_bucket{for="disk",le="10"} 2"#,
            r#"demo_wait_seconds_bucket{for="disk",le="+Inf"} 3"#,
            r#"demo_wait_seconds_sum{for="disk"} 60.003"#,
            r#"demo_wait_seconds_count{for="disk"} 3"#,
        ] {
            assert!(text.lines().any(|actual| actual == line), "{line} in {text}");
        }
    }

    #[test]
    fn samples_of_a_scrape_are_grouped_by_metric() {
        let (mut exposition, shared) = (Exposition::default(), LabelSet::new([("name", "web.1")]));
        exposition.add_with_labels(OPEN, &shared, &[], 1.0);
        exposition.add_with_labels(COPIED, &shared, &["a", "b"], 2.5);
        exposition.add(OPEN, &[], 3.0);
        let text = exposition.to_string();
        let samples: Vec<_> = text.lines().filter(|line| !line.starts_with('#')).collect();
        let copied = r#"demo_copied_bytes_total{name="web.1",from="a",to="b"} 2.5"#;
        assert_eq!(samples, [r#"demo_connections{name="web.1"} 1"#, "demo_connections 3", copied]);
        assert_eq!(text.matches("# TYPE").count(), 2);
    }

    #[test]
    fn series_are_grouped_sorted_and_escaped() {
        let registry = MetricsRegistry::default();
        registry.counter(COPIED, &["z", "a\\b\"c\nd"]).add(u64::MAX);
        registry.gauge(OPEN, &[], || 1.5);
        registry.counter(COPIED, &["a", ""]).add(2);
        registry.counter(COPIED, &["a", ""]).add(3);
        let expected = r#"# HELP demo_connections Open now.
# TYPE demo_connections gauge
demo_connections 1.5
# HELP demo_copied_bytes_total Bytes below C:\\ that were "copied".
# TYPE demo_copied_bytes_total counter
demo_copied_bytes_total{from="a",to=""} 5
demo_copied_bytes_total{from="z",to="a\\b\"c\nd"} 18446744073709551615
"#;
        assert_eq!(registry.render(), expected);
    }

    #[test]
    fn nan_and_infinity_use_prometheus_spelling() {
        let registry = MetricsRegistry::default();
        let values = [(f64::NAN, "NaN"), (f64::INFINITY, "+Inf"), (f64::NEG_INFINITY, "-Inf")];
        for (value, text) in values {
            registry.gauge(OPEN, &[], move || value);
            assert!(registry.render().ends_with(&format!("gauge\ndemo_connections {text}\n")));
        }
    }

    #[test]
    #[should_panic(expected = "duplicate metric name")]
    fn duplicate_metric_name_panics() {
        let registry = MetricsRegistry::default();
        registry.gauge(OPEN, &[], || 0.0);
        registry.gauge(const { &Metric { help: "Something else.", ..*OPEN } }, &[], || 0.0);
    }

    #[test]
    fn lint_reports_each_violated_rule() {
        assert_eq!(lint_metrics("demo_", ALL), Vec::<String>::new());
        assert_eq!(lint_metrics("demo_", &[OPEN, OPEN]), ["demo_connections: is declared twice"]);
        for (invalid, problem) in [
            (Metric { name: "other_connections", ..*OPEN }, "prefix"),
            (Metric { name: "demo_Open_connections", ..*OPEN }, "snake case"),
            (Metric { name: "demo_connections_total", ..*OPEN }, "_total"),
            (Metric { name: "demo_copied_bytes", ..*COPIED }, "_total"),
            (Metric { name: "demo_wait_ms", ..*OPEN }, "unit"),
            (Metric { labels: &["__name"], ..*OPEN }, "label that"),
            (Metric { labels: &["a", "a"], ..*OPEN }, "label twice"),
            (Metric { help: "", ..*OPEN }, "help"),
        ] {
            let violations = lint_metrics("demo_", &[&invalid]);
            assert!(violations.len() == 1 && violations[0].contains(problem), "{violations:?}");
        }
    }
}
