//! Computes the resource usage of services and tasks from the workers' reports.

use std::collections::BTreeMap;

use cluster_model::{NodeId, ObservedState, Service, ServiceId, State, Task};
use cluster_pb::control::v1::InUse;

use super::ClusterUsage;

/// Total resource usage of the running tasks of a service.
#[derive(Debug, Default, PartialEq)]
pub struct ServiceUsageTotal {
    /// The total, or `None` if no task was measured.
    pub in_use: Option<InUse>,
    /// Number of running tasks that the total does not include.
    pub unmeasured_tasks: u32,
    /// Whether a worker with running tasks has no report at all. If not, the unmeasured tasks have only just started.
    pub has_missing_reports: bool,
}

/// Returns the services that get a table row or a metric series. Launches (the runs of a scheduled job) are attributed
/// to that job, because they are short-lived and each has a new name.
pub fn top_level_services(state: &State) -> impl Iterator<Item = &Service> {
    state.services().filter(|service| !service.removed && service.parent.is_none())
}

/// Returns the tasks of a service, including the tasks of its launches.
pub fn tasks_with_launches<'a>(
    state: &'a State,
    service: &'a Service,
) -> impl Iterator<Item = &'a Task> {
    let family = std::iter::once(service).chain(state.launched_jobs(service.id));
    family.flat_map(|member| state.tasks_of_service(member.id))
}

/// Returns the task's node if its container is running.
pub fn running_node(task: &Task) -> Option<NodeId> {
    task.node.filter(|_| task.status.state == ObservedState::Running)
}

impl ClusterUsage {
    pub fn for_service(&self, state: &State, service: &Service) -> ServiceUsageTotal {
        let mut running: BTreeMap<(NodeId, ServiceId), u32> = BTreeMap::new();
        for task in tasks_with_launches(state, service) {
            if let Some(node) = running_node(task) {
                *running.entry((node, task.service)).or_default() += 1;
            }
        }
        let mut sum = ServiceUsageTotal::default();
        for ((node, service), count) in running {
            let usage = self.for_node(node);
            sum.has_missing_reports |= usage.is_none();
            let entry = usage.and_then(|usage| {
                let index = usage.services.binary_search_by_key(&service.0, |sum| sum.id).ok()?;
                Some((usage.services[index].count, usage.services[index].in_use?))
            });
            sum.unmeasured_tasks += count.saturating_sub(entry.map_or(0, |(measured, _)| measured));
            if let Some((_, in_use)) = entry {
                cluster_wire::usage::add(sum.in_use.get_or_insert_default(), &in_use);
            }
        }
        sum
    }

    pub fn for_task(&self, task: &Task) -> Option<InUse> {
        self.for_node(running_node(task)?)?.tasks.iter().find(|sum| sum.id == task.id.0)?.in_use
    }
}
