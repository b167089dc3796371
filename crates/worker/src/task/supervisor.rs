//! Drives one task: calls [`state_machine::next_action`], performs the action, and reports the result.
//!
//! *Flow*: the supervisor starts from the desired and the recovered state, and performs one action at a time until the
//! task is removed. It can safely be dropped at any await point: the container keeps running, and the next worker
//! process recovers its state.
//!
//! *On failure*: an error before the container starts rejects the task, although an unresponsive registry is retried a
//! few times first. An unresponsive runtime is retried with back-off, because only the runtime knows the container's
//! state.

mod docker_socket;
mod fencing;
mod gate;
mod health;
mod inspect;
mod listener_wait;
mod responses;
mod startup;
mod termination;
mod warnings;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::{Backoff, unix_time_ms};
use cluster_image::Image;
use cluster_model::{ObservedState, StatusReport, TaskId};
use cluster_runtime::{ContainerExit, ContainerId, Signal};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::assignments::Assignment;
use crate::docker_socket::DockerSocketGuard;
use crate::node::{NetworkAttachment, Node, container_id};
use crate::probe::{ProbeRunner, ProbeStatus};
use crate::report::ReportUrgency;
use crate::task::SupervisorContext;
use crate::task::exit::TaskExit;
use crate::task::record::TaskRecord;
use crate::task::state_machine::{
    self, ContainerPhase, StopPhase, TaskAction, TaskFacts, TaskGoal,
};
use crate::task::status::StatusMessage;
use cluster_volume::storage::mount_refs::MountRef;
use gate::PendingGate;
use listener_wait::ListenerWait;
use responses::OldTaskQuery;
use warnings::WarningState;

/// Stop grace period for a container that has neither a known assignment nor a grace period label.
const DEFAULT_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The desired state of a task, as set by the managers.
#[derive(Clone, Debug)]
pub enum DesiredTask {
    Assigned(Arc<Assignment>),
    /// The task is no longer assigned to this node.
    Unassigned,
}

/// The container and network attachment that already existed when the supervisor started.
#[derive(Debug, Default)]
pub struct RecoveredTask {
    pub container: Option<cluster_runtime::ObservedContainer>,
    pub network_attachment: Option<NetworkAttachment>,
}

pub struct TaskSupervisor {
    node: Arc<Node>,
    context: Arc<SupervisorContext>,
    task: TaskId,
    container_id: ContainerId,
    desired: watch::Receiver<DesiredTask>,
    /// The latest assignment. It is retained after the task is unassigned, for its grace period and ports.
    assignment: Option<Arc<Assignment>>,
    facts: TaskFacts,
    image: Option<Image>,
    network_attachment: Option<NetworkAttachment>,
    /// The task whose network the container joined, if it has no network of its own.
    network_owner: Option<TaskId>,
    exit: Option<ContainerExit>,
    /// Whether the container's command has started.
    started: bool,
    started_unix_ms: Option<u64>,
    record: TaskRecord,
    /// The stop signal and grace period that the container was created with.
    stop_config: (Signal, Duration),
    /// The end of the grace period, or of the timeout after SIGKILL.
    stop_deadline: Option<Instant>,
    reported_state: ObservedState,
    /// The container's labels.
    labels: BTreeMap<String, String>,
    /// References to the node-local volume data that the container mounts.
    mount_refs: Vec<MountRef>,
    docker_socket: Option<DockerSocketGuard>,
    /// Whether the container was already recreated once to let its volumes be resized.
    was_recreated_for_resize: bool,
    /// Runs the task's probes, if it has any, while the container is running.
    probe_runner: Option<ProbeRunner>,
    /// The latest result of the probes, or `None` if the task has no probes.
    is_healthy: Option<bool>,
    /// State of the periodic checks for warnings, such as a closed published port. Set once the container is running.
    warnings: Option<WarningState>,
    /// Set while the supervisor waits for the container to listen on a port.
    listener_wait: Option<ListenerWait>,
    /// The rollout's conditions for readiness, which the supervisor is enforcing.
    gate: Option<PendingGate>,
    old_task_query: OldTaskQuery,
    /// The end of the rollout's monitoring period, during which a crash of this task counts as a failure of the
    /// rollout.
    monitored_until: Option<Instant>,
    /// The reason why the running task is not ready or is unhealthy.
    readiness_message: Option<StatusMessage>,
    /// The number of readiness and message changes that this worker process has reported.
    status_changes: u32,
    backoff: Backoff,
}

