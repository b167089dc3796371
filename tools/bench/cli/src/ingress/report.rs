//! Prints the medians of the ingress benchmark.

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
    const LOCAL: [Self; 4] = [Self::Ingress, Self::Nginx, Self::Haproxy, Self::Caddy];
    const REMOTE: [Self; 2] = [Self::IngressRelay, Self::IngressBypass];

    pub fn title(self) -> &'static str {
        match self {
            Self::Ingress => "clusterctl",
            Self::IngressBypass => "through an unencrypted network",
            Self::IngressRelay => "through the relay",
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
    pub const UNDER_LOAD: [Self; 6] =
        [Self::PlainHttp, Self::Http1, Self::Http2, Self::Handshake, Self::Download, Self::Upload];

    pub fn title(self) -> &'static str {
        match self {
            Self::PlainHttp => "CPU of a request, HTTP/1.1 in clear",
            Self::Http1 => "CPU of a request, HTTP/1.1",
            Self::Http2 => "CPU of a request, HTTP/2",
            Self::Handshake => "CPU of a new connection",
            Self::Download => "CPU of 1 GiB down",
            Self::Upload => "CPU of 1 GiB up",
            Self::Throughput => "requests, HTTP/1.1",
            Self::Latency => "p99 at half load",
            Self::MemoryGrowth => "memory growth, down and up",
            Self::IdleResident => "idle, resident",
            Self::IdleAnonymous => "idle, without mapped files",
            Self::IdleClient => "an idle client",
            Self::NewRoute => "new route on three workers",
            Self::NewCertificate => "new certificate on them",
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

pub(super) struct IngressReport {
    size: WorkloadSize,
    /// CPU utilization of the host before the first request.
    pub background_cpu_percent: f64,
    /// The samples of each metric and proxy, in the order of the runs.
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
            "Medians of {runs} runs of {:.1} s; bodies of {} MiB; {idle_clients} idle clients. The machine was \
             {:.0} % busy before.\n",
            window.as_secs_f64(),
            transfer_bytes >> 20,
            self.background_cpu_percent
        )?;
        let median = |proxy, metric: ProxyMetric| {
            let stats = min_median_max(self.samples_of(proxy, metric).iter().copied());
            stats.map(|[_, median, _]| metric.format_value(median)).unwrap_or_default()
        };
        writeln!(f, "| What | {} |", ProxyKind::LOCAL.map(ProxyKind::title).join(" | "))?;
        writeln!(f, "|{}", " --- |".repeat(ProxyKind::LOCAL.len() + 1))?;
        for (metric, _) in self.samples.keys().filter(|(_, proxy)| *proxy == ProxyKind::Ingress) {
            let cells = ProxyKind::LOCAL.map(|proxy| median(proxy, *metric));
            writeln!(f, "| {} | {} |", metric.title(), cells.join(" | "))?;
        }
        writeln!(
            f,
            "\n| task on another node : local task | CPU of a request | CPU of 1 GiB down | its own p99 |\n|{}",
            " --- |".repeat(4)
        )?;
        for proxy in ProxyKind::REMOTE {
            let ratios = [ProxyMetric::Http1, ProxyMetric::Download]
                .map(|metric| self.ratio(proxy, ProxyKind::Ingress, metric).unwrap_or_default());
            let latency = median(proxy, ProxyMetric::Latency);
            writeln!(f, "| {} | {} | {latency} |", proxy.title(), ratios.join(" | "))?;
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
            report.add_sample(ProxyKind::IngressRelay, ProxyMetric::Http1, ours);
            report.add_sample(ProxyKind::Ingress, ProxyMetric::Http1, reference);
        }
        let text = report.to_string();
        assert!(text.contains("HTTP/1.1 | 20 us |  |  |  |"), "{text}");
        assert!(text.contains("relay | 2.00 (1.00 to 3.00) |  |  |"), "{text}");
    }
}
