//! Sends a worker's tasks with their specs and secrets: first the full set, then deltas.

use std::collections::BTreeMap;

use cluster_model::rollout_gate::RolloutGate;
use cluster_model::secrets::template;
use cluster_model::{DesiredState, Service, State, Task, TaskId, TaskSpec};
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::manager_message::Item as ToWorker;
use cluster_raft::StateView;
use cluster_wire::assignment_state::{self, AssignmentState};
use cluster_wire::spec::task_spec_to_pb;
use cluster_wire::{ApiError, dispatch as wire};
use prost::Message as _;

use super::{OutboundHandler, RevisionKey};
use crate::dispatch::session::version_check;
use crate::dispatch::{networks, reports, secrets, volumes};

/// Maximum number of assignments in one message.
const MAX_ASSIGNMENTS_PER_MESSAGE: usize = 500;
/// Size limit of one message, which the last assignment can exceed.
const MAX_MESSAGE_BYTES: usize = 1024 * 1024;

impl OutboundHandler<'_> {
    /// Sends the changes of the `dirty` tasks, which may differ from the last sent assignments.
    pub(super) async fn send_changed_tasks(
        &mut self,
        view: &StateView,
        dirty: impl IntoIterator<Item = TaskId>,
    ) -> Result<(), ApiError> {
        let dirty = dirty.into_iter();
        let mut tasks = Vec::with_capacity(dirty.size_hint().0.min(MAX_ASSIGNMENTS_PER_MESSAGE));
        let mut removed = Vec::new();
        for id in dirty {
            self.endpoints.has_changed_tasks = true;
            match view.state.task(id).filter(|task| task.node == Some(self.worker.node)) {
                Some(task) => tasks.extend(self.build_assignment(&view.state, task)),
                None => {
                    if let Some(sent) = self.sent_tasks.remove(&id) {
                        self.forget_spec((sent.service, sent.revision));
                        removed.push(id.to_string());
                    }
                }
            }
        }
        self.record_rejections().await?;
        if tasks.is_empty() && removed.is_empty() {
            return Ok(());
        }
        // A new task must find the other tasks of its networks.
        if self.may_need_other_endpoints() {
            self.send_endpoint_changes(false).await?;
        }
        self.prepare_assignments(&view.state).await?;
        self.send_assignments(view, false, tasks, removed).await?;
        self.send_withdrawn_if_awaited().await
    }

    /// Sends the endpoints that the worker lacks, and then all of its assignments, or only a confirmation if `digest` shows
    /// that it already has them.
    pub(super) async fn send_full_set(
        &mut self,
        view: &StateView,
        digest: &[u8],
        cached_endpoints: Option<pb::CachedEndpoints>,
    ) -> Result<(), ApiError> {
        let digest_matches =
            !digest.is_empty() && self.mark_sent_if_digest_matches(&view.state, digest);
        let tasks = view.state.tasks_of_node(self.worker.node).filter(|_| !digest_matches);
        let tasks = tasks.filter_map(|task| self.build_assignment(&view.state, task)).collect();
        self.record_rejections().await?;
        self.prepare_assignments(&view.state).await?;
        // The endpoints may take seconds, in which heartbeats must already be confirmed for a leased part.
        if view.state.has_had_volumes() {
            let node_volumes = self.dispatch.volumes.for_node(&view.state, self.worker.node);
            let work = volumes::build_work(&view.state, self.worker.node, &node_volumes);
            if work.ship.iter().any(|part| part.leased) {
                self.shared.set_has_leased_part(true);
            }
        }
        // A new task must find the other tasks of its networks.
        self.update_ingress_role(&view.state);
        self.send_initial_endpoints(cached_endpoints).await?;
        if digest_matches {
            self.sequence += 1;
            let (term, version, sequence) = (view.term, view.applied_index, self.sequence);
            let confirmation =
                pb::Assignments { term, version, sequence, as_held: true, ..Default::default() };
            return self.send(ToWorker::Assignments(confirmation)).await;
        }
        self.send_assignments(view, true, tasks, Vec::new()).await
    }

    /// Returns whether `digest` matches the node's current assignments, and if so records them as sent.
    fn mark_sent_if_digest_matches(&mut self, state: &State, digest: &[u8]) -> bool {
        let tasks = state.tasks_of_node(self.worker.node);
        let current: BTreeMap<TaskId, AssignmentState> = tasks
            .filter_map(|task| {
                Some((task.id, AssignmentState::new(state.service(task.service)?, task)))
            })
            .collect();
        if assignment_state::digest(current.iter().map(|(id, summary)| (*id, summary))) != digest {
            return false;
        }
        for summary in current.values() {
            self.track_task(summary);
        }
        self.sent_tasks = current;
        true
    }

    /// Builds the assignment of a task. Returns `None` if the task is unchanged since it was sent, or if the worker is
    /// too old for it.
    fn build_assignment(&mut self, state: &State, task: &Task) -> Option<pb::Assignment> {
        let service = state.service(task.service)?;
        if version_check::must_withhold_task(service, task, self.features.version) {
            self.rejections
                .extend(version_check::rejection_report(task, self.dispatch.clock.now_ms()));
            return None;
        }
        let summary = AssignmentState::new(service, task);
        if self.sent_tasks.get(&task.id) == Some(&summary) {
            return None;
        }
        let mut assignment =
            wire::assignment_to_pb(service, task, &summary, self.track_task(&summary));
        // A task-specific spec is sent only once: the worker keeps it with the task.
        if !self.sent_tasks.contains_key(&task.id) {
            let expanded = expanded_spec(state, service, task);
            assignment.spec = expanded.as_ref().map(task_spec_to_pb).or(assignment.spec);
        }
        if let Some(container) = assignment.spec.as_mut().and_then(|spec| spec.container.as_mut()) {
            // Create a missing bind source only in a single-node cluster. Otherwise each node would get a different
            // directory under the same path.
            let is_single_node = state.nodes().nth(1).is_none();
            container.mounts.iter_mut().for_each(|mount| mount.make_source &= is_single_node);
        }
        let parent = service.parent.and_then(|id| state.service(id));
        assignment.parent_name = parent.map(|parent| parent.spec.name.clone()).unwrap_or_default();
        assignment.addresses = networks::task_addresses(state, task);
        assignment.volumes = volumes::task_volumes(state, task);
        assignment.gate = RolloutGate::for_task(state, service, task).map(wire::gate_to_pb);
        self.sent_tasks.insert(task.id, summary);
        Some(assignment)
    }

    async fn record_rejections(&mut self) -> Result<(), ApiError> {
        match std::mem::take(&mut self.rejections) {
            rejections if rejections.is_empty() => Ok(()),
            rejections => {
                reports::record(&self.dispatch.reports, self.worker.node, rejections).await
            }
        }
    }

    /// Records the spec and the awaited endpoints version of a task. Returns whether the worker lacks the spec.
    fn track_task(&mut self, summary: &AssignmentState) -> bool {
        if summary.withdrawn_at_index > self.withdrawn_version {
            self.awaited_versions.insert(summary.withdrawn_at_index);
        }
        self.sent_specs.insert((summary.service, summary.revision))
    }

    /// Forgets a spec that no sent task uses, as the worker does.
    fn forget_spec(&mut self, revision: RevisionKey) {
        if !self.sent_tasks.values().any(|sent| (sent.service, sent.revision) == revision) {
            self.sent_specs.remove(&revision);
        }
    }

    async fn send_assignments(
        &mut self,
        view: &StateView,
        full: bool,
        tasks: Vec<pb::Assignment>,
        removed: Vec<String>,
    ) -> Result<(), ApiError> {
        let mut tasks = tasks.into_iter().peekable();
        let mut removed = Some(removed);
        loop {
            let mut chunk = Vec::with_capacity(tasks.len().min(MAX_ASSIGNMENTS_PER_MESSAGE));
            let mut bytes = 0;
            while chunk.len() < MAX_ASSIGNMENTS_PER_MESSAGE && bytes < MAX_MESSAGE_BYTES {
                let Some(task) = tasks.next() else { break };
                bytes += task.encoded_len();
                chunk.push(task);
            }
            let more = tasks.peek().is_some();
            self.sequence += 1;
            let message = pb::Assignments {
                term: view.term,
                version: view.applied_index,
                sequence: self.sequence,
                full,
                more,
                tasks: chunk,
                removed: removed.take().unwrap_or_default(),
                as_held: false,
            };
            self.send(ToWorker::Assignments(message)).await?;
            if !more {
                return Ok(());
            }
        }
    }

    /// Does what must precede the next message of assignments: it tightens the confirmation of heartbeats if a task needs
    /// that, and sends the tasks' secrets and configs.
    async fn prepare_assignments(&mut self, state: &State) -> Result<(), ApiError> {
        self.shared
            .set_has_stop_after_task(self.sent_tasks.values().any(|sent| sent.stop_after_ms > 0));
        let live = self.sent_tasks.iter().filter(|(_, sent)| sent.desired < DesiredState::Shutdown);
        let live = live.map(|(id, _)| *id);
        let needed = secrets::files_for_tasks(state, self.worker.node, live, &self.sent_files);
        self.sent_files = needed.keys().copied().collect();
        let unsent = needed.into_iter().filter_map(|(key, content)| Some((key, content?)));
        for ((file, version, task), content) in unsent {
            let task_id = task.map(|task| task.to_string()).unwrap_or_default();
            let content = content.expose().to_vec();
            self.send(ToWorker::TaskFile(pb::TaskFile { file, version, content, task_id })).await?;
        }
        Ok(())
    }
}

/// Returns the task's spec with its template placeholders expanded, or `None` if it has none.
fn expanded_spec(state: &State, service: &Service, task: &Task) -> Option<TaskSpec> {
    let node = state.node(task.node?)?;
    let container = template::render_container(service, task, node)?;
    let revision_spec = service.task_spec(task.revision)?;
    Some(TaskSpec { container, ..TaskSpec::clone(revision_spec) })
}
