//! The tasks of a worker, with their specs and secrets: all of them once, then what changed.

use std::collections::BTreeMap;

use cluster_model::rollout_gate::RolloutGate;
use cluster_model::secrets::template;
use cluster_model::{Desired, Service, State, Task, TaskId, TaskSpec};
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::manager_message::Item as Out;
use cluster_raft::View;
use cluster_wire::held::{self, HeldTask};
use cluster_wire::spec::task_spec_to_pb;
use cluster_wire::{Failure, dispatch as wire};
use prost::Message as _;

use super::{Outbound, Revision};
use crate::dispatch::session::older;
use crate::dispatch::{networks, reports, secrets, volumes};

/// Assignments in one message.
const ASSIGNMENTS_MAX: usize = 500;
/// Bytes of one message, give or take one assignment.
const MESSAGE_BYTES: usize = 1024 * 1024;

impl Outbound<'_> {
    /// Sends what is new of these tasks.
    pub(super) async fn changed_tasks(
        &mut self,
        view: &View,
        dirty: impl IntoIterator<Item = TaskId>,
    ) -> Result<(), Failure> {
        let mut tasks = Vec::new();
        let mut removed = Vec::new();
        for id in dirty {
            match view.state.task(id).filter(|task| task.node == Some(self.who.node)) {
                Some(task) => tasks.extend(self.assignment(&view.state, task)),
                None => {
                    if let Some(sent) = self.sent.remove(&id) {
                        self.forget_spec((sent.service, sent.revision));
                        removed.push(id.to_string());
                    }
                }
            }
        }
        self.refuse().await?;
        if tasks.is_empty() && removed.is_empty() {
            return Ok(());
        }
        self.secrets(&view.state).await?;
        self.assignments(view, false, tasks, removed).await?;
        self.withdrawn().await
    }

    /// Sends all that the worker should run, unless that is what it holds.
    pub(super) async fn full_set(&mut self, view: &View, digest: &[u8]) -> Result<(), Failure> {
        if !digest.is_empty() && self.is_held(&view.state, digest) {
            self.secrets(&view.state).await?;
            self.sequence += 1;
            let (term, version, sequence) = (view.term, view.applied_index, self.sequence);
            let as_held =
                pb::Assignments { term, version, sequence, as_held: true, ..Default::default() };
            return self.send(Out::Assignments(as_held)).await;
        }
        let tasks = view.state.tasks_of_node(self.who.node);
        let tasks = tasks.filter_map(|task| self.assignment(&view.state, task)).collect();
        self.refuse().await?;
        self.secrets(&view.state).await?;
        self.assignments(view, true, tasks, Vec::new()).await
    }

    fn is_held(&mut self, state: &State, digest: &[u8]) -> bool {
        let (tasks, understands) = (state.tasks_of_node(self.who.node), self.abilities.understands);
        let all: BTreeMap<TaskId, HeldTask> = tasks
            .filter_map(|task| {
                Some((task.id, HeldTask::of(state.service(task.service)?, task, understands)))
            })
            .collect();
        if held::digest(all.iter().map(|(id, held)| (*id, held))) != digest {
            return false;
        }
        for held in all.values() {
            self.learn(held);
        }
        self.sent = all;
        true
    }

    /// A task as the worker has to see it; none if that was sent before.
    fn assignment(&mut self, state: &State, task: &Task) -> Option<pb::Assignment> {
        let service = state.service(task.service)?;
        if older::is_withheld(state, service, task, self.abilities.understands) {
            self.refusals.extend(older::refusal(task, self.dispatch.clock.now_ms()));
            return None;
        }
        let held = HeldTask::of(service, task, self.abilities.understands);
        if self.sent.get(&task.id) == Some(&held) {
            return None;
        }
        let mut assignment = wire::assignment(service, task, &held, self.learn(&held));
        // Once: the worker keeps it for the task.
        if !self.sent.contains_key(&task.id) {
            let own = own_spec(state, service, task);
            assignment.spec = own.as_ref().map(task_spec_to_pb).or(assignment.spec);
        }
        if let Some(container) = assignment.spec.as_mut().and_then(|spec| spec.container.as_mut()) {
            // Of several nodes each would have another folder of that name.
            let is_lone = state.nodes().nth(1).is_none();
            container.mounts.iter_mut().for_each(|mount| mount.make_source &= is_lone);
        }
        assignment.addresses = networks::addresses(state, task);
        assignment.volumes = volumes::of_task(state, task);
        assignment.gate = RolloutGate::for_task(state, service, task).map(wire::gate_to_pb);
        self.sent.insert(task.id, held);
        Some(assignment)
    }

    async fn refuse(&mut self) -> Result<(), Failure> {
        match std::mem::take(&mut self.refusals) {
            refusals if refusals.is_empty() => Ok(()),
            refusals => reports::record(&self.dispatch.reports, self.who.node, refusals).await,
        }
    }

    /// Returns whether the worker lacks the spec.
    fn learn(&mut self, held: &HeldTask) -> bool {
        if held.withdrawn > self.withdrawn {
            self.awaited.insert(held.withdrawn);
        }
        self.specs.insert((held.service, held.revision))
    }

    /// The worker keeps the specs of tasks it knows, and so do we.
    fn forget_spec(&mut self, revision: Revision) {
        if !self.sent.values().any(|sent| (sent.service, sent.revision) == revision) {
            self.specs.remove(&revision);
        }
    }

    async fn assignments(
        &mut self,
        view: &View,
        full: bool,
        tasks: Vec<pb::Assignment>,
        removed: Vec<String>,
    ) -> Result<(), Failure> {
        let mut tasks = tasks.into_iter().peekable();
        let mut removed = Some(removed);
        loop {
            let (mut part, mut bytes) = (Vec::new(), 0);
            while part.len() < ASSIGNMENTS_MAX && bytes < MESSAGE_BYTES {
                let Some(task) = tasks.next() else { break };
                bytes += task.encoded_len();
                part.push(task);
            }
            let more = tasks.peek().is_some();
            self.sequence += 1;
            let message = pb::Assignments {
                term: view.term,
                version: view.applied_index,
                sequence: self.sequence,
                full,
                more,
                tasks: part,
                removed: removed.take().unwrap_or_default(),
                as_held: false,
            };
            self.send(Out::Assignments(message)).await?;
            if !more {
                return Ok(());
            }
        }
    }

    /// Sends the secrets and configs of the tasks that the next message assigns.
    async fn secrets(&mut self, state: &State) -> Result<(), Failure> {
        let live = self.sent.iter().filter(|(_, held)| held.desired < Desired::Shutdown);
        let live = live.map(|(id, _)| *id);
        let used = secrets::of_tasks(state, self.who.node, live, &self.secrets);
        self.secrets = used.keys().copied().collect();
        let new = used.into_iter().filter_map(|(key, content)| Some((key, content?)));
        for ((file, version, task), content) in new {
            let task_id = task.map(|task| task.to_string()).unwrap_or_default();
            let content = content.expose().to_vec();
            self.send(Out::TaskFile(pb::TaskFile { file, version, content, task_id })).await?;
        }
        Ok(())
    }
}

/// The spec of a task that has values of its own in place of placeholders.
fn own_spec(state: &State, service: &Service, task: &Task) -> Option<TaskSpec> {
    let node = state.node(task.node?)?;
    let container = template::container_of(service, task, node)?;
    let shared = service.task_spec(task.revision)?;
    Some(TaskSpec { container, ..TaskSpec::clone(shared) })
}
