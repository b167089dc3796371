//! Handlers for proposals.
//!
//! *Flow.* A proposal's commands are tried on a copy of the state, and stored with their differences. Each reader gets a
//! new forecast. An approval makes a forecast again, stores the networks, secrets and configs one by one, and then makes
//! all other changes with the command that closes the proposal.
//!
//! *On failure* between these commands, the proposal stays open and no service has changed. It can be approved again.

mod describe;

use std::collections::BTreeSet;

use cluster_model::alerts::{ClusterWarning, WarningKind};
use cluster_model::apply::TRIAL_INDEX;
use cluster_model::proposal::{Proposal, ProposalChange, ProposalStatus};
use cluster_model::rights::{Denial, UserRole, check_commands};
use cluster_model::secrets::FileKind;
use cluster_model::{Command, State, apply};
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::decide_proposal_request::Decision;
use cluster_planner::forecast::{Forecast, SlotEffect, forecast};
use cluster_wire::rights::MASK;
use cluster_wire::{ApiError, Code};

use super::changes::{self, Purpose, with_service_name};
use super::forecast::forecast_to_pb;
use super::stacks;
use crate::access::refusals::refusal_error;
use crate::context::ManagerContext;
use crate::ids::random_id;

const REASON_BYTES_MAX: usize = 2_000;
/// Maximum number of disruptions that are listed one by one. Beyond it, the rest is identified by its number.
const DISRUPTIONS_MAX: usize = 1_000;
const SUMMARY_STEPS_MAX: usize = 3;

pub async fn create_proposal(
    context: &ManagerContext,
    request: pb::CreateProposalRequest,
) -> Result<pb::CreateProposalResponse, ApiError> {
    let reason = request.reason.trim().to_owned();
    if reason.is_empty() || reason.len() > REASON_BYTES_MAX {
        return Err(ApiError::invalid_field(
            "reason",
            format!("explain the change to its approver, in at most {REASON_BYTES_MAX} bytes"),
        ));
    }
    let mut changes = request.changes.unwrap_or_default();
    let source = changes.source.take().map(|source| stacks::admit_source(context, source));
    let source = source.transpose()?.flatten();
    let built = changes::build(context, changes, Purpose::Proposal).await?;
    let state = context.read(false).await?.state;
    changes::require_own_stacks(context, &state, &built.commands)?;
    record_compared_secrets(context, &built.commands);
    let (id, at_ms) = (random_id(), context.clock.now_ms());
    let mut proposal = Proposal {
        id,
        author: context.user.to_string(),
        author_id: state.user(&context.user).map(|user| user.id),
        reason,
        created_at_ms: at_ms,
        ..Proposal::default()
    };
    let (commands, service_names) = (built.commands, built.service_names);
    let describe = move || {
        let mut trial = state.clone();
        for (index, (command, name)) in (TRIAL_INDEX..).zip(commands.into_iter().zip(service_names))
        {
            describe::add_step(&mut proposal, &state, &mut trial, index, command)
                .map_err(|error| with_service_name(&name, error))?;
        }
        // The files of one stack must not be stored by a proposal that seems to concern another.
        proposal.source =
            source.filter(|source| proposal.stacks.contains(&Some(source.stack.clone())));
        proposal.size_bytes =
            serde_json::to_vec(&proposal).map_or(u64::MAX, |bytes| bytes.len() as u64);
        Ok::<_, ApiError>(proposal)
    };
    let proposal = context.computations.dry_runs.run(describe).await??;
    if proposal.steps.is_empty() {
        return Ok(pb::CreateProposalResponse { proposal: None, warnings: built.warnings });
    }
    context
        .propose(Command::ChangeProposals {
            change: ProposalChange::Create(Box::new(proposal)),
            at_ms,
        })
        .await?;
    let state = context.raft.view().state;
    let created = state.proposals().rfind(|(_, proposal)| proposal.id == id);
    let (number, proposal) =
        created.ok_or_else(|| ApiError::new(Code::Internal, "the new proposal is missing"))?;
    tracing::info!(number, "proposal created");
    Ok(pb::CreateProposalResponse {
        proposal: Some(proposal_to_pb(&state, number, proposal, at_ms)),
        warnings: built.warnings,
    })
}

