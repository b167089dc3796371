//! What a service, a task or a node uses.

use cluster_pb::control::v1 as pb;
use serde::Serialize;

#[derive(Debug, Serialize)]
pub struct ServiceUsageView {
    pub id: String,
    pub name: String,
    pub running: u32,
    pub desired: u32,
    /// Running tasks that the amounts lack.
    pub unmeasured: u32,
    #[serde(flatten)]
    pub in_use: InUseView,
    pub last_hour: FailuresView,
}

#[derive(Debug, Serialize)]
pub struct TaskUsageView {
    pub id: String,
    pub name: String,
    /// Name of the node; empty while none is chosen.
    pub node: String,
    #[serde(flatten)]
    pub in_use: InUseView,
    /// Of its slot.
    pub last_hour: FailuresView,
}

#[derive(Debug, Serialize)]
pub struct NodeUsageView {
    pub id: String,
    pub name: String,
    pub state: String,
    pub tasks: u32,
    /// Of the whole machine.
    #[serde(flatten)]
    pub in_use: InUseView,
    pub disk_free_bytes: Option<u64>,
    pub disk_size_bytes: Option<u64>,
}

/// All are null where nothing was measured.
#[derive(Debug, Default, Serialize)]
pub struct InUseView {
    pub cpu_cores: Option<f64>,
    /// The used share of the limit: of a service that of its fullest task, of a node that of the machine.
    pub cpu_ratio: Option<f64>,
    pub memory_bytes: Option<u64>,
    pub memory_ratio: Option<f64>,
    pub receive_bytes_per_second: Option<u64>,
    pub transmit_bytes_per_second: Option<u64>,
    pub read_bytes_per_second: Option<u64>,
    pub write_bytes_per_second: Option<u64>,
}

#[derive(Debug, Serialize)]
pub struct FailuresView {
    pub failures: u32,
    /// There were others, whose tasks are no longer kept.
    pub more: bool,
    /// Of the latest.
    pub cause: String,
}

impl From<pb::ServiceUsage> for ServiceUsageView {
    fn from(service: pb::ServiceUsage) -> Self {
        let pb::ServiceUsage { id, name, running, desired, in_use, unmeasured, last_hour } =
            service;
        let (in_use, last_hour) = (in_use.into(), last_hour.into());
        Self { id, name, running, desired, unmeasured, in_use, last_hour }
    }
}

impl From<pb::TaskUsage> for TaskUsageView {
    fn from(task: pb::TaskUsage) -> Self {
        let pb::TaskUsage { id, name, node_name, in_use, last_hour } = task;
        Self { id, name, node: node_name, in_use: in_use.into(), last_hour: last_hour.into() }
    }
}

impl From<pb::NodeUsage> for NodeUsageView {
    fn from(node: pb::NodeUsage) -> Self {
        let pb::NodeUsage { id, name, state, tasks, in_use, disk } = node;
        let (disk_free_bytes, disk_size_bytes) =
            disk.map(|it| (it.free_bytes, it.size_bytes)).unzip();
        Self { id, name, state, tasks, in_use: in_use.into(), disk_free_bytes, disk_size_bytes }
    }
}

impl From<Option<pb::InUse>> for InUseView {
    fn from(in_use: Option<pb::InUse>) -> Self {
        let Some(in_use) = in_use else { return Self::default() };
        let ratio = |permille: u32| f64::from(permille) / 1000.0;
        Self {
            cpu_cores: Some(cluster_wire::usage::cores(&in_use)),
            cpu_ratio: in_use.cpu_permille.map(ratio),
            memory_bytes: Some(in_use.memory_bytes),
            memory_ratio: in_use.memory_permille.map(ratio),
            receive_bytes_per_second: Some(in_use.receive_rate),
            transmit_bytes_per_second: Some(in_use.transmit_rate),
            read_bytes_per_second: Some(in_use.read_rate),
            write_bytes_per_second: Some(in_use.write_rate),
        }
    }
}

impl From<Option<pb::Failures>> for FailuresView {
    fn from(failures: Option<pb::Failures>) -> Self {
        let pb::Failures { count, more, cause } = failures.unwrap_or_default();
        Self { failures: count, more, cause }
    }
}
