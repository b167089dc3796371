//! Drives one task: asks [`machine::step`], does its answer, reports what came of it.
//!
//! *Flow*: wanted and found facts in, one action at a time, until the task is forgotten. Being
//! dropped at any await is harmless: containers run on, and the next start finds facts anew.
//!
//! *On failure*: what fails before the start rejects the task; a registry that does not answer is
//! asked a few times first. A runtime that does not answer is asked again with back-off, since
//! only it knows what became of the container.

mod docker_socket;
mod ending;
mod gate;
mod listening;
mod looking;
mod preparing;
mod remarks;
mod silence;
mod wellbeing;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::{Backoff, date_ms};
use cluster_image::Image;
use cluster_model::{Observed, StatusReport, TaskId};
use cluster_runtime::{ContainerId, Exit, Signal};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::assignments::Assignment;
use crate::docker_socket::Listening;
use crate::node::{Attached, Node, container_id};
use crate::probe::{Probing, Standing};
use crate::report::Urgency;
use crate::task::Supervision;
use crate::task::ending::Ending;
use crate::task::machine::{self, Action, Container, Facts, Goal, Stopping};
use crate::task::record::Record;
use crate::task::status::StatusMessage;
use cluster_volume::storage::mount_refs::Claim;
use gate::PendingGate;
use listening::Awaited;
use remarks::Remarks;

/// Grace of a container whose assignment is not known any more and that has no label.
const DEFAULT_GRACE: Duration = Duration::from_secs(10);

/// What the managers want of a task.
#[derive(Clone, Debug)]
pub enum WantedTask {
    Assigned(Arc<Assignment>),
    /// It is no longer assigned.
    Gone,
}

/// What was here when the supervisor began.
#[derive(Debug, Default)]
pub struct Found {
    pub container: Option<cluster_runtime::Observed>,
    pub attached: Option<Attached>,
}

pub struct Supervisor {
    node: Arc<Node>,
    shared: Arc<Supervision>,
    task: TaskId,
    id: ContainerId,
    wanted: watch::Receiver<WantedTask>,
    /// The last one known, for its grace period and ports also after it is gone.
    assignment: Option<Arc<Assignment>>,
    facts: Facts,
    image: Option<Image>,
    attached: Option<Attached>,
    /// Whose network the container uses, if not its own.
    network_owner: Option<TaskId>,
    exit: Option<Exit>,
    /// The container's command ran.
    started: bool,
    started_unix_ms: Option<u64>,
    record: Record,
    /// Signal and grace that the container was made with.
    stop_with: (Signal, Duration),
    /// When the grace period, or the patience after SIGKILL, is over.
    deadline: Option<Instant>,
    reported: Observed,
    /// Labels of the container.
    labels: BTreeMap<String, String>,
    /// Data that the container has.
    claims: Vec<Claim>,
    docker_socket: Option<Listening>,
    /// It was made a second time, so that its volumes could grow before.
    is_remade: bool,
    /// While the container runs, if it has probes.
    probing: Option<Probing>,
    /// What its probes said last; none: it has none.
    is_healthy: Option<bool>,
    /// While nothing is known to listen on a published port.
    remarks: Option<Remarks>,
    /// Until somebody in the container listens.
    awaited: Option<Awaited>,
    gate: Option<PendingGate>,
    /// Until then, a crash counts against the task's rollout.
    monitored_until: Option<Instant>,
    /// The reason why the running task is not ready or is unhealthy.
    readiness_message: Option<StatusMessage>,
    /// Changes of readiness that this process reported.
    changes: u32,
    retry: Backoff,
}

