//! Serde adapter for the task specs in a worker's `assignments` file.
//!
//! The file keeps the JSON layout of 0.3.0, so that a worker can be downgraded without losing the options of its tasks.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{container, ports};
use crate::spec::{
    ContainerSpec, HealthSpec, Placement, PortSpec, Resources, RestartPolicy, TaskSpec,
};
use crate::version::ClusterVersion;

#[derive(Serialize, Deserialize)]
#[serde(remote = "TaskSpec")]
struct TaskSpecLayout {
    #[serde(
        serialize_with = "container::write_layout",
        deserialize_with = "container::read_layout"
    )]
    container: ContainerSpec,
    limits: Resources,
    reservations: Resources,
    restart: RestartPolicy,
    placement: Placement,
    force_update: u64,
    generic: BTreeMap<String, u64>,
    #[serde(serialize_with = "ports::write_pairs", deserialize_with = "ports::read_pairs")]
    host_ports: Vec<PortSpec>,
    health: HealthSpec,
    drain_timeout_ms: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    min_version: Option<ClusterVersion>,
}

#[derive(Deserialize)]
struct StoredSpec(#[serde(with = "TaskSpecLayout")] TaskSpec);

#[derive(Serialize)]
struct BorrowedSpec<'a>(#[serde(with = "TaskSpecLayout")] &'a TaskSpec);

pub fn serialize<S: Serializer>(specs: &[Arc<TaskSpec>], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(specs.iter().map(|spec| BorrowedSpec(spec)))
}

pub fn deserialize<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<Arc<TaskSpec>>, D::Error> {
    let specs = Vec::<StoredSpec>::deserialize(deserializer)?;
    Ok(specs.into_iter().map(|spec| Arc::new(spec.0)).collect())
}
