//! Counters and gauges of a process, and their text in Prometheus' format 0.0.4.
//!
//! A crate declares its metrics in its `metrics.rs`, with [`metrics!`](crate::metrics!), and tests them with
//! [`problems`]. A [`Registry`] is a value and no global, because tests and the simulation run many nodes in one
//! process. Counting is one relaxed atomic addition; only registering and rendering take a lock.
//!
//! Series are never removed, so label values must come from a small, fixed set.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write as _};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use crate::lock;

/// What a name ends with, before a counter's `_total`: a base unit, or the things that are counted.
const UNITS: [&str; 8] =
    ["bytes", "seconds", "ratio", "connections", "failures", "nodes", "requests", "retries"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricKind {
    Counter,
    Gauge,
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
    /// By their labels as they are rendered.
    series: BTreeMap<String, Series>,
}

#[derive(Clone)]
enum Series {
    Counter(Counter),
    Gauge(Arc<dyn Fn() -> f64 + Send + Sync>),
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
        match series.entry(labels(metric, values)).or_insert_with(new) {
            Series::Counter(counter) => counter.clone(),
            Series::Gauge(_) => unreachable!("the series of a family are of its kind"),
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
        series.insert(labels(metric, values), Series::Gauge(Arc::new(read)));
    }

    /// All series, sorted by name and labels.
    pub fn render(&self) -> String {
        // A copy: gauges may take locks of their own.
        let families = lock(&self.0).clone();
        families.values().map(Family::to_string).collect()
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
) -> &'a mut BTreeMap<String, Series> {
    assert_eq!(metric.kind, kind, "the kind of {}", metric.name);
    let family = families.entry(metric.name).or_insert(Family { metric, series: BTreeMap::new() });
    assert_eq!(family.metric, metric, "two metrics have one name");
    &mut family.series
}

/// `{name="value",…}`, or nothing without labels.
fn labels(metric: &Metric, values: &[&str]) -> String {
    assert_eq!(metric.labels.len(), values.len(), "the labels of {}", metric.name);
    let mut text = String::new();
    for (name, value) in metric.labels.iter().zip(values) {
        let before = if text.is_empty() { '{' } else { ',' };
        // Writing to a String cannot fail.
        let _ = write!(text, "{before}{name}=\"{}\"", escape(value).replace('"', "\\\""));
    }
    if !text.is_empty() {
        text.push('}');
    }
    text
}

/// For help and label values alike; only the latter escape quotes too.
fn escape(text: &str) -> String {
    text.replace('\\', "\\\\").replace('\n', "\\n")
}

impl fmt::Display for Family {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Metric { name, kind, help, .. } = self.metric;
        let kind = match kind {
            MetricKind::Counter => "counter",
            MetricKind::Gauge => "gauge",
        };
        writeln!(f, "# HELP {name} {}\n# TYPE {name} {kind}", escape(help))?;
        for (labels, series) in &self.series {
            let value = match series {
                Series::Counter(counter) => counter.get().to_string(),
                Series::Gauge(read) => match read() {
                    f64::INFINITY => "+Inf".to_owned(),
                    f64::NEG_INFINITY => "-Inf".to_owned(),
                    value => value.to_string(),
                },
            };
            writeln!(f, "{name}{labels} {value}")?;
        }
        Ok(())
    }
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
