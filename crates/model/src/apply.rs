//! `apply`: the only writer of the state, a function of (state, log index, command).
//!
//! It re-checks everything the proposer relied on: proposals are made from an older view and may be
//! stale. A refused command changes nothing; a plan is checked step by step.

mod alerts;
mod certificates;
mod data;
mod events;
mod ingress;
mod job;
mod log_targets;
mod managers;
mod monitoring;
mod network;
mod nodes;
mod plan;
mod queue;
mod registry;
mod rollout;
mod scraping;
mod secrets;
mod security;
mod service;
mod users;
mod volumes;

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::mutants::{Mutant, clock_skew, is};

use crate::cluster::Cluster;
use crate::command::{
    Command, Envelope, Refusal, Reply, ServiceChange, ServiceWrite, StatusReport,
};
use crate::id::{NodeId, ServiceId, TaskId};
use crate::secrets::StoredFile;
use crate::service::Service;
use crate::sparse::Sparse;
use crate::spec::Strategy;
use crate::state::State;
use crate::task::{Desired, Details, Observed, Task, TaskStatus};

pub use job::SCHEDULED_NAME_MAX;
pub use users::check as check_user;

/// What became of a command. What it changed is found by comparing views, see `State::changes`.
#[derive(Debug, PartialEq, Eq)]
pub struct ApplyOutcome {
    pub reply: Result<Reply, Refusal>,
}

/// One command being applied: the state, and the index that stamps what changes.
struct Step<'a> {
    state: &'a mut State,
    index: u64,
    /// For events: who sent the command (empty: nobody), and when.
    user: &'a str,
    at_ms: u64,
}

/// Applies one entry of the log.
pub fn apply_entry(state: &mut State, index: u64, entry: &Envelope) -> ApplyOutcome {
    let outcome = apply_as(state, index, &entry.body, &entry.user, entry.at_ms);
    if outcome.reply.is_ok() && entry.version > state.version() {
        state.tables.version = entry.version;
    }
    outcome
}

/// Applies a command without an envelope, for example to the draft of a plan.
pub fn apply(state: &mut State, index: u64, command: &Command) -> ApplyOutcome {
    apply_as(state, index, command, "", None)
}

fn apply_as(
    state: &mut State,
    index: u64,
    command: &Command,
    user: &str,
    at_ms: Option<u64>,
) -> ApplyOutcome {
    let at_ms = at_ms.or(command.at_ms()).unwrap_or_else(|| state.last_event_ms());
    ApplyOutcome { reply: Step { state, index, user, at_ms }.recorded(command) }
}

