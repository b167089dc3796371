//! Following changes that the managers have queued.

use std::time::{Duration, Instant};

use cluster_client::{Error, Exit};
use cluster_compose::stack::StackService;
use cluster_pb::control::v1::{QueuedChange, WithdrawQueuedChangesRequest};
use cluster_pb::types::v1 as pb;
use cluster_wire::Code;

use super::Deploy;
use super::wait::interrupted;
use super::write::Written;
use crate::commands::service::check;
use crate::commands::service::converge::{self, BLIND_MAX};
use crate::commands::stack::compare::wanted;
use crate::commands::stack::queue::describe;
use crate::invocation::Invocation;

const POLL_PERIOD: Duration = Duration::from_millis(100);

impl Deploy<'_> {
    /// Shows how the dependencies of a queued service fare, and returns when its change is made, given up, or left to the
    /// managers.
    pub(super) async fn follow(
        &mut self,
        member: &StackService,
        invocation: &mut Invocation,
    ) -> Result<(), Error> {
        let Some(version) = self.queued.get(&member.key).map(|written| written.version) else {
            return Ok(());
        };
        if !self.meets_dependencies(member, invocation).await? {
            if self.has_only_slow_dependencies(member) {
                self.leave_queued(member, invocation);
                return Ok(());
            }
            // The user has seen a failure, and must not find the change made later.
            let changes = [(member.spec.name.clone(), version)].into();
            let request = WithdrawQueuedChangesRequest { changes };
            if self.client.withdraw_queued_changes(request).await?.withdrawn > 0 {
                self.queued.remove(&member.key);
                self.hold(member, invocation);
                return Ok(());
            }
        }
        match self.await_turn(member, version).await? {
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

    /// None once the change has left the queue. Otherwise it was given up, or still waits after `--wait-timeout`.
    async fn await_turn(
        &mut self,
        member: &StackService,
        version: u64,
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
                    let patience = match queued.waits_for.is_empty() {
                        true => BLIND_MAX,
                        false => self.args.patience.wait_timeout(),
                    };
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
        let message = format!(
            "the queued change of service {} was withdrawn: `{}` was cancelled, removed or deployed again",
            member.spec.name, self.stack.name
        );
        Err(Error::refused(message).hint(
            "this deploy ends here; `clusterctl stack diff` shows what differs from its file",
        ))
    }
}

fn is_made(member: &StackService, written: &Written, now: &pb::Service) -> bool {
    let Some(spec) = now.spec.as_ref().filter(|_| now.version > written.version) else {
        return false;
    };
    let wanted = pb::ServiceSpec { replicas: spec.replicas, ..wanted(member, Some(now), |_| true) };
    // The wait for the service reports a rollback.
    let is_rolled_back = now.rollout.as_ref().is_some_and(|rollout| rollout.kind == "rollback");
    is_rolled_back || check::is_same(spec, &wanted)
}
