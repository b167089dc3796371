//! `--propose`: stores a command's changes as a proposal, and waits for the decision and the rollout.

use std::time::{Duration, Instant};

use cluster_client::{Client, Error, Exit};
use cluster_model::proposal::ProposalStatus;
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::forecast_request::Change;
use cluster_pb::types::v1::Service;
use tokio::signal::unix::SignalKind;

use crate::commands::service::converge::{
    self, ConvergenceGoal, MANAGER_RECONNECT_TIMEOUT, WaitArgs,
};
use crate::commands::service::warnings::print_warnings;
use crate::invocation::Invocation;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Approval")]
pub struct ProposeArgs {
    /// Change nothing until another user approves, who sees this reason. Unless --detach is given, wait for the
    /// decision; a rejection exits with code 1
    #[arg(long, value_name = "REASON")]
    propose: Option<String>,
}

pub fn change_set(changes: impl IntoIterator<Item = Change>) -> pb::ChangeSet {
    let changes = changes
        .into_iter()
        .map(|change| pb::ForecastRequest { change: Some(change), then: Vec::new() });
    pb::ChangeSet { changes: changes.collect(), ..Default::default() }
}

impl ProposeArgs {
    pub fn is_set(&self) -> bool {
        self.propose.is_some()
    }

    /// Rejects a flag that would take effect without an approval.
    pub fn reject_flag(&self, flag: &str, is_given: bool) -> Result<(), Error> {
        if self.is_set() && is_given {
            Err(Error::usage(format!(
                "{flag} cannot be proposed; leave it out, or leave --propose out"
            )))
        } else {
            Ok(())
        }
    }

    /// Proposes the changes, and waits until they are approved and their services run.
    pub async fn submit(
        &self,
        invocation: &mut Invocation,
        client: &mut Client,
        changes: pb::ChangeSet,
        wait: &WaitArgs,
    ) -> Result<(), Error> {
        let before = services_before(client, wait).await?;
        match self
            .submit_and_await_decision(
                invocation,
                client,
                changes,
                wait.is_detached(),
                wait.explicit_timeout(),
            )
            .await?
        {
            Some(proposal) => {
                Box::pin(wait_for_services(invocation, client, &proposal, &before, wait)).await
            }
            None => Ok(()),
        }
    }

    /// Returns the approved proposal, or `None` if the changes have no effect or the caller does not wait.
    pub async fn submit_and_await_decision(
        &self,
        invocation: &mut Invocation,
        client: &mut Client,
        changes: pb::ChangeSet,
        is_detached: bool,
        timeout: Option<Duration>,
    ) -> Result<Option<pb::Proposal>, Error> {
        let request = pb::CreateProposalRequest {
            changes: Some(changes),
            reason: self.propose.clone().unwrap_or_default(),
        };
        let response = client.create_proposal(request).await?;
        print_warnings(invocation, &response.warnings);
        let Some(pb::Proposal { number, .. }) = response.proposal else {
            invocation.printer.message("nothing would change, so no proposal was made");
            return Ok(None);
        };
        invocation.printer.print_line(&number.to_string())?;
        invocation.printer.message(&format!(
            "proposal {number} waits until another user runs `clusterctl proposal approve {number}`"
        ));
        if is_detached {
            return Ok(None);
        }
        let decided = poll(client, timeout, "a decision", async |client| {
            let proposals =
                client.list_proposals(pb::ListProposalsRequest { stale: false }).await?.proposals;
            let proposal = proposals.into_iter().find(|proposal| proposal.number == number);
            let proposal = proposal
                .ok_or_else(|| Error::refused(format!("proposal {number} no longer exists")))?;
            Ok((proposal.status != ProposalStatus::Open.name()).then_some(proposal))
        });
        let proposal = decided.await.map_err(|error| {
            error.hint(format!("`clusterctl proposal show {number}` shows where it stands"))
        })?;
        let by = if proposal.decided_by.is_empty() {
            String::new()
        } else {
            format!(" by {}", proposal.decided_by)
        };
        let outcome = format!("proposal {number} is {}{by}", proposal.status);
        if proposal.status != ProposalStatus::Approved.name() {
            return Err(Error::refused(format!("{outcome}; nothing was changed")));
        }
        invocation.printer.message(&outcome);
        Ok(Some(proposal))
    }
}

/// Repeats `check` until it returns a value. Ctrl-C is an error, because the change has not happened yet.
async fn poll<T>(
    client: &mut Client,
    timeout: Option<Duration>,
    awaited: &str,
    mut check: impl AsyncFnMut(&mut Client) -> Result<Option<T>, Error>,
) -> Result<T, Error> {
    let (started_at, mut answered_at) = (Instant::now(), Instant::now());
    let mut interrupt = std::pin::pin!(tokio::signal::ctrl_c());
    loop {
        match check(client).await {
            Ok(Some(value)) => return Ok(value),
            Ok(None) => answered_at = Instant::now(),
            Err(error)
                if matches!(error.exit, Exit::Unreachable | Exit::TimedOut)
                    && answered_at.elapsed() < MANAGER_RECONNECT_TIMEOUT =>
            {
                client.leave_manager()
            }
            Err(error) => return Err(error),
        }
        if timeout.is_some_and(|timeout| started_at.elapsed() >= timeout) {
            return Err(Error::timed_out(format!("timed out while waiting for {awaited}")));
        }
        tokio::select! {
            _ = &mut interrupt => return Err(Error::interrupted(SignalKind::interrupt().as_raw_value())),
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Returns the services before an approval, with which [`wait_for_services`] recognizes its rollouts.
pub async fn services_before(client: &mut Client, wait: &WaitArgs) -> Result<Vec<Service>, Error> {
    if wait.is_detached() { Ok(Vec::new()) } else { client.all_services(false).await }
}

/// Waits for the services of an approved proposal, including those whose changes wait for their dependencies.
pub async fn wait_for_services(
    invocation: &mut Invocation,
    client: &mut Client,
    proposal: &pb::Proposal,
    before: &[Service],
    wait: &WaitArgs,
) -> Result<(), Error> {
    if wait.is_detached() {
        return Ok(());
    }
    for name in &proposal.services {
        let not_changed =
            |reason: &str| Error::refused(format!("service {name} was not changed: {reason}"));
        let dequeued = poll(
            client,
            wait.explicit_timeout(),
            "the dependencies of a service",
            async |client| {
                let queue = client.queued_changes(false).await?;
                match queue
                    .into_iter()
                    .find(|queued| queued.service == *name && queued.version >= proposal.version)
                {
                    Some(queued) if queued.version > proposal.version => {
                        Err(not_changed("a later deploy replaced the change"))
                    }
                    Some(queued) if !queued.failure.is_empty() => Err(not_changed(&queued.failure)),
                    queued => Ok(queued.is_none().then_some(())),
                }
            },
        );
        dequeued.await?;
        let service = converge::get_service(client, name).await?;
        if service.version < proposal.version {
            return Err(not_changed("the queued change was cancelled"));
        }
        let old = before.iter().find(|old| old.id == service.id);
        let is_rollback = proposal.rolled_back_services.contains(name);
        let goal = match old {
            Some(old) if is_rollback => ConvergenceGoal::for_rollback(old, proposal.version),
            Some(old) => ConvergenceGoal::for_update(old, proposal.version),
            None => ConvergenceGoal::for_create(
                service.id.clone(),
                &service.spec.clone().unwrap_or_default(),
                proposal.version,
            ),
        };
        converge::wait(
            invocation,
            client,
            &goal.with_routes(&service.routing.unwrap_or_default()),
            wait,
        )
        .await?;
    }
    Ok(())
}
