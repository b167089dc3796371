//! Writes the Prometheus text format 0.0.4 from samples that are added in any order.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::{self, Write as _};

use super::{Metric, MetricKind};

/// The response body of one scrape. Dynamic series, such as per-service series, are added here instead of being
/// registered. The caller must add each series only once.
#[derive(Debug, Default)]
pub struct Exposition {
    /// The declaration and the rendered sample lines of each metric, by name.
    families: BTreeMap<Cow<'static, str>, (&'static Metric, String)>,
}

/// A rendered list of labels, without the enclosing braces.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LabelSet(String);

impl LabelSet {
    pub fn new<'a>(pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        pairs
            .into_iter()
            .fold(Self::default(), |labels, (name, value)| labels.with_label(name, value))
    }

    /// Pairs the metric's label names with `label_values`.
    ///
    /// # Panics
    /// Panics if the number of label values is wrong.
    pub(super) fn for_metric(metric: &Metric, label_values: &[&str]) -> Self {
        assert_eq!(
            metric.labels.len(),
            label_values.len(),
            "wrong label count for {}",
            metric.name
        );
        Self::new(metric.labels.iter().copied().zip(label_values.iter().copied()))
    }

    pub(super) fn with_label(mut self, name: &str, value: &str) -> Self {
        let comma = if self.0.is_empty() { "" } else { "," };
        // Writing to a String cannot fail.
        let _ = write!(self.0, "{comma}{name}=\"{}\"", escape(value).replace('"', "\\\""));
        self
    }
}

impl Exposition {
    /// Adds a sample with these label values.
    ///
    /// # Panics
    /// Panics if the number of label values is wrong.
    pub fn add(&mut self, metric: &'static Metric, label_values: &[&str], value: f64) {
        self.add_with_labels(metric, &LabelSet::default(), label_values, value);
    }

    /// Like [`Exposition::add`], with additional labels that many metrics share.
    pub fn add_with_labels(
        &mut self,
        metric: &'static Metric,
        shared_labels: &LabelSet,
        label_values: &[&str],
        value: f64,
    ) {
        self.write_sample(
            metric,
            "",
            [shared_labels, &LabelSet::for_metric(metric, label_values)],
            PrometheusFloat(value),
        );
    }

    /// Adds an unlabeled metric whose name is known only at run time: `part` replaces the `*` in the name of `pattern`.
    /// The sample is skipped if the resulting name is invalid or already present.
    pub fn add_with_dynamic_name(&mut self, pattern: &'static Metric, part: &str, value: f64) {
        if part.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
            let name = pattern.name.replace('*', part);
            let line = format!("{name} {}\n", PrometheusFloat(value));
            self.families.entry(name.into()).or_insert((pattern, line));
        }
    }

    pub(super) fn write_sample(
        &mut self,
        metric: &'static Metric,
        suffix: &str,
        [LabelSet(first), LabelSet(second)]: [&LabelSet; 2],
        value: impl fmt::Display,
    ) {
        let name = metric.name;
        let (_, lines) = self.families.entry(name.into()).or_insert((metric, String::new()));
        // Writing to a String cannot fail.
        let _ = match (first.is_empty(), second.is_empty()) {
            (true, true) => writeln!(lines, "{name}{suffix} {value}"),
            (false, false) => writeln!(lines, "{name}{suffix}{{{first},{second}}} {value}"),
            _ => writeln!(lines, "{name}{suffix}{{{first}{second}}} {value}"),
        };
    }
}

impl fmt::Display for Exposition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, (Metric { kind, help, .. }, lines)) in &self.families {
            let kind = match kind {
                MetricKind::Counter => "counter",
                MetricKind::Gauge => "gauge",
                MetricKind::Histogram => "histogram",
                MetricKind::Untyped => "untyped",
            };
            write!(f, "# HELP {name} {}\n# TYPE {name} {kind}\n{lines}", escape(help))?;
        }
        Ok(())
    }
}

/// Formats a number as Prometheus expects, including `+Inf` and `-Inf`.
pub(super) struct PrometheusFloat(pub f64);

impl fmt::Display for PrometheusFloat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            f64::INFINITY => f.write_str("+Inf"),
            f64::NEG_INFINITY => f.write_str("-Inf"),
            value => value.fmt(f),
        }
    }
}

/// Escapes help texts and label values. For label values, the caller must also escape quotes.
fn escape(text: &str) -> String {
    text.replace('\\', "\\\\").replace('\n', "\\n")
}
