//! Compares the host metrics with Debian's node-exporter, and validates the exposition format with `promtool`.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use super::parse_series;
use crate::real_host::with_real_host;

/// The address of node-exporter, inside the test's own network namespace.
const EXPORTER_ADDRESS: &str = "127.0.0.1:9100";
/// Gauges whose values do not change during the test.
const CONSTANT_GAUGES: [&str; 11] = [
    "node_memory_MemTotal_bytes",
    "node_memory_HugePages_Total",
    "node_boot_time_seconds",
    "node_uname_info",
    "node_arp_entries",
    "node_timex_sync_status",
    "node_filefd_maximum",
    "node_filesystem_size_bytes",
    "node_filesystem_readonly",
    "node_network_mtu_bytes",
    "node_network_speed_bytes",
];

/// Asserts that `promtool` accepts the metrics. It may only warn about the capitalization, units and suffixes of names
/// that were adopted from other programs.
pub fn assert_promtool_accepts(text: &str) {
    let mut promtool = Command::new(cluster_test_programs::require("promtool"));
    promtool.args(["check", "metrics"]).stdin(Stdio::piped()).stderr(Stdio::piped());
    let mut child = promtool.spawn().expect("promtool of Debian's prometheus");
    child.stdin.take().unwrap().write_all(text.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    // Exit code 3 means that the input was parsed and has lint warnings.
    assert!(matches!(output.status.code(), Some(0 | 3)), "{stderr}");
    let adopted_prefixes = ["node_memory_", "node_netstat_", "node_sockstat_", "node_entropy_"];
    for warning in stderr.lines().filter(|line| !line.is_empty()) {
        assert!(adopted_prefixes.iter().any(|prefix| warning.starts_with(prefix)), "{warning}");
    }
}

async fn scrape() -> String {
    loop {
        let mut curl = tokio::process::Command::new("curl");
        curl.args([
            "--silent",
            "--fail",
            "--noproxy",
            "*",
            &format!("http://{EXPORTER_ADDRESS}/metrics"),
        ]);
        let output = curl.output().await.unwrap();
        if output.status.success() {
            return String::from_utf8(output.stdout).unwrap();
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn metric_types(text: &str) -> BTreeMap<&str, &str> {
    text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' ')).collect()
}

#[test]
fn host_metrics_match_node_exporter() {
    with_real_host(async |mut host| {
        let (scope, stats) = host.start_with_stats().await;
        let add_arp_entry =
            "neighbour add 10.88.0.9 lladdr 02:00:00:00:00:09 dev cluster0".split(' ');
        assert!(Command::new("ip").args(add_arp_entry).status().unwrap().success());
        let binary = cluster_test_programs::require("prometheus-node-exporter");
        let mut exporter = tokio::process::Command::new(binary);
        exporter.args(["--collector.disable-defaults", "--web.listen-address", EXPORTER_ADDRESS]);
        let collectors = "arp conntrack cpu diskstats entropy filefd filesystem loadavg meminfo netclass netdev netstat \
                          pressure sockstat softnet stat time timex uname vmstat";
        exporter.args(collectors.split(' ').map(|name| format!("--collector.{name}")));
        // Debian's build excludes more mounts and devices by default than upstream.
        exporter.args(["--collector.filesystem.mount-points-exclude=^/(dev|proc|sys)($|/)"]);
        exporter.args(["--collector.netdev.device-exclude=^$"]);
        let _exporter = exporter.stderr(Stdio::null()).kill_on_drop(true).spawn().unwrap();

        let (text_before, our_text, text_after) =
            (scrape().await, stats.render().await, scrape().await);
        let (before, ours, after) =
            (parse_series(&text_before), parse_series(&our_text), parse_series(&text_after));
        let (their_types, our_types) = (metric_types(&text_before), metric_types(&our_text));
        let mut compared = 0;
        for (series, value) in ours.iter().filter(|(series, _)| series.starts_with("node_")) {
            let name = series.split('{').next().unwrap();
            // Other tests mount and unmount file systems concurrently.
            let is_other_mount =
                name.contains("filesystem") && !series.ends_with("mountpoint=\"/\"}");
            if name == "node_meta" || is_other_mount {
                continue;
            }
            assert_eq!(our_types.get(name), their_types.get(name), "the type of {name}");
            let (Some(before), Some(after)) = (before.get(series), after.get(series)) else {
                panic!("node-exporter has no {series}");
            };
            let (low, high) = (before.min(*after), before.max(*after));
            let tolerance = match our_types[name] {
                _ if CONSTANT_GAUGES.contains(&name) => 0.0,
                // The kernel's `iowait` counter may decrease slightly in favor of `idle`.
                "counter" => 0.5,
                _ if name == "node_time_seconds" || name.starts_with("node_vmstat") => 0.5,
                _ if name.starts_with("node_filesystem") || name.contains("MemAvailable") => {
                    high / 4.0
                }
                _ if name.starts_with("node_timex") => 0.001,
                // Other processes on the host affect the remaining gauges.
                _ => f64::INFINITY,
            };
            assert!(
                (low - tolerance..=high + tolerance).contains(value),
                "{series} {value}: {low} to {high}"
            );
            compared += 1;
        }
        assert!(compared > 200, "{our_text}");
        let required_prefixes = [
            "node_arp_",
            "node_timex_sync",
            "node_cpu_seconds_total",
            "node_memory_",
            "node_vmstat_",
            "node_pressure_",
            "node_load",
        ];
        for series in before
            .keys()
            .filter(|key| required_prefixes.iter().any(|prefix| key.starts_with(prefix)))
        {
            assert!(ours.contains_key(series), "{series} is missing");
        }
        assert_eq!(ours["machine_memory_bytes"], before["node_memory_MemTotal_bytes"]);
        let cpus =
            before.keys().filter(|key| key.starts_with("node_cpu_seconds") && key.contains("idle"));
        assert_eq!(ours["machine_cpu_cores"], cpus.count() as f64);
        host.stop_worker(scope).await;
        host
    });
}
