//! Runs this node's tasks. Each task has one supervisor, which is driven by complete assignment tables.
//!
//! *Flow*: at startup, [`TaskSupervisors::adopt`] recovers the existing containers and starts a supervisor for each
//! assigned task. Each accepted table then goes through [`TaskSupervisors::apply_assignments`]. A container without an
//! assignment is left untouched until this process has received its first full set of assignments, because only that
//! set shows that the container is no longer needed.
//!
//! Out of scope: the desired state and restarts, which the managers decide, and the mechanics of running containers.

pub mod container;
mod context;
pub mod dns_config;
pub mod exit;
mod gate_timer;
pub mod options;
pub(crate) mod ports;
pub mod record;
mod route_checks;
pub(crate) mod sandbox;
pub mod shared_networks;
pub mod state_machine;
mod status;
pub mod supervisor;
pub mod task_info;

use std::collections::HashMap;
use std::sync::Arc;

use cluster_daemon::{OnError, Scope};
use cluster_model::TaskId;
use cluster_model::mutants::{Mutant, is};
use cluster_runtime::{ContainerState, ObservedContainer};
use cluster_volume::storage::attachments;
use tokio::sync::watch;

use crate::assignments::{Assignment, AssignmentTable};
use crate::exec::toolbox;
use crate::node::{NetworkAssignment, NetworkAttachment, NetworkError, Node};
use crate::task::record::TaskRecord;
use crate::task::shared_networks::NetworkOwner;
use crate::task::supervisor::{DesiredTask, RecoveredTask, TaskSupervisor};
pub use context::SupervisorContext;

/// The supervisors of all tasks on this node.
pub struct TaskSupervisors {
    node: Arc<Node>,
    context: Arc<SupervisorContext>,
    scope: Scope,
    supervisors: HashMap<TaskId, watch::Sender<DesiredTask>>,
    /// Containers found at startup that the persisted assignments do not reference.
    orphans: HashMap<TaskId, RecoveredTask>,
}