impl Supervisor {
    pub fn new(
        node: Arc<Node>,
        shared: Arc<Supervision>,
        task: TaskId,
        wanted: watch::Receiver<WantedTask>,
        found: Found,
        record: Record,
    ) -> Self {
        let id = container_id(task);
        let assignment = match &*wanted.borrow() {
            WantedTask::Assigned(assignment) => Some(assignment.clone()),
            WantedTask::Gone => None,
        };
        let mut supervisor = Self {
            node,
            shared,
            task,
            id,
            wanted,
            assignment,
            facts: Facts {
                image: false,
                attached: found.attached.is_some(),
                container: Container::Absent,
                settled: record.ended.is_some(),
                withdrawn: false,
                drained: false,
                doomed: record.doom.is_some(),
                stopping: Stopping::NotAsked,
            },
            image: None,
            attached: found.attached,
            network_owner: None,
            exit: None,
            started: false,
            started_unix_ms: None,
            record,
            stop_with: (Signal::TERM, DEFAULT_GRACE),
            deadline: None,
            reported: Observed::Assigned,
            labels: BTreeMap::new(),
            claims: Vec::new(),
            docker_socket: None,
            is_remade: false,
            probing: None,
            is_healthy: None,
            remarks: None,
            awaited: None,
            gate: None,
            monitored_until: None,
            readiness_message: None,
            changes: 0,
            retry: Backoff::new(Duration::from_millis(100), Duration::from_secs(5)),
        };
        if let Some(container) = &found.container {
            supervisor.see(container);
        }
        supervisor
    }

    #[tracing::instrument(name = "task", skip_all, fields(task_id = %self.task))]
    pub async fn run(mut self) {
        let row = self.shared.roster.row(self.task);
        self.begin().await;
        loop {
            let goal = self.take_wanted();
            row.set(self.assignment.as_ref(), self.is_healthy);
            self.heed_silence().await;
            let action = machine::step(goal, &self.facts);
            tracing::debug!(?goal, ?action, facts = ?self.facts, "step");
            match action {
                Action::Wait => {
                    if goal == Goal::Ready && self.facts.container == Container::Created {
                        self.report(Observed::Ready, Urgency::Now);
                    }
                    if !self.wait().await {
                        return;
                    }
                }
                Action::EnsureImage | Action::Attach | Action::Create | Action::Start
                    if !self.may_begin() =>
                {
                    if !self.wait_for_manager().await {
                        return;
                    }
                }
                Action::EnsureImage => self.ensure_image().await,
                Action::Attach => self.attach().await,
                Action::Create => self.create().await,
                Action::Start => self.start().await,
                Action::AwaitWithdrawal => self.await_withdrawal().await,
                Action::Drain => self.drain().await,
                Action::Stop => self.stop().await,
                Action::Kill => self.kill().await,
                Action::Settle => self.settle(goal).await,
                Action::Remove => self.remove().await,
                Action::Detach => self.detach().await,
                Action::Forget => {
                    self.forget().await;
                    return;
                }
            }
        }
    }

    /// Reports what was found: an end, a run that goes on, or a task that is new here.
    async fn begin(&mut self) {
        if let Some(ended) = self.record.ended.clone() {
            self.reported = ended.state;
            self.shared.outbox.put(ended, Urgency::Now);
            return;
        }
        if matches!(self.facts.container, Container::Created | Container::Running) {
            self.renew_docker_socket().await;
        }
        match self.facts.container {
            Container::Running => {
                let shared =
                    self.network_owner.and_then(|owner| self.shared.shared_networks.of_task(owner));
                self.attached = self.attached.take().or(shared).or_else(|| self.apart());
                self.facts.attached = self.attached.is_some();
                match &self.attached {
                    Some(Attached { ip: Some(ip), .. }) => {
                        let task = self.task.to_string();
                        self.node.parts.balancers.set_local(&task, *ip, self.default_port()).await;
                    }
                    Some(_) => {}
                    None => tracing::warn!("a running container has no network any more"),
                }
                if self.facts.doomed {
                    return;
                }
                // It runs already, so a port that is taken is waited for.
                if let Err(error) = self.open_host_ports(true).await {
                    tracing::warn!(%error, "a port of the host is not open");
                }
                if self.attached.is_some() && self.place().is_some() {
                    // The network knows of a container that was taken over only what the kernel does.
                    match self.node.parts.network.attach(self.id.as_str(), self.place()).await {
                        Ok(attached) => {
                            self.attached = Some(attached);
                            self.offer_network();
                        }
                        Err(error) => tracing::warn!(%error, "names may not be found as before"),
                    }
                }
                self.watch_adopted(self.started_unix_ms).await;
            }
            Container::Absent if self.record.created => {
                let vanished = Ending::vanished(self.record.is_of_another_boot());
                self.conclude(vanished, date_ms()).await;
            }
            Container::Absent => self.report(Observed::Accepted, Urgency::Passing),
            Container::Created | Container::Exited => {}
        }
    }

