//! Handlers for branches and their policies.

mod data;

use std::collections::BTreeSet;

use cluster_model::branch::{self, Branch, BranchChange, BranchDeploy, BranchPolicy, DataCopy};
use cluster_model::ingress::RouteTls;
use cluster_model::rights::{Denial, UserRole};
use cluster_model::{Command, State};
use cluster_pb::control::v1 as pb;
use cluster_wire::branch::{policy_from_pb, policy_to_pb};
use cluster_wire::{ApiError, Code};

use super::changes::Purpose;
use crate::context::ManagerContext;

pub async fn list_branches(
    context: &ManagerContext,
    request: pb::ListBranchesRequest,
) -> Result<pb::ListBranchesResponse, ApiError> {
    let view = context.read(request.stale).await?;
    let (state, rights, origin) = (&view.state, &context.rights, &request.origin);
    let branches = state.branches().filter(|(stack, branch)| {
        (origin.is_empty() || branch.origin == *origin)
            && rights.covers_stack_or_branch(state, stack)
    });
    // A mask or a route's logins can contain passwords.
    let sees_policy = rights.sees_values() && rights.covers_branches_of(origin);
    Ok(pb::ListBranchesResponse {
        branches: branches.map(|(_, branch)| branch_to_pb(state, branch)).collect(),
        policy: state.branch_policy(origin).filter(|_| sees_policy).map(policy_to_pb),
        index: view.applied_index,
    })
}

fn branch_to_pb(state: &State, branch: &Branch) -> pb::Branch {
    let stack = branch.stack();
    // All hosts of a branch begin with its name.
    let prefix = format!("{}-", branch.name);
    let routes =
        state.routes_after(&prefix, "").take_while(|(route, _)| route.host.starts_with(&prefix));
    let urls = routes
        .filter(|(_, service)| service.stack_name() == Some(&stack))
        .map(|(route, _)| route.url());
    let copies = state.volumes_of_branch(branch);
    pb::Branch {
        urls: urls.collect(),
        data: copies
            .filter_map(|(name, volume)| Some(data_to_pb(state, name, volume.copy.as_ref()?)))
            .collect(),
        origin: branch.origin.clone(),
        name: branch.name.clone(),
        created_at_ms: branch.created_at_ms,
        expires_at_ms: branch.expires_at_ms(),
        removing: branch.is_removed,
        stack,
    }
}

fn data_to_pb(state: &State, volume: &str, copy: &DataCopy) -> pb::branch::Data {
    let mut parts = state.volume(volume).into_iter().flat_map(|volume| volume.parts.values());
    let restoring = parts.find(|part| part.restore.is_some());
    let failure =
        restoring.and_then(|part| part.last_restore.as_ref()).filter(|last| last.error.is_some());
    let loss = (!state.has_copied_data(volume)).then(|| "it was lost with its node".to_owned());
    pb::branch::Data {
        volume: volume.to_owned(),
        source_volume: copy.rule.volume.clone(),
        backup_at_ms: copy.backup.at_ms,
        bytes: copy.backup.bytes,
        has_mask: copy.rule.mask.is_some(),
        ready: restoring.is_none() && loss.is_none(),
        error: failure.and_then(|last| last.error.clone()).or(loss).unwrap_or_default(),
        failed_at_ms: failure.map_or(0, |last| last.at_ms),
    }
}

pub async fn set_branch_policy(
    context: &ManagerContext,
    request: pb::SetBranchPolicyRequest,
) -> Result<pb::SetBranchPolicyResponse, ApiError> {
    let stack = request.stack.clone();
    context.propose(policy_command(request)?).await?;
    let state = context.raft.view().state;
    let warnings =
        state.branch_policy(&stack).map(|policy| policy_warnings(&state, &stack, policy));
    Ok(pb::SetBranchPolicyResponse { warnings: warnings.unwrap_or_default() })
}

pub(super) fn policy_command(request: pb::SetBranchPolicyRequest) -> Result<Command, ApiError> {
    let policy = request.policy.map(policy_from_pb).transpose()?;
    policy.as_ref().map(BranchPolicy::validate).transpose()?;
    Ok(Command::ChangeBranch(Box::new(BranchChange::SetPolicy { stack: request.stack, policy })))
}

