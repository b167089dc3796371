//! A machine on which all is well, for tests that spoil one thing.

use std::time::Duration;

use cluster_network::Subnet;
use cluster_network::survey::Trial;

use crate::preflight::facts::*;
use crate::preflight::{Finding, Role};

pub fn good(role: Role) -> Facts {
    Facts {
        role,
        kernel: "6.1.0-18-cloud-amd64".into(),
        capabilities: u64::MAX,
        name: "node-1".into(),
        state: StateFolder {
            path: "/var/lib/x".into(),
            existing: "/var/lib".into(),
            read_only: false,
            no_exec: false,
            free_bytes: 50 << 30,
            writable: Ok(()),
        },
        port: Port { number: 7101, state: PortState::Free },
        metrics_port: Port { number: 7104, state: PortState::Free },
        obstacles: Ok(Vec::new()),
        selinux: None,
        files: Files { nr_open: Some(1 << 20), file_max: Some(1 << 30), own: Some(1024) },
        managers: vec![Reached {
            address: "10.0.0.1:7100".into(),
            outcome: Ok(Duration::from_micros(300)),
        }],
        clocks: vec![Clock {
            address: "10.0.0.1:7100".into(),
            read: ClockRead::Skew { ms: 300, within_ms: 1010 },
        }],
        restic: crate::preflight::facts::Restic::Usable(Some("0.14.0".into())),
        clock_is_kept: Some(true),
        worker: (role == Role::Worker).then(worker),
    }
}

fn worker() -> WorkerFacts {
    let all = || ["cpu", "memory", "pids"].map(str::to_owned).into();
    WorkerFacts {
        trial: Ok(Trial { devices: Ok(()), rules: Ok(()) }),
        router: Some(Ok(())),
        nft_version: Ok("1.0.6".into()),
        bridge: "cluster0".into(),
        legacy_tables: Vec::new(),
        bridge_is_filtered: false,
        forwarding: Setting { value: Some("0".into()), writable: true },
        reverse_path: ReversePath { strict: Vec::new(), uplinks: 1 },
        subnet: Subnet::DEFAULT,
        routes: Ok(Vec::new()),
        cgroup: Cgroup::V2(Unified {
            folder: "/sys/fs/cgroup".into(),
            available: all(),
            enabled: all(),
            creatable: Ok(()),
            can_enable: true,
            beside: Vec::new(),
        }),
        overlay: Ok(()),
        xattr: Ok(()),
        local_ports: Some((32768, 60999)),
        reserved_ports: String::new(),
        pids_max: Some(4_194_304),
        inotify_instances: Some(8192),
        map_count: Some(1_048_576),
        multi_gen_lru: false,
        route_ports: [80, 443].map(|number| Port { number, state: PortState::Free }).into(),
        route_obstacles: Vec::new(),
        rsync: true,
        ext4: ImageTrial::Works,
        btrfs: ImageTrial::Works,
        name_servers: vec!["192.0.2.53".parse().expect("an address")],
    }
}

/// Judges a machine after `spoil`, and picks one check.
pub fn spoiled(role: Role, name: &str, spoil: impl FnOnce(&mut Facts)) -> Finding {
    let mut facts = good(role);
    spoil(&mut facts);
    let found = super::judge(&facts).into_iter().find(|finding| finding.name == name);
    found.unwrap_or_else(|| panic!("no finding of {name}"))
}

/// As [`spoiled`], for what only a worker has.
pub fn worker_spoiled(name: &str, spoil: impl FnOnce(&mut WorkerFacts)) -> Finding {
    spoiled(Role::Worker, name, |facts| spoil(facts.worker.as_mut().expect("a worker")))
}
