//! Gathers facts by inspecting the host and running isolated probes. Every change is undone before returning, even on
//! failure.

mod cgroup;
mod images;
mod managers;
mod network;
mod port;
mod selinux;
mod storage;

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit};

use cluster_daemon::delays::CpuTimes;

use crate::preflight::facts::{FileLimits, HostFacts, ResticStatus, WorkerFacts};
use crate::preflight::{DaemonRole, PreflightOptions};

/// Timeout for each external command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
const ROUTE_PORTS: [u16; 2] = [80, 443];

/// Gathers all facts that the role's checks need.
pub async fn gather(options: &PreflightOptions) -> HostFacts {
    let mut facts = gather_common(options).await;
    if options.role == DaemonRole::Worker {
        facts.worker = Some(gather_worker(options, &facts.data_dir.nearest_existing).await);
    }
    facts
}

/// Gathers the facts that both roles need.
pub async fn gather_common(options: &PreflightOptions) -> HostFacts {
    let metrics_port = match options.role {
        DaemonRole::Manager => cluster_model::scrape::MANAGER_PORT,
        DaemonRole::Worker => cluster_model::scrape::WORKER_PORT,
    };
    let (managers, clocks) = managers::probe_all(options).await;
    let data_dir = storage::probe_data_dir(&options.data_dir);
    let firewall_blockers = network::firewall_blockers(options).await;
    let name = options.name.clone().or_else(|| read_trimmed("/proc/sys/kernel/hostname"));
    HostFacts {
        role: options.role,
        kernel: read_trimmed("/proc/sys/kernel/osrelease").unwrap_or_default(),
        capabilities: effective_capabilities().unwrap_or(0),
        node_name: name.unwrap_or_default(),
        data_dir,
        steal_percent: CpuTimes::read().steal_percent_since(CpuTimes::default()),
        port: port::probe(options.listen, options.port),
        metrics_port: port::probe(options.listen, metrics_port),
        firewall_blockers,
        selinux: selinux::probe(options.role),
        file_limits: FileLimits {
            nr_open: read_number("/proc/sys/fs/nr_open"),
            file_max: read_number("/proc/sys/fs/file-max"),
            hard_limit: getrlimit(Resource::RLIMIT_NOFILE).ok().map(|(_, hard)| hard),
        },
        managers,
        clocks,
        clock_synced: is_clock_synced().await,
        restic: probe_restic().await,
        worker: None,
    }
}

async fn gather_worker(options: &PreflightOptions, existing_data_dir: &Path) -> WorkerFacts {
    let network = network::probe(options).await;
    let (overlay_probe, xattr_probe) = storage::probe_layer_support(existing_data_dir);
    let min_known = |a: Option<u64>, b: Option<u64>| a.into_iter().chain(b).min();
    WorkerFacts {
        bridge_probe: network.bridge_probe,
        router_probe: network.router_probe,
        nft_version: network.nft_version,
        bridge: options.bridge.clone(),
        legacy_tables: network.legacy_tables,
        bridge_is_filtered: network.bridge_is_filtered,
        forwarding: network.forwarding,
        reverse_path: network.reverse_path,
        subnet: options.subnet,
        routes: network.routes,
        cgroup: cgroup::probe(&options.cgroup_parent),
        overlay_probe,
        xattr_probe,
        ephemeral_ports: network.ephemeral_ports,
        reserved_ports: read_trimmed("/proc/sys/net/ipv4/ip_local_reserved_ports")
            .unwrap_or_default(),
        pids_max: min_known(
            read_number("/proc/sys/kernel/pid_max"),
            read_number("/proc/sys/kernel/threads-max"),
        ),
        inotify_instances: read_number("/proc/sys/fs/inotify/max_user_instances"),
        max_map_count: read_number("/proc/sys/vm/max_map_count"),
        multi_gen_lru: multi_gen_lru().unwrap_or(false),
        route_ports: ROUTE_PORTS.map(|number| port::probe(options.listen, number)).into(),
        route_firewall_blockers: network::public_port_blockers(options, &ROUTE_PORTS).await,
        has_rsync: command_succeeds("rsync", "--version").await,
        ext4_probe: images::probe_image(existing_data_dir, "ext4").await,
        btrfs_probe: images::probe_image(existing_data_dir, "btrfs").await,
        runtimes: read_trimmed(options.data_dir.join(cluster_model::runtime::RUNTIMES_FILE))
            .and_then(|json| serde_json::from_str(&json).ok()),
        name_servers: network::name_servers(
            &read_trimmed("/etc/resolv.conf").unwrap_or_default(),
            &read_trimmed("/run/systemd/resolve/resolv.conf").unwrap_or_default(),
        ),
    }
}

/// Reads a small file, such as a sysctl, and trims surrounding whitespace.
fn read_trimmed(path: impl AsRef<Path>) -> Option<String> {
    fs::read_to_string(path).ok().map(|text| text.trim().to_owned())
}

fn read_number(path: &str) -> Option<u64> {
    read_trimmed(path)?.parse().ok()
}

/// Returns whether the multi-generational LRU is enabled. The file holds a hexadecimal mask, whose lowest bit is the
/// main switch.
fn multi_gen_lru() -> Option<bool> {
    let mask = read_trimmed("/sys/kernel/mm/lru_gen/enabled")?;
    Some(u32::from_str_radix(mask.strip_prefix("0x")?, 16).ok()? & 1 == 1)
}

fn effective_capabilities() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("CapEff:"))?;
    u64::from_str_radix(line.trim(), 16).ok()
}

async fn probe_restic() -> ResticStatus {
    match cluster_restic::check_version(Path::new("restic")).await {
        Ok(version) => ResticStatus::Usable(version),
        Err(cluster_restic::ResticError::NotInstalled { .. }) => ResticStatus::NotInstalled,
        Err(cluster_restic::ResticError::TooOld { version }) => ResticStatus::TooOld(version),
        Err(error) => ResticStatus::Fails(cluster_daemon::error_chain(&error)),
    }
}

async fn command_succeeds(program: &str, arg: &str) -> bool {
    let command = tokio::process::Command::new(program)
        .arg(arg)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .status();
    matches!(tokio::time::timeout(COMMAND_TIMEOUT, command).await, Ok(Ok(status)) if status.success())
}

/// Queries systemd whether the clock is synchronized by NTP. Returns `None` on hosts without systemd.
async fn is_clock_synced() -> Option<bool> {
    let command = tokio::process::Command::new("timedatectl")
        .args(["show", "--property=NTPSynchronized", "--value"])
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .output();
    let output = tokio::time::timeout(COMMAND_TIMEOUT, command).await.ok()?.ok()?;
    match String::from_utf8_lossy(&output.stdout).trim() {
        "yes" => Some(true),
        "no" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn gathering_facts_leaves_no_scratch_files() {
        let dir = tempfile::tempdir().unwrap();
        let options = PreflightOptions {
            data_dir: dir.path().join("not/there"),
            managers: vec!["127.0.0.1:1".into(), "no address".into()],
            ..PreflightOptions::new(DaemonRole::Worker)
        };
        let facts = gather(&options).await;
        assert!(facts.kernel.contains('.'), "{facts:?}");
        assert_eq!(facts.data_dir.nearest_existing, dir.path());
        assert_eq!(facts.data_dir.write_probe, Ok(()));
        assert!(facts.managers.iter().all(|manager| manager.rtt.is_err()), "{facts:?}");
        assert!(facts.worker.is_some());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "a scratch directory was left");
    }
}
