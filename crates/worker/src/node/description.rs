//! Builds the node description that the worker sends in its hello.

use std::collections::BTreeMap;
use std::fs;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use cluster_image::Platform;
use cluster_model::NodeDescription;
use cluster_model::spec::Resources;
use tokio::sync::watch;

/// Detects the host's CPU and memory capacity.
pub fn capacity() -> Resources {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    Resources {
        cpu_nanos: u64::try_from(cores).unwrap_or(1) * 1_000_000_000,
        memory_bytes: fs::read_to_string("/proc/meminfo")
            .ok()
            .and_then(|text| parse_mem_total(&text))
            .unwrap_or(0),
    }
}

fn parse_mem_total(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kib.checked_mul(1024)
}

/// Maximum number of device names in a label value. The names are informational; constraints match on the device kind.
const MAX_DEVICES_PER_LABEL: usize = 16;

/// How often the Container Device Interface (CDI) files, in which vendors describe devices such as GPUs, are read.
const DEVICE_POLL_INTERVAL: Duration = Duration::from_secs(30);

/// Returns node labels for the devices in the host's CDI files, such as `cdi.nvidia.com.gpu=0,1,all`, for use in
/// constraints.
pub fn device_labels(dirs: &[PathBuf]) -> BTreeMap<String, String> {
    let label = |(kind, names): (String, Vec<String>)| {
        let names: Vec<&str> =
            names.iter().take(MAX_DEVICES_PER_LABEL).map(String::as_str).collect();
        (format!("cdi.{}", kind.replace('/', ".")), names.join(","))
    };
    cluster_runtime::device_kinds(dirs).into_iter().map(label).collect()
}

/// Keeps the node's device labels up to date. Vendor services can write their CDI files at any time, and after a boot
/// they often do so after the worker has started. `static_labels` are always included.
pub async fn watch_devices(
    advertised_labels: watch::Sender<BTreeMap<String, String>>,
    dirs: Vec<PathBuf>,
    static_labels: BTreeMap<String, String>,
) {
    let mut previous = None;
    loop {
        tokio::time::sleep(DEVICE_POLL_INTERVAL).await;
        let to_scan = dirs.clone();
        let scanned = cluster_daemon::run_blocking(move || device_labels(&to_scan)).await.ok();
        // A file may be partially written, so a result counts only if two consecutive scans agree.
        if let Some(devices) = scanned.clone().filter(|_| scanned == previous) {
            let labels: BTreeMap<_, _> = devices.into_iter().chain(static_labels.clone()).collect();
            advertised_labels.send_if_modified(|current| {
                let changed = *current != labels;
                *current = labels;
                changed
            });
        }
        previous = scanned;
    }
}

/// Returns the label that marks a worker as allowing privileged containers, for use in constraints.
pub fn privileged_label() -> (String, String) {
    ("privileged".to_owned(), "allowed".to_owned())
}

/// Builds the node description from the given settings and the detected platform and capacity.
pub fn describe_node(
    address: IpAddr,
    mesh_port: u16,
    boot_count: u64,
    labels: BTreeMap<String, String>,
    runtime: &str,
    notices: Vec<String>,
) -> NodeDescription {
    let platform = Platform::host();
    NodeDescription {
        worker: Default::default(),
        address: address.to_string(),
        mesh_port,
        os: platform.os,
        arch: platform.architecture,
        boot: boot_count,
        capacity: capacity(),
        labels,
        agent_version: cluster_daemon::build_info().version.to_owned(),
        runtime: runtime.to_owned(),
        notices,
        healthy: true,
        generic: BTreeMap::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capacity_is_detected() {
        let capacity = capacity();
        assert!(capacity.cpu_nanos >= 1_000_000_000 && capacity.memory_bytes > 1 << 20);
        assert_eq!(parse_mem_total("MemFree: 1 kB\nMemTotal:  2048 kB\n"), Some(2 << 20));
        assert_eq!(parse_mem_total("nothing"), None);
    }

    #[test]
    fn cdi_devices_become_labels_by_kind() {
        let dir = tempfile::tempdir().unwrap();
        let text = "cdiVersion: 0.5.0\nkind: nvidia.com/gpu\ndevices: [{name: '0'}, {name: all}]\n";
        fs::write(dir.path().join("nvidia.yaml"), text).unwrap();
        fs::write(dir.path().join("broken.yaml"), "kind: [").unwrap();
        let labels = device_labels(&[dir.path().to_owned()]);
        let expected = [("cdi.nvidia.com.gpu".to_owned(), "0,all".to_owned())];
        assert_eq!(labels.into_iter().collect::<Vec<_>>(), expected);
        let constraint = "engine.labels.cdi.nvidia.com.gpu exists";
        constraint.parse::<cluster_model::constraint::Constraint>().unwrap();
    }
}