impl TaskSupervisor {
    pub fn new(
        node: Arc<Node>,
        context: Arc<SupervisorContext>,
        task: TaskId,
        desired: watch::Receiver<DesiredTask>,
        recovered: RecoveredTask,
        record: TaskRecord,
    ) -> Self {
        let id = container_id(task);
        let assignment = match &*desired.borrow() {
            DesiredTask::Assigned(assignment) => Some(assignment.clone()),
            DesiredTask::Unassigned => None,
        };
        let mut supervisor = Self {
            node,
            context,
            task,
            container_id: id,
            desired,
            assignment,
            facts: TaskFacts {
                has_image: false,
                attached: recovered.network_attachment.is_some(),
                container: ContainerPhase::Absent,
                finalized: record.final_report.is_some(),
                removed_from_balancers: false,
                drained: false,
                terminating_locally: record.termination_reason.is_some(),
                stop_phase: StopPhase::NotSignaled,
            },
            image: None,
            network_attachment: recovered.network_attachment,
            network_owner: None,
            exit: None,
            started: false,
            started_unix_ms: None,
            record,
            stop_config: (Signal::TERM, DEFAULT_GRACE_PERIOD),
            stop_deadline: None,
            reported_state: ObservedState::Assigned,
            labels: BTreeMap::new(),
            mount_refs: Vec::new(),
            docker_socket: None,
            was_recreated_for_resize: false,
            probe_runner: None,
            is_healthy: None,
            warnings: None,
            listener_wait: None,
            gate: None,
            old_task_query: OldTaskQuery::NotStarted,
            monitored_until: None,
            readiness_message: None,
            status_changes: 0,
            backoff: Backoff::new(Duration::from_millis(100), Duration::from_secs(5)),
        };
        if let Some(container) = &recovered.container {
            supervisor.update_from_container(container);
        }
        supervisor
    }

    #[tracing::instrument(name = "task", skip_all, fields(task_id = %self.task))]
    pub async fn run(mut self) {
        let task_info = self.context.task_info.register(self.task);
        self.initialize().await;
        loop {
            let goal = self.read_goal();
            task_info.set(self.assignment.as_ref(), self.is_healthy);
            self.enforce_fencing().await;
            let action = state_machine::next_action(goal, &self.facts);
            tracing::debug!(?goal, ?action, facts = ?self.facts, "step");
            match action {
                TaskAction::Wait => {
                    if goal == TaskGoal::Ready && self.facts.container == ContainerPhase::Created {
                        // This report lets the old task stop.
                        self.await_old_responses().await;
                        self.report(ObservedState::Ready, ReportUrgency::Immediate);
                    }
                    if !self.wait_for_event().await {
                        return;
                    }
                }
                TaskAction::EnsureImage
                | TaskAction::Attach
                | TaskAction::Create
                | TaskAction::Start
                    if !self.may_start() =>
                {
                    if !self.wait_for_manager().await {
                        return;
                    }
                }
                TaskAction::EnsureImage => self.ensure_image().await,
                TaskAction::Attach => self.attach_network().await,
                TaskAction::Create => self.create_container().await,
                TaskAction::Start => self.start_container().await,
                TaskAction::AwaitWithdrawal => self.await_withdrawal().await,
                TaskAction::Drain => self.drain().await,
                TaskAction::Stop => self.stop().await,
                TaskAction::Kill => self.kill().await,
                TaskAction::Finalize => self.finalize(goal).await,
                TaskAction::Remove => self.remove_container().await,
                TaskAction::Detach => self.detach_network().await,
                TaskAction::Forget => {
                    self.remove_task_dir().await;
                    return;
                }
            }
        }
    }

