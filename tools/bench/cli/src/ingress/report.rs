//! Prints the medians of the ingress benchmark next to our targets.

use std::collections::BTreeMap;
use std::fmt;

use super::WorkloadSize;

/// The measured proxies, in the order of the table's columns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ProxyKind {
    Ingress,
    /// Ingress with a task on another node, which it reaches through the task's unencrypted network.
    IngressBypass,
    /// Ingress with a task on another node, which it reaches through the workers' TLS relay.
    IngressRelay,
    Nginx,
    Haproxy,
    Caddy,
}

impl ProxyKind {
    const ALL: [Self; 6] = [
        Self::Ingress,
        Self::IngressBypass,
        Self::IngressRelay,
        Self::Nginx,
        Self::Haproxy,
        Self::Caddy,
    ];

    pub fn title(self) -> &'static str {
        match self {
            Self::Ingress => "ingress",
            Self::IngressBypass => "remote task",
            Self::IngressRelay => "relayed task",
            Self::Nginx => "nginx",
            Self::Haproxy => "HAProxy",
            Self::Caddy => "Caddy",
        }
    }
}

/// The metrics, in the order of the table's rows. Samples are in seconds, KiB, or requests per second.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ProxyMetric {
    PlainHttp,
    Http1,
    Http2,
    Handshake,
    Download,
    Upload,
    Throughput,
    Latency,
    MemoryGrowth,
    IdleResident,
    IdleAnonymous,
    IdleClient,
    NewRoute,
    NewCertificate,
}

impl ProxyMetric {
    /// The metrics that each run samples for each proxy. `Http1` also yields `Throughput`, which `Latency` needs.
    pub const UNDER_LOAD: [Self; 7] = [
        Self::PlainHttp,
        Self::Http1,
        Self::Http2,
        Self::Handshake,
        Self::Download,
        Self::Upload,
        Self::Latency,
    ];

    pub fn title(self) -> &'static str {
        self.title_and_target().0
    }

    /// Returns the row's title and our target. The target is empty if there is none, or if it is in
    /// [`RELATIVE_TARGETS`].
    fn title_and_target(self) -> (&'static str, &'static str) {
        match self {
            Self::PlainHttp => ("CPU of a request, HTTP/1.1 in clear", ""),
            Self::Http1 => ("CPU of a request, HTTP/1.1", ""),
            Self::Http2 => ("CPU of a request, HTTP/2", ""),
            Self::Handshake => ("CPU of a new connection", ""),
            Self::Download => ("CPU of 1 GiB down", ""),
            Self::Upload => ("CPU of 1 GiB up", ""),
            Self::Throughput => ("requests, HTTP/1.1", ""),
            Self::Latency => ("p99 at half load", "nginx + 1 ms; elsewhere + 2 ms"),
            Self::MemoryGrowth => ("memory growth, down and up", "< 2 MiB"),
            Self::IdleResident => ("idle, resident", "<= 8 MiB"),
            Self::IdleAnonymous => ("idle, without mapped files", ""),
            Self::IdleClient => ("an idle client", "<= 40 KiB"),
            Self::NewRoute => ("new route on three workers", "0.2 s"),
            Self::NewCertificate => ("new certificate on them", "1 s"),
        }
    }

    fn format_value(self, value: f64) -> String {
        match self {
            Self::PlainHttp | Self::Http1 | Self::Http2 | Self::Handshake => {
                format!("{:.0} us", value * 1e6)
            }
            Self::Download | Self::Upload => format!("{value:.2} s"),
            Self::Throughput => format!("{value:.0}/s"),
            Self::Latency => format!("{:.1} ms", value * 1e3),
            Self::MemoryGrowth | Self::IdleResident | Self::IdleAnonymous => {
                format!("{:.1} MiB", value / 1024.0)
            }
            Self::IdleClient => format!("{value:.0} KiB"),
            Self::NewRoute | Self::NewCertificate => format!("{:.0} ms", value * 1e3),
        }
    }
}

/// Our targets relative to nginx and Caddy.
const RELATIVE_TARGETS: [(ProxyMetric, &str); 6] = [
    (ProxyMetric::PlainHttp, "<= 1.7 of nginx, <= 1 of Caddy"),
    (ProxyMetric::Http1, "the same"),
    (ProxyMetric::Http2, "the same"),
    (ProxyMetric::Handshake, "<= 1.3 of nginx"),
    (ProxyMetric::Download, "<= 1.5 of nginx"),
    (ProxyMetric::Upload, "the same"),
];

pub(super) struct IngressReport {
    size: WorkloadSize,
    /// CPU utilization of the host before the first request.
    pub background_cpu_percent: f64,
    /// The samples of each metric and proxy, one per run, in the order of the runs.
    samples: BTreeMap<(ProxyMetric, ProxyKind), Vec<f64>>,
    notes: Vec<String>,
}