impl Step<'_> {
    fn recorded(&mut self, command: &Command) -> Result<Reply, Refusal> {
        let event = self.event_of(command);
        let reply = self.command(command)?;
        event.into_iter().for_each(|event| self.record(event));
        Ok(reply)
    }

    fn command(&mut self, command: &Command) -> Result<Reply, Refusal> {
        match command {
            Command::Bootstrap(cluster) => self.bootstrap(cluster),
            Command::RaiseVersion => Ok(Reply::Done),
            Command::WriteService(write) => self.apply_service_write(write),
            Command::RemoveService { id, version, .. } => self.remove_with_pauses(*id, *version),
            Command::RollBackService { id, version, to, at_ms } => {
                self.roll_back_service(*id, *version, *to, *at_ms)
            }
            Command::SteerRollout { id, steer, at_ms } => self.steer_rollout(*id, *steer, *at_ms),
            Command::UpdateCluster { version, strategy } => {
                self.update_cluster(*version, *strategy)
            }
            Command::RegisterNode { id, name, at_ms } => self.register_node(*id, name, *at_ms),
            Command::NodeReady { id, description, at_ms } => {
                self.node_ready(*id, description, *at_ms)
            }
            Command::UpdateNode { id, version, spec, .. } => self.update_node(*id, *version, spec),
            Command::RemoveNode { id, force, at_ms } => self.remove_node(*id, *force, *at_ms),
            Command::PutManager { id, manager } => self.put_manager(*id, manager),
            Command::RemoveManager { id } => self.remove_manager(*id),
            Command::SetWorkerToken(token) => {
                self.edit_cluster(|cluster| cluster.worker_token = token.clone())
            }
            Command::SetManagerToken(token) => {
                self.edit_cluster(|cluster| cluster.manager_token = token.clone())
            }
            Command::Plan { at_ms, changes } => Ok(self.plan(*at_ms, changes)),
            Command::RecordStatus { reports } => Ok(self.record_status(reports)),
            Command::UpdateUpkeep { version, upkeep } => self.update_upkeep(*version, *upkeep),
            Command::SetLease { version, lease_ms } => self.set_lease(*version, *lease_ms),
            Command::Recover { version, id, manager } => self.recover(*version, *id, manager),
            Command::Secure(secure) => self.secure(secure),
            Command::CreateNetwork { id, spec, pool, at_ms } => {
                self.create_network(*id, spec, *pool, *at_ms)
            }
            Command::RemoveNetwork { id } => self.remove_network(*id),
            Command::ExtendNetwork { id, subnets } => self.extend_network(*id, subnets),
            Command::CreateFile { kind, name, labels, template, content, at_ms } => {
                let file = StoredFile {
                    id: self.index,
                    created_at_ms: *at_ms,
                    updated_at_ms: *at_ms,
                    labels: labels.clone(),
                    template: *template,
                    contents: BTreeMap::from([(1, content.clone())]),
                };
                self.create_file(*kind, name, file)
            }
            Command::UpdateFile { kind, name, content, roll, at_ms } => {
                self.update_file(*kind, name, content, *roll, *at_ms)
            }
            Command::LabelFile { kind, name, labels, at_ms } => {
                self.label_file(*kind, name, labels, *at_ms)
            }
            Command::RemoveFile { kind, name } => self.remove_file(*kind, name),
            Command::CreateVolume { name, spec, from, at_ms } => {
                self.create_volume(name, spec, from.as_ref(), *at_ms)
            }
            Command::RemoveVersion { kind, name, version, force } => {
                self.remove_version(*kind, name, *version, *force)
            }
            Command::UpdateVolume { name, spec } => self.update_volume(name, spec),
            Command::RemoveVolume { name, at_ms } => self.remove_volume(name, *at_ms),
            Command::ResetPart { volume, part, at_ms } => self.reset_part(volume, *part, *at_ms),
            Command::MovePart { volume, part, to, ticket, at_ms } => {
                self.move_part(volume, *part, *to, *ticket, *at_ms)
            }
            Command::RecordVolumes { node, copied, discarded, at_ms } => {
                Ok(self.record_volumes(*node, copied, discarded, *at_ms))
            }
            Command::SetLogin { scope, credentials, at_ms } => {
                self.set_login(scope, credentials.as_ref(), *at_ms)
            }
            Command::ChangeUsers(change) => self.change_users(change),
            Command::WithdrawChanges { changes } => Ok(self.withdraw_changes(changes)),
            Command::ChangeIngress(change) => self.change_ingress(change),
            Command::ChangeCertificates(change) => self.change_certificates(change),
            Command::ChangeData { change, at_ms } => self.change_data(change, *at_ms),
            Command::ChangeMonitoring { change, at_ms } => self.change_monitoring(change, *at_ms),
            Command::RecordEvents { events, .. } => {
                self.record_seen(events);
                Ok(Reply::Done)
            }
        }
    }

    fn apply_service_write(&mut self, write: &ServiceWrite) -> Result<Reply, Refusal> {
        let ServiceWrite { change, volumes, contents, routing, after, at_ms } = write;
        // Without other objects there is nothing to undo after a refusal, which saves a copy of the state.
        let is_alone = volumes.is_empty() && contents.is_empty();
        match (after, routing, change) {
            (Some(after), Some(routing), _) => {
                self.queue_routed(volumes, change, after, routing, *at_ms)
            }
            (Some(after), None, _) => self.queue_change(change, volumes, after, *at_ms),
            (None, Some(routing), _) => {
                self.write_routed(volumes, contents, change, routing, *at_ms)
            }
            (None, None, ServiceChange::Create { id, spec }) if is_alone => {
                self.create_service(*id, spec, *at_ms)
            }
            (None, None, ServiceChange::Update { id, version, spec, give_up }) if is_alone => {
                self.update_service(*id, *version, spec, *at_ms, give_up)
            }
            (None, None, _) => self.write_with_needs(volumes, contents, change, *at_ms),
        }
    }

    fn bootstrap(&mut self, cluster: &Cluster) -> Result<Reply, Refusal> {
        if self.state.cluster().is_some() {
            return Err(Refusal::AlreadyBootstrapped);
        }
        let mut cluster = cluster.clone();
        cluster.version = self.index;
        self.state.tables.cluster = Some(Arc::new(cluster));
        self.state.derive_roles();
        Ok(Reply::Done)
    }

    fn edit_cluster(&mut self, edit: impl FnOnce(&mut Cluster)) -> Result<Reply, Refusal> {
        let cluster = self.state.tables.cluster.as_mut().ok_or(Refusal::NotBootstrapped)?;
        let cluster = Arc::make_mut(cluster);
        edit(cluster);
        cluster.version = self.index;
        self.state.derive_roles();
        Ok(Reply::Done)
    }

    fn update_cluster(&mut self, version: u64, strategy: Strategy) -> Result<Reply, Refusal> {
        self.same_cluster(version)?;
        self.edit_cluster(|cluster| cluster.strategy = strategy)
    }

    /// Writes a task and everything that follows from the write: the endpoints' version, the
    /// withdrawal stamp, the end of tasks nobody wants to remember.
    fn write_task(&mut self, mut task: Task) {
        let (served, was_up) =
            self.state.task(task.id).map_or((false, false), |task| (task.serves(), task.is_up()));
        task.version = self.index;
        if served != task.serves() && self.is_balanced(&task) {
            self.state.tables.endpoints_version = self.index;
            if served && !task.status.state.is_terminal() {
                task.withdrawn = self.index;
            }
        } else if was_up != task.is_up() && self.has_address(&task) {
            // Tasks of a group look for each other before they take connections.
            self.names_changed();
        }
        if task.status.state.is_terminal() {
            self.dismiss_task(&task);
            self.take_parts(&task, task.status.at_ms);
        }
        let (id, service) = (task.id, task.service);
        let over = task.desired == Desired::Remove
            && (task.status.state.is_terminal() || task.node.is_none());
        self.state.put_task(task);
        if over {
            self.forget_task(id, service);
        }
    }

    fn forget_task(&mut self, id: TaskId, service: ServiceId) {
        self.state.remove_task(id);
        let removed = self.state.service(service).is_some_and(|service| service.removed);
        if removed && self.state.tasks_of_service(service).next().is_none() {
            self.state.remove_service(service);
            self.dismiss_service(service);
        }
    }

    /// A task of the node is an endpoint, or is one as soon as the node is ready. Workers receive
    /// endpoints that changed, all of them: nodes that come and go without any must cost nothing.
    fn is_backend(&self, node: NodeId) -> bool {
        self.state.tasks_of_node_in(node, |service| self.publishes(service)).any(Task::serves)
    }

    fn publishes(&self, service: ServiceId) -> bool {
        self.state.service(service).is_some_and(Service::is_exposed)
    }

    fn lose_task(&mut self, id: TaskId, at_ms: u64, why: &str) {
        let Some(task) = self.state.task(id) else { return };
        if task.status.state.is_terminal() {
            return;
        }
        let mut task = task.clone();
        let before = task.status.state;
        task.status = TaskStatus {
            started_at_ms: task.status.started_at_ms,
            details: Sparse::new(Details { error: Some(why.into()), ..Details::default() }),
            ..TaskStatus::new(Observed::Lost, at_ms)
        };
        self.record_lost(&task);
        self.note_data(&task, before);
        self.write_task(task);
    }

    fn record_status(&mut self, reports: &[(NodeId, StatusReport)]) -> Reply {
        let mut taken = 0;
        for (node, report) in reports {
            let Some(task) = self.state.task(report.task) else { continue };
            if task.node != Some(*node) {
                continue;
            }
            let state = task.status.state;
            // A running task may change whether connections come to it, and any task that has not
            // ended what it says of its state.
            let news = state == report.state
                && !state.is_terminal()
                && report.readiness > task.status.readiness;
            if news {
                let mut task = task.clone();
                task.status.ready = report.ready && state == Observed::Running;
                task.status.readiness = report.readiness;
                task.status.details.edit(|details| {
                    details.set_message(report.message.clone(), report.conditions.clone())
                });
                self.record_report(&task, report.at_ms);
                self.write_task(task);
                taken += 1;
                continue;
            }
            if !state.can_advance_to(report.state) && !is(Mutant::StatusGoesBack) {
                continue;
            }
            let mut task = task.clone();
            let started_at_ms = match report.state {
                Observed::Running => report.at_ms,
                _ => task.status.started_at_ms,
            };
            let clock_skew = if is(Mutant::ImpureApply) { clock_skew() } else { 0 };
            task.status = TaskStatus {
                state: report.state,
                at_ms: report.at_ms + clock_skew,
                oom: report.oom,
                started_at_ms,
                ready: report.ready && report.state == Observed::Running,
                readiness: report.readiness,
                details: Sparse::new(Details {
                    message: report.message.clone(),
                    error: report.error.clone(),
                    exit_code: report.exit_code,
                    conditions: report.conditions.clone(),
                }),
            };
            self.record_report(&task, report.at_ms);
            self.note_data(&task, state);
            self.write_task(task);
            taken += 1;
        }
        Reply::Counted { taken, refused: count(reports.len()).saturating_sub(taken) }
    }
}

fn count(length: usize) -> u32 {
    u32::try_from(length).unwrap_or(u32::MAX)
}

#[cfg(test)]
pub(crate) mod tests;