    /// Handles the recovered state: reports a task that has already terminated, adopts a running container, or accepts
    /// a new task.
    async fn initialize(&mut self) {
        if let Some(final_report) = self.record.final_report.clone() {
            self.reported_state = final_report.state;
            self.context.outbox.put(final_report, ReportUrgency::Immediate);
            return;
        }
        if matches!(self.facts.container, ContainerPhase::Created | ContainerPhase::Running) {
            self.reopen_docker_socket().await;
        }
        match self.facts.container {
            ContainerPhase::Running => {
                let shared_network = self
                    .network_owner
                    .and_then(|owner| self.context.shared_networks.find_by_task(owner));
                self.network_attachment = self
                    .network_attachment
                    .take()
                    .or(shared_network)
                    .or_else(|| self.host_or_none_attachment());
                self.facts.attached = self.network_attachment.is_some();
                match &self.network_attachment {
                    Some(NetworkAttachment { ip: Some(ip), .. }) => {
                        let task = self.task.to_string();
                        self.node
                            .drivers
                            .balancers
                            .register_local_task(&task, *ip, self.default_port())
                            .await;
                    }
                    Some(_) => {}
                    None => tracing::warn!("a running container has lost its network"),
                }
                if self.facts.terminating_locally {
                    return;
                }
                // The container is already running, so keep retrying a port that is in use.
                if let Err(error) = self.open_host_ports(true).await {
                    tracing::warn!(%error, "failed to open a host port");
                }
                if self.network_attachment.is_some() && self.network_assignment().is_some() {
                    // For an adopted container, the network driver has only the state that it read from the kernel.
                    // Attach again to restore the rest of the network assignment.
                    match self
                        .node
                        .drivers
                        .network
                        .attach(self.container_id.as_str(), self.network_assignment())
                        .await
                    {
                        Ok(attached) => {
                            self.network_attachment = Some(attached);
                            self.register_network();
                        }
                        Err(error) => {
                            tracing::warn!(%error, "failed to reattach the network; DNS names may not resolve")
                        }
                    }
                }
                self.resume_monitoring(self.started_unix_ms).await;
            }
            ContainerPhase::Absent if self.record.created => {
                let vanished = TaskExit::vanished(self.record.host_has_rebooted());
                self.release_and_report(vanished, unix_time_ms()).await;
            }
            ContainerPhase::Absent => {
                self.report(ObservedState::Accepted, ReportUrgency::Transient)
            }
            ContainerPhase::Created | ContainerPhase::Exited => {}
        }
    }

    fn read_goal(&mut self) -> TaskGoal {
        let goal = match &*self.desired.borrow_and_update() {
            DesiredTask::Assigned(assignment) => {
                let goal = TaskGoal::from_desired(assignment.desired);
                self.assignment = Some(assignment.clone());
                goal
            }
            DesiredTask::Unassigned => TaskGoal::Removed,
        };
        self.recheck_changed_ports();
        self.query_old_task();
        goal
    }

