//! Measures preemption in a cluster without free capacity.

use anyhow::Result;
use cluster_pb::types::v1 as types;

use super::BenchRun;
use super::create::task_spec_mut;
use crate::api::service_spec;

/// CPU capacity of each node in this shape.
pub const NODE_CPU_NANOS: u64 = 4_000_000_000;
const TASK_CPU_NANOS: u64 = 1_000_000_000;
const TASKS_PER_NODE: u32 = 4;
const SERVICES: u32 = 20;

impl BenchRun {
    /// Fills every node, then creates 1,000 tasks of higher priority.
    pub(super) async fn preempt(&mut self) -> Result<()> {
        let capacity = self.fleet.workers.len() as u32 * TASKS_PER_NODE;
        let low_priority = (0..SERVICES).map(|number| {
            let replicas = capacity / SERVICES + u32::from(number < capacity % SERVICES);
            spec_with_priority(&format!("low-{number}"), replicas, 10)
        });
        self.create_all(low_priority).await?;
        self.wait_for_running(capacity as usize).await?;
        self.wait_for_acknowledged(u64::from(capacity)).await?;
        let high_priority = self.scaled(1_000).min(capacity);
        let baseline = self.baseline()?;
        self.managers.api.create(&spec_with_priority("high", high_priority, 90)).await?;
        self.wait_for_running((capacity + high_priority) as usize).await?;
        self.put_placements(&baseline)?;
        Ok(())
    }
}

fn spec_with_priority(name: &str, replicas: u32, priority: u32) -> types::ServiceSpec {
    let mut spec = service_spec(name, replicas);
    spec.priority = Some(priority);
    spec.max_unavailable = "100%".to_owned();
    task_spec_mut(&mut spec).reservations =
        Some(types::Resources { cpu_nanos: TASK_CPU_NANOS, memory_bytes: 0 });
    spec
}
