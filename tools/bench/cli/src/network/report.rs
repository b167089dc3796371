//! Prints the medians of the network benchmark next to our targets.

use std::fmt;

use super::traffic::{TrafficKind, TrafficRate};

/// The kinds of network path from a client to a server, in the order of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PathKind {
    Veth,
    DockerBridge,
    LocalTask,
    LocalService,
    HostToHost,
    StaticRoutes,
    DockerOverlay,
    RemoteTask,
    RemoteService,
    Tunnel,
    HaproxyLocal,
    PublishedPortLocal,
    HaproxyRemote,
    PublishedPortRemote,
}

impl PathKind {
    const ALL: [Self; 14] = [
        Self::Veth,
        Self::DockerBridge,
        Self::LocalTask,
        Self::LocalService,
        Self::HostToHost,
        Self::StaticRoutes,
        Self::DockerOverlay,
        Self::RemoteTask,
        Self::RemoteService,
        Self::Tunnel,
        Self::HaproxyLocal,
        Self::PublishedPortLocal,
        Self::HaproxyRemote,
        Self::PublishedPortRemote,
    ];

    pub fn title(self) -> &'static str {
        match self {
            Self::Veth => "plain veth pair",
            Self::DockerBridge => "Docker's bridge",
            Self::LocalTask => "task on the same node, by its own address",
            Self::LocalService => "the same by its service's address",
            Self::HostToHost => "from machine to machine",
            Self::StaticRoutes => "containers on two machines, plain routes",
            Self::DockerOverlay => "containers on two machines, Docker's overlay network",
            Self::RemoteTask => "tasks on two nodes",
            Self::RemoteService => "the same by the service's address",
            Self::Tunnel => "tasks on two nodes, by the tunnel",
            Self::HaproxyLocal => "HAProxy, server on its machine",
            Self::PublishedPortLocal => "published port, task on the asked node",
            Self::HaproxyRemote => "HAProxy, server on another machine",
            Self::PublishedPortRemote => "published port, task on another node",
        }
    }
}

/// The metric by which two paths are compared.
#[derive(Clone, Copy)]
enum PathMetric {
    Cpu,
    Throughput,
}

impl PathMetric {
    fn value_of(self, rate: TrafficRate) -> f64 {
        match self {
            Self::Cpu => rate.cpu_per_unit,
            Self::Throughput => rate.per_second,
        }
    }
}

/// Each entry has a title, a path, its baseline, and the metric.
const COMPARISONS: [(&str, PathKind, PathKind, PathMetric); 11] = [
    (
        "CPU, service's address : task's own",
        PathKind::LocalService,
        PathKind::LocalTask,
        PathMetric::Cpu,
    ),
    (
        "CPU, task's own address : Docker's bridge",
        PathKind::LocalTask,
        PathKind::DockerBridge,
        PathMetric::Cpu,
    ),
    (
        "CPU, service's address : Docker's bridge",
        PathKind::LocalService,
        PathKind::DockerBridge,
        PathMetric::Cpu,
    ),
    (
        "CPU, tasks on two nodes : Docker's overlay network",
        PathKind::RemoteTask,
        PathKind::DockerOverlay,
        PathMetric::Cpu,
    ),
    (
        "throughput, tasks on two nodes : plain routes",
        PathKind::RemoteTask,
        PathKind::StaticRoutes,
        PathMetric::Throughput,
    ),
    (
        "throughput, tasks on two nodes : their machines",
        PathKind::RemoteTask,
        PathKind::HostToHost,
        PathMetric::Throughput,
    ),
    (
        "throughput, the same by the service's address : their machines",
        PathKind::RemoteService,
        PathKind::HostToHost,
        PathMetric::Throughput,
    ),
    (
        "throughput, tasks on two nodes by the tunnel : their machines",
        PathKind::Tunnel,
        PathKind::HostToHost,
        PathMetric::Throughput,
    ),
    (
        "throughput, tasks on two nodes : Docker's overlay network",
        PathKind::RemoteTask,
        PathKind::DockerOverlay,
        PathMetric::Throughput,
    ),
    (
        "CPU, published port, task on the asked node : HAProxy",
        PathKind::PublishedPortLocal,
        PathKind::HaproxyLocal,
        PathMetric::Cpu,
    ),
    (
        "CPU, published port, task on another node : HAProxy",
        PathKind::PublishedPortRemote,
        PathKind::HaproxyRemote,
        PathMetric::Cpu,
    ),
];

