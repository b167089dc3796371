//! Facts of a healthy host, which tests modify to trigger one finding.

use std::time::Duration;

use cluster_network::Subnet;
use cluster_network::host_checks::NetworkDryRun;

use crate::preflight::facts::*;
use crate::preflight::{DaemonRole, PreflightFinding};

pub fn healthy_host(role: DaemonRole) -> HostFacts {
    HostFacts {
        role,
        kernel: "6.1.0-18-cloud-amd64".into(),
        capabilities: u64::MAX,
        node_name: "node-1".into(),
        data_dir: DataDirFacts {
            path: "/var/lib/x".into(),
            nearest_existing: "/var/lib".into(),
            read_only: false,
            no_exec: false,
            free_bytes: 50 << 30,
            write_probe: Ok(()),
            sync_time: Some(Duration::from_millis(2)),
        },
        steal_percent: 0,
        port: PortProbe { number: 7101, state: PortState::Free },
        metrics_port: PortProbe { number: 7104, state: PortState::Free },
        firewall_blockers: Ok(Vec::new()),
        selinux: None,
        file_limits: FileLimits {
            nr_open: Some(1 << 20),
            file_max: Some(1 << 30),
            hard_limit: Some(1024),
        },
        managers: vec![ManagerProbe {
            address: "10.0.0.1:7100".into(),
            rtt: Ok(Duration::from_micros(300)),
        }],
        clocks: vec![ManagerClock {
            address: "10.0.0.1:7100".into(),
            reading: ClockReading::Skew { ms: 300, margin_ms: 1010 },
        }],
        restic: crate::preflight::facts::ResticStatus::Usable(Some("0.14.0".into())),
        clock_synced: Some(true),
        worker: (role == DaemonRole::Worker).then(healthy_worker),
    }
}

fn healthy_worker() -> WorkerFacts {
    let controllers = || ["cpu", "memory", "pids"].map(str::to_owned).into();
    WorkerFacts {
        bridge_probe: Ok(NetworkDryRun { devices: Ok(()), rules: Ok(()) }),
        router_probe: Some(Ok(())),
        nft_version: Ok("1.0.6".into()),
        bridge: "cluster0".into(),
        legacy_tables: Vec::new(),
        bridge_is_filtered: false,
        forwarding: SysctlState { value: Some("0".into()), writable: true },
        reverse_path: ReversePathFilter { strict_devices: Vec::new(), uplink_count: 1 },
        subnet: Subnet::DEFAULT,
        routes: Ok(Vec::new()),
        cgroup: CgroupLayout::V2(UnifiedCgroup {
            dir: "/sys/fs/cgroup".into(),
            available_controllers: controllers(),
            enabled_controllers: controllers(),
            create_probe: Ok(()),
            can_enable_controllers: true,
            v1_mounts: Vec::new(),
        }),
        overlay_probe: Ok(()),
        xattr_probe: Ok(()),
        ephemeral_ports: Some((32768, 60999)),
        reserved_ports: String::new(),
        pids_max: Some(4_194_304),
        inotify_instances: Some(8192),
        max_map_count: Some(1_048_576),
        multi_gen_lru: false,
        route_ports: [80, 443].map(|number| PortProbe { number, state: PortState::Free }).into(),
        route_firewall_blockers: Vec::new(),
        has_rsync: true,
        ext4_probe: ImageProbe::Works,
        btrfs_probe: ImageProbe::Works,
        runtimes: Some(Default::default()),
        name_servers: vec!["192.0.2.53".parse().expect("an address")],
    }
}

/// Applies `modify` to the facts of a healthy host, and returns the finding of the check `name`.
pub fn check_with(
    role: DaemonRole,
    name: &str,
    modify: impl FnOnce(&mut HostFacts),
) -> PreflightFinding {
    let mut facts = healthy_host(role);
    modify(&mut facts);
    let result = super::evaluate(&facts).into_iter().find(|finding| finding.name == name);
    result.unwrap_or_else(|| panic!("no finding for check {name}"))
}

/// Same as [`check_with`], but modifies the facts that only a worker has.
pub fn check_worker_with(name: &str, modify: impl FnOnce(&mut WorkerFacts)) -> PreflightFinding {
    check_with(DaemonRole::Worker, name, |facts| modify(facts.worker.as_mut().expect("a worker")))
}