    /// Waits for the next event and handles it. Returns false if the worker is shutting down.
    async fn wait_for_event(&mut self) -> bool {
        let (node, context) = (self.node.clone(), self.context.clone());
        let (id, deadline) = (self.container_id.clone(), self.stop_deadline);
        let is_live =
            matches!(self.facts.container, ContainerPhase::Created | ContainerPhase::Running);
        let exit = async {
            if is_live {
                node.drivers.runtime.wait(&id).await
            } else {
                std::future::pending().await
            }
        };
        let owner = self.network_owner.filter(|_| self.is_running_and_not_stopping());
        let (is_active, fencing_due) = (self.is_running_and_not_stopping(), self.fencing_due());
        let probe_status = async {
            match &mut self.probe_runner {
                Some(runner) if is_live => runner.changed().await,
                _ => std::future::pending::<(ProbeStatus, Option<String>)>().await,
            }
        };
        let warning_check_at =
            self.warnings.as_ref().filter(|_| is_live).map(|warnings| warnings.next_check);
        let listener_check_at = self.listener_wait.filter(|_| is_live).map(|wait| wait.next_check);
        let gate_check_at = self.gate.as_ref().filter(|_| is_active).map(|gate| gate.next_check);
        let owner_exited = async {
            match owner {
                Some(owner) => context.shared_networks.wait_unregistered(owner).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            changed = self.desired.changed() => changed.is_ok(),
            result = exit => {
                self.handle_exit(result).await;
                true
            }
            (probe_status, reason) = probe_status => {
                self.handle_probe_status(probe_status, reason).await;
                true
            }
            () = sleep_until(gate_check_at) => {
                self.check_gate().await;
                true
            }
            () = sleep_until(listener_check_at) => {
                self.poll_listener().await;
                true
            }
            () = sleep_until(warning_check_at) => {
                self.check_warnings().await;
                true
            }
            () = owner_exited => {
                let owner = self.assignment.as_ref().and_then(|task| task.spec.container.options.network_owner());
                let owner = owner.unwrap_or("another service");
                // A planned stop of the worker must not use up one of the task's restart attempts.
                self.record.is_fenced |= context.volumes.leases.is_worker_stopping();
                self.terminate_locally(format!("the container of {owner} has ended, whose network it used"), None).await;
                true
            }
            reason = node.disk_pressure.evicted(self.task), if is_active => {
                self.terminate_locally(reason, None).await;
                true
            }
            // Fencing stops the task if the node has lost contact with the cluster. The main loop enforces it before
            // its next step.
            () = fencing_due, if is_active => true,
            () = sleep_until(deadline) => {
                self.facts.stop_phase = StopPhase::GraceExpired;
                self.stop_deadline = None;
                true
            }
        }
    }

    /// Waits for an event that may allow the task to start. No new work starts until a manager has confirmed that the
    /// task is still desired. Returns false if the worker is shutting down.
    async fn wait_for_manager(&mut self) -> bool {
        let context = self.context.clone();
        let mut session = context.session.subscribe();
        let acknowledged = context.manager_contact.acknowledged.notified();
        let renewed = context.volumes.leases.changed.notified();
        tokio::pin!(acknowledged, renewed);
        acknowledged.as_mut().enable();
        renewed.as_mut().enable();
        // Check again now that the notifications are enabled, because an earlier confirmation would not wake this task.
        if self.may_start() {
            return true;
        }
        tokio::select! {
            session_changed = session.changed() => session_changed.is_ok(),
            changed = self.desired.changed() => changed.is_ok(),
            () = acknowledged => true,
            () = renewed => true,
        }
    }

    fn report(&mut self, state: ObservedState, urgency: ReportUrgency) {
        self.report_with_message(state, urgency, None);
    }

    fn report_with_message(
        &mut self,
        state: ObservedState,
        urgency: ReportUrgency,
        message: Option<StatusMessage>,
    ) {
        if state < self.reported_state || (state == self.reported_state && message.is_none()) {
            return;
        }
        self.reported_state = state;
        // `readiness` is a sequence number, which lets the later of two messages for the same state win.
        let readiness = match message {
            Some(_) => self.next_status_sequence(),
            None => 0,
        };
        let report = StatusReport {
            readiness_seq: readiness,
            ..StatusReport::new(self.task, state, unix_time_ms())
        };
        self.context.outbox.put(StatusMessage::add_to_report(message, report), urgency);
    }
}

/// Sleeps until the deadline, or forever if there is none.
async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
