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
    /// Whether a worker with running tasks has no report at all. If this is false, any unmeasured tasks have only just
    /// started.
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
    let services = std::iter::once(service).chain(state.launched_jobs(service.id));
    services.flat_map(|service| state.tasks_of_service(service.id))
}

/// Returns the task's node if its container is running.
pub fn running_node(task: &Task) -> Option<NodeId> {
    task.node.filter(|_| task.status.state == ObservedState::Running)
}

impl ClusterUsage {
    pub fn for_service(&self, state: &State, service: &Service) -> ServiceUsageTotal {
        let mut running_counts: BTreeMap<(NodeId, ServiceId), u32> = BTreeMap::new();
        for task in tasks_with_launches(state, service) {
            if let Some(node) = running_node(task) {
                *running_counts.entry((node, task.service)).or_default() += 1;
            }
        }
        let mut total = ServiceUsageTotal::default();
        for ((node, service_id), count) in running_counts {
            let usage = self.for_node(node);
            total.has_missing_reports |= usage.is_none();
            let reported = usage.and_then(|usage| {
                let index =
                    usage.services.binary_search_by_key(&service_id.0, |sum| sum.id).ok()?;
                Some((usage.services[index].count, usage.services[index].in_use?))
            });
            total.unmeasured_tasks +=
                count.saturating_sub(reported.map_or(0, |(task_count, _)| task_count));
            if let Some((_, in_use)) = reported {
                cluster_wire::usage::add(total.in_use.get_or_insert_default(), &in_use);
            }
        }
        total
    }

    pub fn for_task(&self, task: &Task) -> Option<InUse> {
        self.for_node(running_node(task)?)?.tasks.iter().find(|sum| sum.id == task.id.0)?.in_use
    }
}