/// The outcome of a request reveals whether a secret has the proposed content, even if no proposal is stored. No role may
/// read a secret, so the audit trail records this for all roles.
fn record_compared_secrets(context: &ManagerContext, commands: &[Command]) {
    let mut names = Vec::new();
    for command in commands {
        match command {
            Command::UpdateFile { kind: FileKind::Secret, name, .. } => names.push(name.as_str()),
            Command::WriteService(write) => names.extend(
                write
                    .contents
                    .iter()
                    .filter(|new| new.kind == FileKind::Secret)
                    .map(|new| new.name.as_str()),
            ),
            _ => {}
        }
    }
    if let Some(first) = names.first() {
        context.record_action(
            first,
            &format!("content compared for a proposal (secrets: {})", names.len()),
        );
    }
}

pub async fn list_proposals(
    context: &ManagerContext,
    request: pb::ListProposalsRequest,
) -> Result<pb::ListProposalsResponse, ApiError> {
    let (view, now_ms) = (context.read(request.stale).await?, context.clock.now_ms());
    let visible =
        view.state.proposals().filter(|(_, proposal)| proposal.is_visible_to(&context.rights));
    let proposals = visible
        .map(|(number, proposal)| proposal_to_pb(&view.state, number, proposal, now_ms))
        .collect();
    Ok(pb::ListProposalsResponse { proposals, index: view.applied_index })
}

pub async fn get_proposal(
    context: &ManagerContext,
    request: pb::GetProposalRequest,
) -> Result<pb::GetProposalResponse, ApiError> {
    let (state, now_ms) = (context.read(false).await?.state, context.clock.now_ms());
    let proposal = find_proposal(context, &state, request.number)?;
    let differences = proposal.differences.iter().map(|difference| {
        let is_masked = difference.is_sensitive && !context.rights.sees_values();
        let [from, to] = [&difference.from, &difference.to]
            .map(|value| if is_masked && !value.is_empty() { MASK } else { value }.to_owned());
        pb::get_proposal_response::Difference {
            object: difference.object.clone(),
            field: difference.field.clone(),
            from,
            to,
        }
    });
    let mut response = pb::GetProposalResponse {
        proposal: Some(proposal_to_pb(&state, request.number, proposal, now_ms)),
        differences: differences.collect(),
        new_reaches: proposal.new_reaches.clone(),
        ..Default::default()
    };
    if proposal.status(&state, now_ms) == ProposalStatus::Open {
        match plan(context, &state, request.number, proposal).await {
            Ok((commands, forecast)) => {
                (response.forecast, response.disruptions) =
                    (Some(forecast_to_pb(&state, &forecast)), disruptions(&forecast));
                let refusal = refusal_error(
                    &context.user,
                    &context.rights,
                    &check_commands(&state, &context.rights, &commands),
                );
                response.obstacle = own_proposal_error(context, proposal)
                    .or(refusal)
                    .map(|error| error.message)
                    .unwrap_or_default();
            }
            Err(error) if error.code == Code::Busy => return Err(error),
            Err(error) => response.obstacle = error.message,
        }
    }
    Ok(response)
}

