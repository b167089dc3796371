//! Renders the cluster for `/info` and `/swarm`.
//!
//! Totals cover only the nodes whose containers the caller may see, so that clients compute correct CPU and memory
//! usage percentages.

use std::collections::BTreeSet;

use cluster_model::runtime::BUILTIN_RUNTIME;
use cluster_pb::control::v1::GetClusterResponse;
use serde_json::{Value, json};

use super::{PRODUCT, SERVER_VERSION, kernel_arch, plugins_by_kind};
use crate::access::CallerRights;
use crate::containers;
use crate::mirror::ClusterSnapshot;
use crate::nodes::{self, SwarmNode};
use crate::time::{format_time, ms_to_nanos};

const NANOS_PER_CORE: u64 = 1_000_000_000;

/// Feature flags for which Docker's CLI prints a warning unless they are true.
const FEATURE_FLAGS: [&str; 11] = [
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

pub fn info_json(
    objects: &ClusterSnapshot,
    cluster: &GetClusterResponse,
    rights: &CallerRights,
    now_ms: u64,
) -> Value {
    let swarm_nodes = nodes::swarm_nodes(objects, cluster);
    let local_node = nodes::local_node(&swarm_nodes, rights);
    let visible_nodes = swarm_nodes.iter().filter(|node| rights.can_see_containers_on(node.id()));
    let descriptions: Vec<_> = visible_nodes.filter_map(|node| node.description()).collect();
    let capacities = || descriptions.iter().filter_map(|description| description.capacity);
    let arch_source = local_node.and_then(SwarmNode::description).or(descriptions.first().copied());
    let containers: Vec<_> = containers::all(objects, rights).collect();
    let running = containers.iter().filter(|container| container.is_running()).count();
    // Count only the images in use: counting all images would require querying every worker.
    let images: BTreeSet<&str> = containers.iter().map(|entry| entry.task.image.as_str()).collect();
    let labels = local_node.into_iter().flat_map(SwarmNode::engine_labels);
    let probes = descriptions
        .iter()
        .flat_map(|description| &description.runtimes)
        .flat_map(|runtimes| &runtimes.oci);
    let runtimes = probes
        .filter(|(_, probe)| probe.works)
        .map(|(name, _)| name.as_str())
        .chain([BUILTIN_RUNTIME]);
    let mut info = json!({
        "ID": rights.node_id.as_ref().unwrap_or(&cluster.id),
        "Name": local_node.map_or(cluster.name.as_str(), SwarmNode::name),
        "Labels": labels.map(|(key, value)| format!("{key}={value}")).collect::<Value>(),
        "ServerVersion": SERVER_VERSION,
        "OperatingSystem": PRODUCT,
        "OSType": "linux",
        "Architecture": kernel_arch(arch_source.map_or(std::env::consts::ARCH, |description| &description.arch)),
        "NCPU": capacities().map(|entry| entry.cpu_nanos).sum::<u64>().div_ceil(NANOS_PER_CORE),
        "MemTotal": capacities().map(|entry| entry.memory_bytes).sum::<u64>(),
        "Containers": containers.len(),
        "ContainersRunning": running,
        "ContainersPaused": 0,
        "ContainersStopped": containers.len() - running,
        "Images": images.len(),
        "Runtimes": runtimes.map(|name| (name, json!({}))).collect::<Value>(),
        "SystemTime": format_time(now_ms),
        "Swarm": swarm_info(&swarm_nodes, local_node, cluster),
        "Warnings": cluster.warnings.iter().map(|entry| format!("WARNING: {entry}")).collect::<Value>(),
    });
    if let (Some(fields), Value::Object(fixed)) = (info.as_object_mut(), static_fields()) {
        fields.extend(fixed);
        fields.extend(FEATURE_FLAGS.map(|name| (name.to_owned(), true.into())));
    }
    info
}

/// Returns the fields that are the same in every cluster. Scripts access these keys without checking that they exist.
fn static_fields() -> Value {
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
        "DefaultRuntime": BUILTIN_RUNTIME,
        "SecurityOptions": [],
        "Isolation": "",
        "OomKillDisable": false,
        "Debug": false,
        "ExperimentalBuild": false,
        // Containers keep running when their worker stops.
        "LiveRestoreEnabled": true,
    })
}

fn swarm_info(
    swarm_nodes: &[SwarmNode],
    local_node: Option<SwarmNode>,
    cluster: &GetClusterResponse,
) -> Value {
    let remote_manager =
        |node: &SwarmNode| Some(json!({ "NodeID": node.id(), "Addr": node.manager()?.address }));
    json!({
        "NodeID": local_node.map_or("", SwarmNode::id),
        "NodeAddr": local_node.map(SwarmNode::address).unwrap_or_default(),
        "LocalNodeState": "active",
        // This is true even on a worker, because `docker stack deploy` and Portainer query services only if it is.
        "ControlAvailable": true,
        "Error": "",
        "RemoteManagers": swarm_nodes.iter().filter_map(remote_manager).collect::<Value>(),
        "Nodes": swarm_nodes.len(),
        "Managers": cluster.managers.len(),
        "Cluster": swarm_json(cluster),
    })
}

/// Renders the swarm object. Settings without an equivalent are omitted.
pub fn swarm_json(cluster: &GetClusterResponse) -> Value {
    json!({
        "ID": cluster.id,
        "Version": { "Index": cluster.object_version },
        "CreatedAt": format_time(cluster.created_at_ms),
        "UpdatedAt": format_time(cluster.created_at_ms),
        "Spec": {
            "Name": cluster.name,
            "Labels": {},
            "Orchestration": {},
            "Raft": {},
            "Dispatcher": { "HeartbeatPeriod": ms_to_nanos(cluster.heartbeat_period_ms) },
            "CAConfig": {},
            "TaskDefaults": {},
            "EncryptionConfig": { "AutoLockManagers": cluster.autolock },
        },
        "TLSInfo": {},
    })
}