    fn take_wanted(&mut self) -> Goal {
        let goal = match &*self.wanted.borrow_and_update() {
            WantedTask::Assigned(assignment) => {
                let goal = Goal::of(assignment.desired);
                self.assignment = Some(assignment.clone());
                goal
            }
            WantedTask::Gone => Goal::Gone,
        };
        self.look_at_new_ports();
        goal
    }

    /// Until something changes; false when the worker ends.
    async fn wait(&mut self) -> bool {
        let (node, shared) = (self.node.clone(), self.shared.clone());
        let (id, deadline) = (self.id.clone(), self.deadline);
        let lives = matches!(self.facts.container, Container::Created | Container::Running);
        let exit = async {
            match lives {
                true => node.parts.runtime.wait(&id).await,
                false => std::future::pending().await,
            }
        };
        let owner = self.network_owner.filter(|_| self.runs_on());
        let (runs_on, silent) = (self.runs_on(), self.silent());
        let standing = async {
            match &mut self.probing {
                Some(probing) if lives => probing.changed().await,
                _ => std::future::pending::<(Standing, Option<String>)>().await,
            }
        };
        let look_at = self.remarks.as_ref().filter(|_| lives).map(|remarks| remarks.at);
        let listen_at = self.awaited.filter(|_| lives).map(|awaited| awaited.at);
        let gate_at = self.gate.as_ref().filter(|_| runs_on).map(|gate| gate.next_check);
        let alone = async {
            match owner {
                Some(owner) => shared.shared_networks.gone(owner).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            changed = self.wanted.changed() => changed.is_ok(),
            ended = exit => {
                self.ended(ended).await;
                true
            }
            (standing, why) = standing => {
                self.stands(standing, why).await;
                true
            }
            () = sleep_until(gate_at) => {
                self.check_gate().await;
                true
            }
            () = sleep_until(listen_at) => {
                self.look_for_listener().await;
                true
            }
            () = sleep_until(look_at) => {
                self.look_for_remarks().await;
                true
            }
            () = alone => {
                let owner = self.assignment.as_ref().and_then(|task| task.spec.container.options.network_owner());
                let owner = owner.unwrap_or("another service");
                // A planned stop of the worker costs the task no attempt.
                self.record.cut_off |= shared.volumes.leases.is_worker_stopping();
                self.doom(format!("the container of {owner} has ended, whose network it used"), None).await;
                true
            }
            // Looked at before the next step.
            () = silent, if runs_on => true,
            () = sleep_until(deadline) => {
                self.facts.stopping = Stopping::Overdue;
                self.deadline = None;
                true
            }
        }
    }

    /// Nothing new is begun before a manager has confirmed that it is still wanted.
    async fn wait_for_manager(&mut self) -> bool {
        let shared = self.shared.clone();
        let mut session = shared.session.subscribe();
        let heard = shared.contact.news.notified();
        let renewed = shared.volumes.leases.news.notified();
        tokio::pin!(heard, renewed);
        heard.as_mut().enable();
        renewed.as_mut().enable();
        // The confirmation may have come in between.
        if self.may_begin() {
            return true;
        }
        tokio::select! {
            heard = session.changed() => heard.is_ok(),
            changed = self.wanted.changed() => changed.is_ok(),
            () = heard => true,
            () = renewed => true,
        }
    }

    fn report(&mut self, state: Observed, urgency: Urgency) {
        self.report_with(state, urgency, None);
    }

    fn report_with(&mut self, state: Observed, urgency: Urgency, message: Option<StatusMessage>) {
        if state < self.reported || (state == self.reported && message.is_none()) {
            return;
        }
        self.reported = state;
        // Of two messages about one state the later one counts.
        let readiness = match message {
            Some(_) => self.next_change(),
            None => 0,
        };
        let report = StatusReport { readiness, ..StatusReport::new(self.task, state, date_ms()) };
        self.shared.outbox.put(StatusMessage::attach(message, report), urgency);
    }
}

/// Never returns without a deadline.
async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