fn policy_warnings(state: &State, stack: &str, policy: &BranchPolicy) -> Vec<String> {
    let (domain, wildcard) = (policy.domain(), &policy.route.host);
    let mut warnings = Vec::new();
    let has_wildcard =
        state.certificates().uploaded_certificate(&format!("branch.{domain}")).is_some()
            || state.routes_of_host(wildcard).next().is_some()
                && state.uses_dns_challenge(wildcard);
    if policy.route.effective_tls() == RouteTls::Auto && !has_wildcard {
        warnings.push(format!(
            "browsers will not trust the branches of {stack}, because there is no certificate for {wildcard}; upload one, or add \
             a route {wildcard} with `tls=dns`"
        ));
    }
    let own_routes = state.routes().filter(|(_, service)| service.stack_name() == Some(stack));
    let hosts: BTreeSet<&str> = own_routes.map(|(route, _)| route.host.as_str()).collect();
    let is_parent = |host: &&str| format!(".{domain}").ends_with(&format!(".{host}"));
    warnings.extend(hosts.into_iter().find(is_parent).map(|host| {
        format!(
            "the cookies of {host} can reach the branches below {domain}; prefer a separate domain"
        )
    }));
    warnings
}

pub async fn deploy_branch(
    context: &ManagerContext,
    request: pb::DeployBranchRequest,
) -> Result<pb::DeployBranchResponse, ApiError> {
    let stack = branch::stack_name(&request.origin, &request.name);
    let (command, warnings) = Box::pin(deploy_command(context, request, Purpose::Proposal)).await?;
    context.propose(command).await?;
    let state = context.raft.view().state;
    let branch = state.branch(&stack).map(|branch| branch_to_pb(&state, branch));
    Ok(pb::DeployBranchResponse { branch, warnings })
}

/// Returns the command, and warnings for the caller. Only for [`Purpose::Proposal`] is the command fit to be applied.
pub(super) async fn deploy_command(
    context: &ManagerContext,
    request: pb::DeployBranchRequest,
    purpose: Purpose,
) -> Result<(Command, Vec<String>), ApiError> {
    let (state, origin) = (context.read(false).await?.state, &request.origin);
    cluster_model::validate::name("origin", origin)?;
    branch::validate_name(origin, &request.name)?;
    // The errors below describe the origin's volumes.
    if !context.rights.covers_branches_of(origin) {
        context
            .refuse([Denial::OutsideStacks(format!("{origin} is not a stack of yours"))].into())?;
    }
    if context.rights.role < UserRole::Deployer {
        let action = "deploying a branch".to_owned();
        context.refuse([Denial::NeedsRole { action, role: UserRole::Deployer }].into())?;
    }
    let policy = state.branch_policy(origin).ok_or_else(|| {
        ApiError::new(Code::NotFound, format!("the stack {origin} has no branch policy"))
    })?;
    let (volumes, warnings) =
        Box::pin(data::new_volumes(context, &state, policy, &request, purpose)).await?;
    let deploy = BranchDeploy {
        lifetime_ms: if request.lifetime_ms == 0 {
            policy.lifetime_ms
        } else {
            request.lifetime_ms
        },
        origin: request.origin,
        name: request.name,
        volumes,
        at_ms: context.clock.now_ms(),
    };
    let command = Command::ChangeBranch(Box::new(BranchChange::Deploy(deploy)));
    // Without the branch, a check of the following changes would report misleading problems.
    cluster_model::apply(&mut state.clone(), cluster_model::apply::TRIAL_INDEX, &command).reply?;
    Ok((command, warnings))
}

pub async fn remove_branch(
    context: &ManagerContext,
    request: pb::RemoveBranchRequest,
) -> Result<pb::RemoveBranchResponse, ApiError> {
    let change = BranchChange::Remove { stack: request.stack, version: None };
    context.propose(Command::ChangeBranch(Box::new(change))).await?;
    Ok(pb::RemoveBranchResponse {})
}
