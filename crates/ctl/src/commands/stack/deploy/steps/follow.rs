//! Following changes that the managers have queued.

use std::time::{Duration, Instant};

use cluster_client::{Client, Error, Exit};
use cluster_compose::stack::StackService;
use cluster_pb::control::v1::{QueuedChange, WithdrawQueuedChangesRequest};
use cluster_pb::types::v1 as pb;
use cluster_wire::Code;
use cluster_wire::states::{HasState, RolloutKind};

use super::Deploy;
use super::wait::interrupted;
use super::write::Written;
use crate::commands::service::check;
use crate::commands::service::converge::{self, BLIND_MAX};
use crate::commands::stack::compare::wanted;
use crate::commands::stack::queue::describe;
use crate::invocation::Invocation;

const POLL_PERIOD: Duration = Duration::from_millis(100);
const WITHDRAWAL_PERIOD: Duration = Duration::from_secs(1);
/// How long the leader gets to draw the conclusion that this deploy drew from the same state.
const GIVING_UP_WITHIN: Duration = Duration::from_secs(1);

impl Deploy<'_> {
    /// Shows how the dependencies of a queued service fare, and returns when its change is made, given up, or left to the
    /// managers.
    pub(super) async fn follow(
        &mut self,
        member: &StackService,
        invocation: &mut Invocation,
    ) -> Result<(), Error> {
        let Some(written) = self.queued.get(&member.key) else { return Ok(()) };
        let (id, version) = (written.id.clone(), written.version);
        let (mut second, stack) = (invocation.client()?, self.stack);
        let is_met = tokio::select! {
            is_met = self.meets_dependencies(member, invocation) => is_met?,
            () = Box::pin(withdrawal(&mut second, &id, version)) => return Err(withdrawn(member, &stack.name)),
        };
        if !is_met {
            if self.has_only_slow_dependencies(member) {
                self.leave_queued(member, invocation);
                return Ok(());
            }
            // Mostly the managers give it up, and keep the reason. Otherwise it is withdrawn: the user has seen a failure,
            // and must not find the change made later.
            let turn = self.await_turn(member, version, GIVING_UP_WITHIN).await?;
            let changes = [(member.spec.name.clone(), version)].into();
            let request = WithdrawQueuedChangesRequest { changes };
            if turn.is_some_and(|queued| !queued.failure.is_empty())
                || self.client.withdraw_queued_changes(request).await?.withdrawn > 0
            {
                self.queued.remove(&member.key);
                self.hold(member, invocation);
                return Ok(());
            }
        }
        match self.await_turn(member, version, self.args.patience.wait_timeout()).await? {
            None => self.confirm_made(member, invocation).await,
            Some(queued) if queued.failure.is_empty() => {
                self.failure.get_or_insert(Error::timed_out(describe(&queued)));
                self.leave_queued(member, invocation);
                Ok(())
            }
            Some(queued) => {
                let message =
                    format!("{}: services.{}: {}", member.place, member.key, queued.failure);
                self.failure.get_or_insert(Error::refused(message));
                self.queued.remove(&member.key);
                self.hold(member, invocation);
                Ok(())
            }
        }
    }

    fn has_only_slow_dependencies(&self, member: &StackService) -> bool {
        let required = member.after.iter().filter(|dependency| dependency.is_required);
        let mut held = required.filter(|dependency| self.held.contains(&dependency.on));
        held.all(|dependency| self.slow.contains(&dependency.on))
    }

    fn leave_queued(&mut self, member: &StackService, invocation: &mut Invocation) {
        self.slow.insert(member.key.clone());
        self.hold(member, invocation);
    }

    /// None once the change has left the queue. Otherwise it was given up, or still waits after `patience`.
    async fn await_turn(
        &mut self,
        member: &StackService,
        version: u64,
        patience: Duration,
    ) -> Result<Option<QueuedChange>, Error> {
        let (begun, mut reached) = (Instant::now(), Instant::now());
        loop {
            match self.client.queued_changes(false).await {
                Ok(queue) => {
                    reached = Instant::now();
                    let is_ours = |queued: &QueuedChange| {
                        queued.service == member.spec.name && queued.version == version
                    };
                    let Some(queued) = queue.into_iter().find(is_ours) else { return Ok(None) };
                    // Without a dependency left, the leader is about to make it.
                    let patience = if queued.waits_for.is_empty() { BLIND_MAX } else { patience };
                    if !queued.failure.is_empty() || begun.elapsed() >= patience {
                        return Ok(Some(queued));
                    }
                }
                Err(error) => {
                    let may_pass = matches!(error.exit, Exit::Unreachable | Exit::TimedOut);
                    if !may_pass || reached.elapsed() >= BLIND_MAX {
                        return Err(error);
                    }
                    self.client.leave_manager();
                }
            }
            if let Ok(signal) = tokio::time::timeout(POLL_PERIOD, self.signals.next()).await {
                return Err(interrupted(signal, "interrupted", &self.stack.name));
            }
        }
    }

    /// A change also leaves the queue when somebody withdraws it.
    async fn confirm_made(
        &mut self,
        member: &StackService,
        invocation: &mut Invocation,
    ) -> Result<(), Error> {
        let Some(written) = self.queued.remove(&member.key) else { return Ok(()) };
        let now = match converge::read(&mut self.client, &written.id).await {
            Err(error) if error.code == Some(Code::NotFound) => None,
            read => Some(read?),
        };
        if now.is_some_and(|now| is_made(member, &written, &now)) {
            return self.confirm(member, written, invocation).await;
        }
        Err(withdrawn(member, &self.stack.name))
    }

    /// Before the deploy ends early and says what stays queued.
    pub(super) async fn forget_what_left_the_queue(&mut self) {
        if self.queued.is_empty() {
            return;
        }
        let listed = tokio::time::timeout(GIVING_UP_WITHIN, self.client.queued_changes(false));
        let Ok(Ok(queue)) = listed.await else { return };
        self.queued.retain(|_, written| {
            queue
                .iter()
                .any(|queued| queued.version == written.version && queued.failure.is_empty())
        });
    }
}

/// Returns once a change has left the queue without being made. Errors are left to the wait that runs beside it.
async fn withdrawal(client: &mut Client, id: &str, version: u64) {
    loop {
        tokio::time::sleep(WITHDRAWAL_PERIOD).await;
        let queue = client.queued_changes(false).await;
        if !queue.is_ok_and(|queue| queue.iter().all(|queued| queued.version != version)) {
            continue;
        }
        match converge::read(client, id).await {
            Ok(service) if service.version <= version => return,
            Err(error) if error.code == Some(Code::NotFound) => return,
            _ => {}
        }
    }
}

fn withdrawn(member: &StackService, stack: &str) -> Error {
    let message = format!(
        "the queued change of service {} was withdrawn: `{stack}` was cancelled, removed or deployed again",
        member.spec.name
    );
    Error::refused(message)
        .hint("this deploy ends here; `clusterctl stack diff` shows what differs from its file")
}

fn is_made(member: &StackService, written: &Written, now: &pb::Service) -> bool {
    let Some(spec) = now.spec.as_ref().filter(|_| now.version > written.version) else {
        return false;
    };
    let wanted = pb::ServiceSpec { replicas: spec.replicas, ..wanted(member, Some(now), |_| true) };
    // The wait for the service reports a rollback.
    let is_rolled_back =
        now.rollout.as_ref().is_some_and(|rollout| rollout.is(RolloutKind::Rollback));
    is_rolled_back || check::is_same(spec, &wanted)
}
