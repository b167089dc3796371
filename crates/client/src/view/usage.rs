//! JSON views of the resource usage of services, tasks and nodes.

use cluster_pb::control::v1 as pb;
use serde::Serialize;

#[derive(Debug, Serialize)]
pub struct ServiceUsageView {
    pub id: String,
    pub name: String,
    pub running: u32,
    pub desired: u32,
    /// Number of running tasks that have no measurement, and so are not included in `in_use`.
    pub unmeasured: u32,
    #[serde(flatten)]
    pub in_use: InUseView,
    pub last_hour: FailuresView,
}

#[derive(Debug, Serialize)]
pub struct TaskUsageView {
    pub id: String,
    pub name: String,
    /// Name of the node; empty until the task is scheduled.
    pub node: String,
    #[serde(flatten)]
    pub in_use: InUseView,
    /// The failures of all tasks in this task's slot (replica position).
    pub last_hour: FailuresView,
}

#[derive(Debug, Serialize)]
pub struct NodeUsageView {
    pub id: String,
    pub name: String,
    pub state: String,
    pub tasks: u32,
    /// The usage of the whole host.
    #[serde(flatten)]
    pub in_use: InUseView,
    pub disk_free_bytes: Option<u64>,
    pub disk_size_bytes: Option<u64>,
}

/// Measured resource usage. All fields are null if there is no measurement.
#[derive(Debug, Default, Serialize)]
pub struct InUseView {
    pub cpu_cores: Option<f64>,
    /// The fraction of the limit that is in use. For a service, this is the maximum over its tasks; for a node, it is
    /// relative to the whole host.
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
    /// Whether `failures` is only a lower bound, because older failed tasks are no longer retained.
    pub more: bool,
    /// The cause of the latest failure.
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
            disk.map(|disk| (disk.free_bytes, disk.size_bytes)).unzip();
        Self { id, name, state, tasks, in_use: in_use.into(), disk_free_bytes, disk_size_bytes }
    }
}

impl From<Option<pb::InUse>> for InUseView {
    fn from(in_use: Option<pb::InUse>) -> Self {
        let Some(in_use) = in_use else { return Self::default() };
        let ratio = |permille: u32| f64::from(permille) / 1000.0;
        Self {
            cpu_cores: Some(cluster_wire::usage::cpu_cores(&in_use)),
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
