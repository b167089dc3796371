//! The cluster as `/info` and `/swarm` describe it.
//!
//! Figures are those of the nodes whose containers the caller sees, so that shares of CPU and memory come out right.

use std::collections::BTreeSet;

use cluster_pb::control::v1::GetClusterResponse;
use serde_json::{Value, json};

use super::{PRODUCT, SERVER_VERSION, kernel_arch, plugins_by_kind};
use crate::access::Rights;
use crate::containers;
use crate::mirror::Objects;
use crate::nodes::{self, Machine};
use crate::time::{moment, nanos};

const NANOS_PER_CORE: u64 = 1_000_000_000;

/// What the CLI warns of unless it is true.
const ABILITIES: [&str; 11] = [
    "MemoryLimit",
    "SwapLimit",
    "KernelMemory",
    "CpuCfsPeriod",
    "CpuCfsQuota",
    "CPUShares",
    "CPUSet",
    "PidsLimit",
    "IPv4Forwarding",
    "BridgeNfIptables",
    "BridgeNfIp6tables",
];

pub fn info(
    objects: &Objects,
    cluster: &GetClusterResponse,
    rights: &Rights,
    now_ms: u64,
) -> Value {
    let machines = nodes::all(objects, cluster);
    let own = nodes::own(&machines, rights);
    let seen = machines.iter().filter(|machine| rights.sees_containers_of(machine.id()));
    let seen: Vec<_> = seen.filter_map(|machine| machine.description()).collect();
    let capacities = || seen.iter().filter_map(|known| known.capacity);
    let arch = own.and_then(Machine::description).or(seen.first().copied());
    let containers: Vec<_> = containers::all(objects, rights).collect();
    let running = containers.iter().filter(|container| container.is_running()).count();
    // Those that containers use: for all of them, each worker would have to be asked.
    let images: BTreeSet<&str> = containers.iter().map(|it| it.task.image.as_str()).collect();
    let labels = own.into_iter().flat_map(Machine::engine_labels);
    let mut info = json!({
        "ID": rights.node_id.as_ref().unwrap_or(&cluster.id),
        "Name": own.map_or(cluster.name.as_str(), Machine::name),
        "Labels": labels.map(|(key, value)| format!("{key}={value}")).collect::<Value>(),
        "ServerVersion": SERVER_VERSION,
        "OperatingSystem": PRODUCT,
        "OSType": "linux",
        "Architecture": kernel_arch(arch.map_or(std::env::consts::ARCH, |known| &known.arch)),
        "NCPU": capacities().map(|it| it.cpu_nanos).sum::<u64>().div_ceil(NANOS_PER_CORE),
        "MemTotal": capacities().map(|it| it.memory_bytes).sum::<u64>(),
        "Containers": containers.len(),
        "ContainersRunning": running,
        "ContainersPaused": 0,
        "ContainersStopped": containers.len() - running,
        "Images": images.len(),
        "SystemTime": moment(now_ms),
        "Swarm": membership(&machines, own, cluster),
        "Warnings": cluster.warnings.iter().map(|it| format!("WARNING: {it}")).collect::<Value>(),
    });
    if let (Some(fields), Value::Object(fixed)) = (info.as_object_mut(), settings()) {
        fields.extend(fixed);
        fields.extend(ABILITIES.map(|name| (name.to_owned(), true.into())));
    }
    info
}

/// What is the same in every cluster. Scripts index these keys without looking.
fn settings() -> Value {
    json!({
        "Driver": "overlayfs",
        "DriverStatus": [],
        "Plugins": plugins_by_kind(),
        "LoggingDriver": "json-file",
        "CgroupDriver": "cgroupfs",
        "CgroupVersion": "2",
        "KernelVersion": "",
        "OSVersion": "",
        "DockerRootDir": "",
        "IndexServerAddress": "https://index.docker.io/v1/",
        "RegistryConfig": { "IndexConfigs": {}, "InsecureRegistryCIDRs": [], "Mirrors": [] },
        "HttpProxy": "",
        "HttpsProxy": "",
        "NoProxy": "",
        "Runtimes": {},
        "DefaultRuntime": "",
        "SecurityOptions": [],
        "Isolation": "",
        "OomKillDisable": false,
        "Debug": false,
        "ExperimentalBuild": false,
        // Containers outlive their worker.
        "LiveRestoreEnabled": true,
    })
}

fn membership(machines: &[Machine], own: Option<Machine>, cluster: &GetClusterResponse) -> Value {
    let remote = |machine: &Machine| {
        Some(json!({ "NodeID": machine.id(), "Addr": machine.manager()?.address }))
    };
    json!({
        "NodeID": own.map_or("", Machine::id),
        "NodeAddr": own.map(Machine::address).unwrap_or_default(),
        "LocalNodeState": "active",
        // Also on a worker: `docker stack deploy` and Portainer ask for services only where it is true.
        "ControlAvailable": true,
        "Error": "",
        "RemoteManagers": machines.iter().filter_map(remote).collect::<Value>(),
        "Nodes": machines.len(),
        "Managers": cluster.managers.len(),
        "Cluster": swarm(cluster),
    })
}

/// Settings without a counterpart are left out.
pub fn swarm(cluster: &GetClusterResponse) -> Value {
    json!({
        "ID": cluster.id,
        "Version": { "Index": cluster.object_version },
        "CreatedAt": moment(cluster.created_at_ms),
        "UpdatedAt": moment(cluster.created_at_ms),
        "Spec": {
            "Name": cluster.name,
            "Labels": {},
            "Orchestration": {},
            "Raft": {},
            "Dispatcher": { "HeartbeatPeriod": nanos(cluster.heartbeat_period_ms) },
            "CAConfig": {},
            "TaskDefaults": {},
            "EncryptionConfig": {},
        },
        "TLSInfo": {},
    })
}