pub async fn decide_proposal(
    context: &ManagerContext,
    request: pb::DecideProposalRequest,
) -> Result<pb::DecideProposalResponse, ApiError> {
    let (state, number) = (context.read(false).await?.state, request.number);
    let proposal = find_proposal(context, &state, number)?;
    let status = proposal.status(&state, context.clock.now_ms());
    if status != ProposalStatus::Open {
        return Err(ApiError::new(
            Code::NotNow,
            format!("proposal {number} is already {}", status.name()),
        ));
    }
    let change = match request.decision() {
        Decision::Unspecified => {
            return Err(ApiError::invalid_field("decision", "use approve, reject or withdraw"));
        }
        Decision::Approve => {
            Box::pin(prepare_approval(context, &state, proposal, &request)).await?
        }
        Decision::Withdraw if proposal.author != *context.user => {
            return Err(ApiError::new(
                Code::NotNow,
                format!(
                    "only {} can withdraw proposal {number}; reject it instead",
                    proposal.author
                ),
            ));
        }
        Decision::Reject | Decision::Withdraw => {
            if proposal.author != *context.user && context.rights.role < UserRole::Operator {
                context.refuse(
                    [Denial::NeedsRole {
                        action: "rejecting a proposal".into(),
                        role: UserRole::Operator,
                    }]
                    .into(),
                )?;
            }
            ProposalChange::Close { number }
        }
    };
    let at_ms = context.clock.now_ms();
    context.propose(Command::ChangeProposals { change, at_ms }).await?;
    tracing::info!(number, decision = request.decision().as_str_name(), "proposal decided");
    if let Some(source) =
        proposal.source.clone().filter(|_| request.decision() == Decision::Approve)
        && context.rights.sees_values()
        && let Err(error) =
            stacks::propose_deploy(context, source, &proposal.author, [].into()).await
    {
        tracing::warn!(number, %error, "failed to record the deploy of an approved proposal");
    }
    let state = context.raft.view().state;
    Ok(pb::DecideProposalResponse {
        proposal: state
            .proposal(number)
            .map(|proposal| proposal_to_pb(&state, number, proposal, at_ms)),
    })
}

/// Checks an approval, stores the proposal's networks, secrets and configs, and returns the change that does the rest.
async fn prepare_approval(
    context: &ManagerContext,
    state: &State,
    proposal: &Proposal,
    request: &pb::DecideProposalRequest,
) -> Result<ProposalChange, ApiError> {
    let number = request.number;
    if let Some(error) = own_proposal_error(context, proposal) {
        return Err(error);
    }
    let (commands, forecast) = plan(context, state, number, proposal).await?;
    context.refuse(check_commands(state, &context.rights, &commands))?;
    let accepted: BTreeSet<&String> = request.accepted_disruptions.iter().collect();
    if let Some(new) =
        disruptions(&forecast).iter().find(|disruption| !accepted.contains(disruption))
    {
        let message = format!(
            "the forecast of proposal {number} has changed since it was shown, and now includes \"{new}\""
        );
        return Err(ApiError::new(Code::VersionMoved, message));
    }
    let (prerequisites, commands): (Vec<_>, Vec<_>) =
        commands.into_iter().partition(Command::is_prerequisite);
    for command in prerequisites {
        context.propose(command).await.map_err(|error| match error.code {
            Code::NameTaken => ApiError::new(
                Code::NotNow,
                format!(
                    "proposal {number} is probably being approved by another request: {}",
                    error.message
                ),
            ),
            _ => error,
        })?;
    }
    Ok(ProposalChange::Approve { number, commands })
}

fn own_proposal_error(context: &ManagerContext, proposal: &Proposal) -> Option<ApiError> {
    (proposal.author == *context.user).then(|| {
        ApiError::new(Code::NotNow, "a proposal needs the approval of another user than its author")
    })
}

fn find_proposal<'a>(
    context: &ManagerContext,
    state: &'a State,
    number: u64,
) -> Result<&'a Proposal, ApiError> {
    match state.proposal(number) {
        Some(proposal) if proposal.is_visible_to(&context.rights) => return Ok(proposal),
        Some(_) => context.record_hidden("proposal", &number.to_string()),
        None => {}
    }
    Err(ApiError::not_found("proposal", &number.to_string()))
}