/// All results of one benchmark invocation.
pub(super) struct NetworkReport {
    pub runs: usize,
    /// CPU utilization of the host before the measurements.
    pub background_cpu_percent: f64,
    /// DNS responses per second in each run.
    pub dns_rates: Vec<f64>,
    samples: Vec<(PathKind, TrafficKind, TrafficRate)>,
    notes: Vec<String>,
}

impl NetworkReport {
    pub fn new(runs: usize) -> Self {
        let (dns_rates, samples, notes) = Default::default();
        Self { runs, background_cpu_percent: 0.0, dns_rates, samples, notes }
    }

    pub fn add_sample(&mut self, path: PathKind, kind: TrafficKind, rate: TrafficRate) {
        self.samples.push((path, kind, rate));
    }

    pub fn note(&mut self, text: &str) {
        self.notes.push(text.to_owned());
    }

    /// Returns the values in the order of the runs.
    fn values(&self, path: PathKind, kind: TrafficKind, metric: PathMetric) -> Vec<f64> {
        let matching = self.samples.iter().filter(|(w, k, _)| (*w, *k) == (path, kind));
        matching.map(|(_, _, rate)| metric.value_of(*rate)).collect()
    }

    /// Formats the median of the per-run ratios. Within one run, all paths are measured under the same host conditions.
    fn ratio(
        &self,
        path: PathKind,
        baseline: PathKind,
        kind: TrafficKind,
        metric: PathMetric,
    ) -> String {
        let pairs =
            self.values(path, kind, metric).into_iter().zip(self.values(baseline, kind, metric));
        median(pairs.map(|(path, baseline)| path / baseline).collect())
            .map_or_else(|| "-".to_owned(), |ratio| format!("{ratio:.2}"))
    }
}

impl fmt::Display for NetworkReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (runs, busy) = (self.runs, self.background_cpu_percent);
        writeln!(f, "Medians of {runs} runs. Before them, the machine was {busy:.0} % busy.\n")?;
        writeln!(f, "| path | small requests a second | CPU of one | bulk | CPU of 1 GiB |")?;
        writeln!(f, "| --- | --- | --- | --- | --- |")?;
        for path in PathKind::ALL {
            let value = |kind, metric| median(self.values(path, kind, metric));
            let (Some(requests), Some(request_cpu), Some(bulk), Some(gib_cpu)) = (
                value(TrafficKind::Small, PathMetric::Throughput),
                value(TrafficKind::Small, PathMetric::Cpu),
                value(TrafficKind::Bulk, PathMetric::Throughput),
                value(TrafficKind::Bulk, PathMetric::Cpu),
            ) else {
                continue;
            };
            let (title, request_cpu) = (path.title(), request_cpu * 1e6);
            writeln!(
                f,
                "| {title} | {requests:.0} | {request_cpu:.1} us | {bulk:.2} GiB/s | {gib_cpu:.2} s |"
            )?;
        }
        writeln!(f, "\n| compared | small | bulk |\n| --- | --- | --- |")?;
        for (title, path, baseline, metric) in COMPARISONS {
            let ratio = |kind| self.ratio(path, baseline, kind, metric);
            writeln!(
                f,
                "| {title} | {} | {} |",
                ratio(TrafficKind::Small),
                ratio(TrafficKind::Bulk)
            )?;
        }
        let dns_rate = median(self.dns_rates.clone()).unwrap_or_default();
        writeln!(f, "\nA node's resolver answers {dns_rate:.0} names a second.")?;
        if !self.notes.is_empty() {
            writeln!(f)?;
        }
        self.notes.iter().try_for_each(|note| writeln!(f, "- {note}"))
    }
}

fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    let upper = *values.get(values.len() / 2)?;
    Some((values[(values.len() - 1) / 2] + upper) / 2.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratio_is_the_median_of_per_run_ratios() {
        let mut report = NetworkReport::new(3);
        // The host is three times as slow in the second run, and the third run has an outlier.
        for (task, service) in [(10.0, 11.0), (30.0, 33.0), (10.0, 20.0)] {
            for (path, cpu) in [(PathKind::LocalTask, task), (PathKind::LocalService, service)] {
                report.add_sample(
                    path,
                    TrafficKind::Small,
                    TrafficRate { per_second: 1.0, cpu_per_unit: cpu },
                );
            }
        }
        assert_eq!(
            report.ratio(
                PathKind::LocalService,
                PathKind::LocalTask,
                TrafficKind::Small,
                PathMetric::Cpu
            ),
            "1.10"
        );
        // Docker was skipped.
        let text = report.to_string();
        assert!(text.contains("| CPU, task's own address : Docker's bridge | - | - |"), "{text}");
    }
}
