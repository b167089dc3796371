//! Counters, gauges and histograms of a process, and their text in Prometheus' format 0.0.4.
//!
//! A crate declares its metrics in its `metrics.rs`, with [`metrics!`](crate::metrics!), and tests them with
//! [`problems`]. A [`Registry`] is a value and no global, because tests and the simulation run many nodes in one
//! process. Counting is one relaxed atomic addition; only registering and rendering take a lock.
//!
//! Registered series are never removed, so their label values must come from a small, fixed set. Others are written
//! into an [`Exposition`] at each scrape.

mod exposition;
mod histogram;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use crate::lock;
use exposition::Float;
pub use exposition::{Exposition, Labels};
pub use histogram::Histogram;

/// What a name ends with, before a counter's `_total`: a base unit, the things that are counted, or a state.
const UNITS: &[&str] = &[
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
    /// Only for names that other programs have given no type.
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

/// Declares a constant [`Metric`] for each entry, with the doc comment as its help, and `ALL` with all of them.
///
/// ```
/// cluster_daemon::metrics! {
///     /// Bytes that were copied.
///     COPIED: Counter "demo_copied_bytes_total" ["direction"];
/// }
/// assert!(cluster_daemon::metrics::problems("demo_", ALL).is_empty());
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

/// One series that only grows. Clones share it.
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

/// The series of one process. Clones share them.
#[derive(Clone, Default)]
pub struct Registry(Arc<Mutex<BTreeMap<&'static str, Family>>>);

#[derive(Clone)]
struct Family {
    metric: &'static Metric,
    series: BTreeMap<Labels, Series>,
}

#[derive(Clone)]
enum Series {
    Counter(Counter),
    Gauge(Arc<dyn Fn() -> f64 + Send + Sync>),
    Histogram(Histogram),
}

impl Registry {
    /// The counter with these values of the metric's labels; the same one for the same values.
    ///
    /// # Panics
    /// If the metric is no counter or has another number of labels, or if another one has its name.
    pub fn counter(&self, metric: &'static Metric, values: &[&str]) -> Counter {
        let mut families = lock(&self.0);
        let series = series_of(&mut families, metric, MetricKind::Counter);
        let new = || Series::Counter(Counter::default());
        match series.entry(Labels::of(metric, values)).or_insert_with(new) {
            Series::Counter(counter) => counter.clone(),
            _ => unreachable!("the series of a family are of its kind"),
        }
    }

    /// As [`Registry::counter`], for durations.
    pub fn histogram(&self, metric: &'static Metric, values: &[&str]) -> Histogram {
        let mut families = lock(&self.0);
        let series = series_of(&mut families, metric, MetricKind::Histogram);
        let new = || Series::Histogram(Histogram::default());
        match series.entry(Labels::of(metric, values)).or_insert_with(new) {
            Series::Histogram(histogram) => histogram.clone(),
            _ => unreachable!("the series of a family are of its kind"),
        }
    }

    /// A gauge whose value is read at each rendering, so it costs nothing in between. It replaces an earlier one
    /// with the same values.
    ///
    /// # Panics
    /// As [`Registry::counter`].
    pub fn gauge(
        &self,
        metric: &'static Metric,
        values: &[&str],
        read: impl Fn() -> f64 + Send + Sync + 'static,
    ) {
        let mut families = lock(&self.0);
        let series = series_of(&mut families, metric, MetricKind::Gauge);
        series.insert(Labels::of(metric, values), Series::Gauge(Arc::new(read)));
    }

    /// All series, sorted by name and labels.
    pub fn render(&self) -> String {
        // A copy: gauges may take locks of their own.
        let families = lock(&self.0).clone();
        let (mut text, none) = (Exposition::default(), Labels::default());
        for Family { metric, series } in families.into_values() {
            for (labels, series) in &series {
                match series {
                    Series::Counter(counter) => {
                        text.line(metric, "", [labels, &none], counter.get())
                    }
                    Series::Gauge(read) => text.line(metric, "", [labels, &none], Float(read())),
                    Series::Histogram(histogram) => histogram.write(&mut text, metric, labels),
                }
            }
        }
        text.to_string()
    }
}

impl fmt::Debug for Registry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(lock(&self.0).keys()).finish()
    }
}

fn series_of<'a>(
    families: &'a mut BTreeMap<&'static str, Family>,
    metric: &'static Metric,
    kind: MetricKind,
) -> &'a mut BTreeMap<Labels, Series> {
    assert_eq!(metric.kind, kind, "the kind of {}", metric.name);
    let family = families.entry(metric.name).or_insert(Family { metric, series: BTreeMap::new() });
    assert_eq!(family.metric, metric, "two metrics have one name");
    &mut family.series
}

