//! What this machine reports about itself in its hello.

use std::collections::BTreeMap;
use std::fs;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use cluster_image::Platform;
use cluster_model::NodeDescription;
use cluster_model::spec::Resources;
use tokio::sync::watch;

/// Everything that is found out rather than configured.
pub fn capacity() -> Resources {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    Resources {
        cpu_nanos: u64::try_from(cores).unwrap_or(1) * 1_000_000_000,
        memory_bytes: fs::read_to_string("/proc/meminfo")
            .ok()
            .and_then(|text| memory(&text))
            .unwrap_or(0),
    }
}

fn memory(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kib.checked_mul(1024)
}

/// Longer values are cut: people see which devices there are, and constraints ask for the kind.
const DEVICES_SHOWN: usize = 16;

/// How often the files of vendors are looked at.
const DEVICES_PERIOD: Duration = Duration::from_secs(30);

/// Devices of the machine's CDI files, such as `cdi.nvidia.com.gpu=0,1,all`, for constraints.
pub fn device_labels(folders: &[PathBuf]) -> BTreeMap<String, String> {
    let label = |(kind, names): (String, Vec<String>)| {
        let names: Vec<&str> = names.iter().take(DEVICES_SHOWN).map(String::as_str).collect();
        (format!("cdi.{}", kind.replace('/', ".")), names.join(","))
    };
    cluster_runtime::device_kinds(folders).into_iter().map(label).collect()
}

/// Keeps the node's labels up to date: vendors' services write their files at any time, after a boot often later than
/// the worker starts. `own` are labels that stay.
pub async fn follow_devices(
    announced: watch::Sender<BTreeMap<String, String>>,
    folders: Vec<PathBuf>,
    own: BTreeMap<String, String>,
) {
    let mut before = None;
    loop {
        tokio::time::sleep(DEVICES_PERIOD).await;
        let read = folders.clone();
        let seen = cluster_daemon::blocking(move || device_labels(&read)).await.ok();
        // A file may be half written: what is seen twice counts.
        if let Some(devices) = seen.clone().filter(|_| seen == before) {
            let labels: BTreeMap<_, _> = devices.into_iter().chain(own.clone()).collect();
            announced.send_if_modified(|known| {
                let is_new = *known != labels;
                *known = labels;
                is_new
            });
        }
        before = seen;
    }
}

/// Whether the worker runs containers with all rights, for constraints.
pub fn privileged_label() -> (String, String) {
    ("privileged".to_owned(), "allowed".to_owned())
}

/// The description, with the configured parts given.
pub fn description(
    address: IpAddr,
    mesh_port: u16,
    boot: u64,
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
        boot,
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
    fn reads_the_machine() {
        let capacity = capacity();
        assert!(capacity.cpu_nanos >= 1_000_000_000 && capacity.memory_bytes > 1 << 20);
        assert_eq!(memory("MemFree: 1 kB\nMemTotal:  2048 kB\n"), Some(2 << 20));
        assert_eq!(memory("nothing"), None);
    }

    #[test]
    fn constraints_find_devices_by_their_kind() {
        let folder = tempfile::tempdir().unwrap();
        let text = "cdiVersion: 0.5.0\nkind: nvidia.com/gpu\ndevices: [{name: '0'}, {name: all}]\n";
        fs::write(folder.path().join("nvidia.yaml"), text).unwrap();
        fs::write(folder.path().join("broken.yaml"), "kind: [").unwrap();
        let labels = device_labels(&[folder.path().to_owned()]);
        let expected = [("cdi.nvidia.com.gpu".to_owned(), "0,all".to_owned())];
        assert_eq!(labels.into_iter().collect::<Vec<_>>(), expected);
        let constraint = "engine.labels.cdi.nvidia.com.gpu exists";
        constraint.parse::<cluster_model::constraint::Constraint>().unwrap();
    }
}