#[derive(Debug, thiserror::Error)]
pub enum AdoptError {
    #[error("finding the containers of this node")]
    Recover(#[source] cluster_runtime::RuntimeError),
    #[error("finding the networks of this node's containers")]
    Network(#[source] NetworkError),
}

impl TaskSupervisors {
    /// Recovers the existing containers and supervises the assigned tasks, before any manager is contacted.
    pub async fn adopt(
        node: Arc<Node>,
        context: Arc<SupervisorContext>,
        scope: Scope,
        table: &AssignmentTable,
    ) -> Result<Self, AdoptError> {
        let recover = node.drivers.runtime.recover();
        let containers = node
            .health
            .track_call("finding containers", recover)
            .await
            .map_err(AdoptError::Recover)?;
        let live_ids = containers
            .iter()
            .filter(|container| !matches!(container.state, ContainerState::Exited(_)))
            .map(|container| container.id.as_str().to_owned())
            .collect();
        let network_entry =
            |task: &Arc<Assignment>| Some((task.task.to_string(), task.network_assignment()?));
        let mut network_assignments: HashMap<String, NetworkAssignment> =
            table.tasks.values().filter_map(network_entry).collect();
        // The kernel does not know the address of a sandbox, and the assignments may have been lost.
        for container in &containers {
            let Some(address) = sandbox::address(&container.labels) else { continue };
            network_assignments.entry(container.id.to_string()).or_insert_with(|| {
                NetworkAssignment {
                    addresses: vec![(String::new(), address)],
                    has_own_stack: true,
                    ..NetworkAssignment::default()
                }
            });
        }
        let network_attachments = node
            .drivers
            .network
            .recover(&live_ids, &network_assignments)
            .await
            .map_err(AdoptError::Network)?;
        node.drivers.balancers.retain_local_tasks(&live_ids).await;
        context.logs.last_lines_config.set_tasks(table);
        let mut supervisors =
            Self { node, context, scope, supervisors: HashMap::new(), orphans: HashMap::new() };
        let mut recovered = supervisors.collect_recovered(containers, network_attachments).await;
        // A `Mutant` is a deliberate bug that tests enable to verify that they detect it.
        if is(Mutant::ForgottenContainers) {
            recovered.clear();
        }
        tracing::info!(
            containers = recovered.len(),
            assigned = table.tasks.len(),
            "recovered existing containers"
        );
        for assignment in table.tasks.values() {
            let recovered = recovered.remove(&assignment.task).unwrap_or_default();
            supervisors.spawn_supervisor(
                assignment.task,
                DesiredTask::Assigned(assignment.clone()),
                recovered,
            );
        }
        supervisors.orphans = recovered;
        Ok(supervisors)
    }

    async fn collect_recovered(
        &self,
        containers: Vec<ObservedContainer>,
        mut network_attachments: HashMap<String, NetworkAttachment>,
    ) -> HashMap<TaskId, RecoveredTask> {
        let mut recovered: HashMap<TaskId, RecoveredTask> = HashMap::new();
        for container in containers {
            let Ok(task) = container.id.as_str().parse::<TaskId>() else {
                if !toolbox::remove_if_leftover(&self.node, &container.id).await {
                    tracing::warn!(container = %container.id, "ignoring a container that belongs to no task");
                }
                continue;
            };
            if !matches!(container.state, ContainerState::Exited(_)) {
                self.context
                    .volumes
                    .attachments
                    .adopt(task, container.labels.get(attachments::LABEL));
            }
            let network_attachment = network_attachments.remove(container.id.as_str());
            if let (Some(attachment), Some(service)) =
                (&network_attachment, container.labels.get(container::SERVICE_LABEL))
            {
                // Register the network before any supervisor starts, because tasks that share it will look it up.
                let slot = container.labels.get(container::SLOT_LABEL);
                let slot = slot.and_then(|slot| slot.parse().ok()).unwrap_or_default();
                let owner =
                    NetworkOwner { service: service.clone(), slot, attachment: attachment.clone() };
                self.context.shared_networks.register(task, owner);
            }
            recovered
                .insert(task, RecoveredTask { container: Some(container), network_attachment });
        }
        // A task whose container is gone may have left files behind.
        let task_dirs =
            std::fs::read_dir(self.node.data.tasks_dir()).into_iter().flatten().flatten();
        for entry in task_dirs {
            if let Some(task) = entry.file_name().to_str().and_then(|name| name.parse().ok()) {
                recovered.entry(task).or_default();
            }
        }
        recovered
    }

    /// Updates the desired state of every supervisor to match the table.
    pub fn apply_assignments(&mut self, table: &AssignmentTable) {
        self.context.logs.last_lines_config.set_tasks(table);
        for assignment in table.tasks.values() {
            self.assign(assignment);
        }
        for (task, recovered) in std::mem::take(&mut self.orphans) {
            tracing::info!(task_id = %task, "removing a container that is no longer assigned");
            self.spawn_supervisor(task, DesiredTask::Unassigned, recovered);
        }
        self.supervisors.retain(|task, desired| {
            if desired.is_closed() {
                return false;
            }
            if !table.tasks.contains_key(task) && !is(Mutant::KeptOrphans) {
                desired.send_if_modified(|desired| {
                    !matches!(desired, DesiredTask::Unassigned) && {
                        *desired = DesiredTask::Unassigned;
                        true
                    }
                });
            }
            true
        });
    }

    fn assign(&mut self, assignment: &Arc<Assignment>) {
        if let Some(desired) = self.supervisors.get(&assignment.task)
            && !desired.is_closed()
        {
            desired.send_if_modified(|desired| match desired {
                DesiredTask::Assigned(current) if current == assignment => false,
                DesiredTask::Assigned(current) => {
                    *current = assignment.clone();
                    true
                }
                // The task was unassigned, and the managers never assign a task twice.
                DesiredTask::Unassigned => false,
            });
            return;
        }
        let recovered = self.orphans.remove(&assignment.task).unwrap_or_default();
        self.spawn_supervisor(
            assignment.task,
            DesiredTask::Assigned(assignment.clone()),
            recovered,
        );
    }

    fn spawn_supervisor(&mut self, task: TaskId, desired: DesiredTask, recovered: RecoveredTask) {
        let (sender, receiver) = watch::channel(desired);
        self.supervisors.insert(task, sender);
        let (node, context) = (self.node.clone(), self.context.clone());
        self.scope.spawn("task", OnError::Log, async move {
            let path = node.data.task_dir(task);
            let record = cluster_daemon::run_blocking(move || TaskRecord::load(&path)).await;
            let record = record.unwrap_or_default();
            Box::pin(TaskSupervisor::new(node, context, task, receiver, recovered, record).run())
                .await
        });
    }

    /// Returns whether the task has a supervisor, or a recovered container that is waiting for its assignment.
    pub fn contains(&self, task: TaskId) -> bool {
        self.supervisors.contains_key(&task) || self.orphans.contains_key(&task)
    }

    /// Returns the number of tasks whose supervisor is still running.
    pub fn active_count(&self) -> usize {
        self.supervisors.values().filter(|desired| !desired.is_closed()).count()
    }
}