/// What is wrong with these declarations, for tests: each name must be unique and in snake case, begin with
/// `prefix`, and end with a unit, followed by `_total` for a counter.
pub fn problems(prefix: &str, metrics: &[&Metric]) -> Vec<String> {
    let is_snake_case = |name: &str| {
        name.starts_with(|c: char| c.is_ascii_lowercase())
            && name.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '_'))
    };
    let mut names = BTreeSet::new();
    let mut found = Vec::new();
    for &&Metric { name, kind, labels, help } in metrics {
        let stem = name.strip_suffix("_total");
        let unit = stem.unwrap_or(name).rsplit('_').next().unwrap_or_default();
        let rules = [
            (names.insert(name), "is declared twice"),
            (name.starts_with(prefix), "lacks the prefix"),
            (is_snake_case(name), "is not in snake case"),
            (
                stem.is_some() == (kind == MetricKind::Counter),
                "only counters, and all, end in _total",
            ),
            (UNITS.contains(&unit), "does not end with a known unit"),
            (
                labels.iter().all(|label| is_snake_case(label)),
                "has a label that is not in snake case",
            ),
            (BTreeSet::from_iter(labels).len() == labels.len(), "has a label twice"),
            (help.ends_with('.'), "its help is no sentence"),
        ];
        let broken = rules.into_iter().filter(|(holds, _)| !holds);
        found.extend(broken.map(|(_, problem)| format!("{name}: {problem}")));
    }
    found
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
    fn a_bucket_counts_everything_up_to_its_bound() {
        let registry = Registry::default();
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
            assert!(text.lines().any(|found| found == line), "{line} in {text}");
        }
    }

    #[test]
    fn samples_of_a_scrape_are_grouped_by_metric() {
        let (mut text, shared) = (Exposition::default(), Labels::new([("name", "web.1")]));
        text.add_with(OPEN, &shared, &[], 1.0);
        text.add_with(COPIED, &shared, &["a", "b"], 2.5);
        text.add(OPEN, &[], 3.0);
        let text = text.to_string();
        let samples: Vec<_> = text.lines().filter(|line| !line.starts_with('#')).collect();
        let copied = r#"demo_copied_bytes_total{name="web.1",from="a",to="b"} 2.5"#;
        assert_eq!(samples, [r#"demo_connections{name="web.1"} 1"#, "demo_connections 3", copied]);
        assert_eq!(text.matches("# TYPE").count(), 2);
    }

    #[test]
    fn series_are_grouped_sorted_and_escaped() {
        let registry = Registry::default();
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
    fn values_that_are_no_numbers_have_the_names_of_the_format() {
        let registry = Registry::default();
        let values = [(f64::NAN, "NaN"), (f64::INFINITY, "+Inf"), (f64::NEG_INFINITY, "-Inf")];
        for (value, text) in values {
            registry.gauge(OPEN, &[], move || value);
            assert!(registry.render().ends_with(&format!("gauge\ndemo_connections {text}\n")));
        }
    }

    #[test]
    #[should_panic(expected = "two metrics have one name")]
    fn two_crates_cannot_register_one_name() {
        let registry = Registry::default();
        registry.gauge(OPEN, &[], || 0.0);
        registry.gauge(const { &Metric { help: "Something else.", ..*OPEN } }, &[], || 0.0);
    }

    #[test]
    fn each_rule_for_declarations_is_checked() {
        assert_eq!(problems("demo_", ALL), Vec::<String>::new());
        assert_eq!(problems("demo_", &[OPEN, OPEN]), ["demo_connections: is declared twice"]);
        for (wrong, problem) in [
            (Metric { name: "other_connections", ..*OPEN }, "prefix"),
            (Metric { name: "demo_Open_connections", ..*OPEN }, "snake case"),
            (Metric { name: "demo_connections_total", ..*OPEN }, "_total"),
            (Metric { name: "demo_copied_bytes", ..*COPIED }, "_total"),
            (Metric { name: "demo_wait_ms", ..*OPEN }, "unit"),
            (Metric { labels: &["__name"], ..*OPEN }, "label that"),
            (Metric { labels: &["a", "a"], ..*OPEN }, "label twice"),
            (Metric { help: "", ..*OPEN }, "help"),
        ] {
            let found = problems("demo_", &[&wrong]);
            assert!(found.len() == 1 && found[0].contains(problem), "{found:?}");
        }
    }
}