impl IngressReport {
    pub fn new(size: WorkloadSize) -> Self {
        Self { size, background_cpu_percent: 0.0, samples: BTreeMap::new(), notes: Vec::new() }
    }

    pub fn add_sample(&mut self, proxy: ProxyKind, metric: ProxyMetric, value: f64) {
        self.samples.entry((metric, proxy)).or_default().push(value);
    }

    pub fn latest(&self, proxy: ProxyKind, metric: ProxyMetric) -> Option<f64> {
        self.samples_of(proxy, metric).last().copied()
    }

    pub fn note(&mut self, note: &str) {
        self.notes.push(note.to_owned());
    }

    fn samples_of(&self, proxy: ProxyKind, metric: ProxyMetric) -> &[f64] {
        self.samples.get(&(metric, proxy)).map_or(&[], Vec::as_slice)
    }

    /// Formats the median and the range of the ratio of one proxy to another. Each ratio is taken within one run.
    fn ratio(&self, proxy: ProxyKind, other: ProxyKind, metric: ProxyMetric) -> Option<String> {
        let pairs = self.samples_of(proxy, metric).iter().zip(self.samples_of(other, metric));
        let [min, median, max] = min_median_max(pairs.map(|(ours, reference)| ours / reference))?;
        Some(format!("{median:.2} ({min:.2} to {max:.2})"))
    }
}

/// Returns the minimum, the median and the maximum.
fn min_median_max(values: impl Iterator<Item = f64>) -> Option<[f64; 3]> {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    Some([*values.first()?, values[values.len() / 2], *values.last()?])
}

impl fmt::Display for IngressReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let WorkloadSize { runs, window, transfer_bytes, idle_clients } = self.size;
        writeln!(
            f,
            "Medians of {runs} runs of {window:?}; bodies of {} MiB; {idle_clients} idle clients. The machine was \
             {:.0} % busy before.\n",
            transfer_bytes >> 20,
            self.background_cpu_percent
        )?;
        writeln!(f, "| what | {} | target |", ProxyKind::ALL.map(ProxyKind::title).join(" | "))?;
        writeln!(f, "|{}", " --- |".repeat(ProxyKind::ALL.len() + 2))?;
        for (metric, _) in self.samples.keys().filter(|(_, proxy)| *proxy == ProxyKind::Ingress) {
            let cells = ProxyKind::ALL.map(|proxy| {
                let stats = min_median_max(self.samples_of(proxy, *metric).iter().copied());
                stats.map(|[_, median, _]| metric.format_value(median)).unwrap_or_default()
            });
            let (title, target) = metric.title_and_target();
            writeln!(f, "| {title} | {} | {target} |", cells.join(" | "))?;
        }
        let others = [ProxyKind::Nginx, ProxyKind::Haproxy, ProxyKind::Caddy];
        writeln!(f, "\n| ingress to | {} | target |", others.map(ProxyKind::title).join(" | "))?;
        writeln!(f, "|{}", " --- |".repeat(others.len() + 2))?;
        for (metric, target) in RELATIVE_TARGETS {
            let cells = others
                .map(|other| self.ratio(ProxyKind::Ingress, other, metric).unwrap_or_default());
            writeln!(f, "| {} | {} | {target} |", metric.title(), cells.join(" | "))?;
        }
        writeln!(
            f,
            "\n| to a local task | remote task | relayed task | target |\n|{}",
            " --- |".repeat(4)
        )?;
        for (metric, target) in
            [(ProxyMetric::Http1, "<= 1.3 without the relay"), (ProxyMetric::Download, "")]
        {
            let cells = [ProxyKind::IngressBypass, ProxyKind::IngressRelay]
                .map(|proxy| self.ratio(proxy, ProxyKind::Ingress, metric).unwrap_or_default());
            writeln!(f, "| {} | {} | {target} |", metric.title(), cells.join(" | "))?;
        }
        self.notes.iter().try_for_each(|note| writeln!(f, "\n{note}"))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn ratios_are_per_run_and_skip_missing_proxies() {
        let size =
            WorkloadSize { runs: 3, window: Duration::ZERO, transfer_bytes: 0, idle_clients: 0 };
        let mut report = IngressReport::new(size);
        for (ours, reference) in [(20e-6, 10e-6), (30e-6, 30e-6), (60e-6, 20e-6)] {
            report.add_sample(ProxyKind::Ingress, ProxyMetric::Http2, ours);
            report.add_sample(ProxyKind::Nginx, ProxyMetric::Http2, reference);
        }
        let text = report.to_string();
        assert!(text.contains("HTTP/2 | 30 us |  |  | 20 us |  |  |"), "{text}");
        assert!(text.contains("HTTP/2 | 2.00 (1.00 to 3.00) |  |  |"), "{text}");
    }
}