/// Returns the commands that carry out a proposal now, and their forecast.
async fn plan(
    context: &ManagerContext,
    state: &State,
    number: u64,
    proposal: &Proposal,
) -> Result<(Vec<Command>, Forecast), ApiError> {
    let impossible = move |reason: String| {
        ApiError::new(
            Code::NotNow,
            format!("proposal {number} cannot be carried out any more: {reason}; make a new one"),
        )
    };
    let (state, seed, now_ms) = (state.clone(), proposal.id, context.clock.now_ms());
    let commands = proposal.current_commands(&state, now_ms).map_err(impossible)?;
    let run = move || {
        let unqueued: Vec<Command> = commands.iter().map(describe::without_dependencies).collect();
        let forecast = forecast(&state, &unqueued, now_ms, seed)
            .map_err(|(_, error)| impossible(error.to_string()))?;
        // The forecast has no queue, which can refuse a change too.
        let mut trial = state;
        for (index, command) in (TRIAL_INDEX..).zip(&commands) {
            apply(&mut trial, index, command)
                .reply
                .map_err(|error| impossible(error.to_string()))?;
        }
        Ok((commands, forecast))
    };
    context.computations.dry_runs.run(run).await?
}

/// Lists the slots that a forecast stops, preempts, interrupts or leaves waiting.
fn disruptions(forecast: &Forecast) -> Vec<String> {
    let interrupted: Vec<SlotEffect> = forecast
        .moved
        .iter()
        .chain(&forecast.replaced)
        .filter(|effect| effect.interrupts)
        .cloned()
        .collect();
    let groups = [
        ("stops", &forecast.stopped),
        ("is preempted", &forecast.preempted),
        ("waits for a node", &forecast.pending),
        ("is interrupted", &interrupted),
    ];
    let mut all = Vec::new();
    for (verb, effects) in groups {
        all.extend(
            effects
                .iter()
                .take(DISRUPTIONS_MAX)
                .map(|effect| format!("{}.{} {verb}", effect.name, effect.slot)),
        );
        all.extend(
            (effects.len() > DISRUPTIONS_MAX)
                .then(|| format!("each of {} slots {verb}", effects.len())),
        );
    }
    all
}

fn proposal_to_pb(state: &State, number: u64, proposal: &Proposal, now_ms: u64) -> pb::Proposal {
    let decision = proposal.decision.as_ref();
    pb::Proposal {
        number,
        author: proposal.author.clone(),
        reason: proposal.reason.clone(),
        created_at_ms: proposal.created_at_ms,
        status: proposal.status(state, now_ms).name().to_owned(),
        summary: proposal.summary.clone(),
        services: proposal.services.clone(),
        rolled_back_services: proposal.rolled_back_services.clone(),
        decided_by: decision.map(|decision| decision.by.clone()).unwrap_or_default(),
        decided_at_ms: decision.map_or(0, |decision| decision.at_ms),
        version: decision
            .filter(|decision| decision.status == ProposalStatus::Approved)
            .map_or(0, |decision| decision.index),
    }
}

/// Returns a warning for each open proposal, so that the alert targets learn of it. The author's reason is left out,
/// because a notification cannot mark it as unchecked text.
pub fn warnings(state: &State, now_ms: u64) -> impl Iterator<Item = ClusterWarning> {
    let open = state
        .proposals()
        .filter(move |(_, proposal)| proposal.status(state, now_ms) == ProposalStatus::Open);
    open.map(|(number, proposal)| {
        let place = match super::console::page_address(state, &format!("proposals/{number}")) {
            Some(address) => address,
            None => format!("`clusterctl proposal approve {number}`"),
        };
        let more = if proposal.summary.len() > SUMMARY_STEPS_MAX { ", …" } else { "" };
        let steps = proposal.summary[..proposal.summary.len().min(SUMMARY_STEPS_MAX)].join(", ");
        let text = format!(
            "proposal {number} of {} waits for approval ({steps}{more}): {place}",
            proposal.author
        );
        ClusterWarning {
            services: proposal.services.clone(),
            ..ClusterWarning::new(WarningKind::ProposalWaits, &number.to_string(), text)
        }
    })
}
