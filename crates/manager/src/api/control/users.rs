//! Handlers for users, their rights and their invitations to the shared console.

use std::sync::Arc;

use cluster_daemon::error_chain;
use cluster_identity::{LeafCertificate, Role, Subject};
use cluster_model::apply::check_user;
use cluster_model::rights::{Allowance, Denial, Reach, Rights, UserRole, stack_reaches};
use cluster_model::token_trust::{GithubEvents, TokenTrust};
use cluster_model::user::{SHARED_ADMIN_NAME, User, UserChange};
use cluster_model::{Command, NodeId, State};
use cluster_pb::control::v1 as pb;
use cluster_wire::rights::{allowances_from_pb, rights_from_pb, rights_to_pb};
use cluster_wire::{ApiError, Code};

use super::console;
use crate::access::refusals::shell_flag;
use crate::context::ManagerContext;
use crate::credentials::certificates::sign_with_validity;
use crate::ids::random_id;
use crate::lookup;

pub async fn create_user(
    context: &ManagerContext,
    request: pb::CreateUserRequest,
) -> Result<pb::CreateUserResponse, ApiError> {
    let pb::CreateUserRequest { name, csr_der, cert_validity_s, rights, allow_current, trust } =
        request;
    check_user(&name, cert_validity_s)?;
    let view = context.read(false).await?;
    let state = &view.state;
    let mut rights = rights.map_or(Ok(Rights::ADMIN), rights_from_pb)?;
    let warnings = complete_rights(state, &mut rights, None, allow_current)?;
    let cluster = lookup::cluster(state)?;
    let id = NodeId(random_id());
    let subject =
        Subject { role: Role::Admin, node_id: id.to_string(), cluster_id: cluster.id.to_string() };
    let validity_s = cert_validity_s.unwrap_or_else(|| state.cert_validity_s());
    let trust = trust.map(|trust| admit_trust(trust, &rights)).transpose()?;
    let sign = || sign_with_validity(state, &csr_der, &subject, Some(&name), validity_s);
    let chain = if trust.is_some() { String::new() } else { sign()? };
    let user = User {
        not_after: if trust.is_some() { 0 } else { expiry_of(&chain)? },
        trust,
        cert_validity_s,
        ..User::new(id, context.clock.now_ms(), &context.user)
    };
    propose_change(
        context,
        UserChange::Create { name: name.clone(), user: user.with_rights(rights.clone()) },
    )
    .await?;
    tracing::info!(name, %rights, "created a user");
    let (ca, cluster_name) = (state.trusted_cas(), cluster.name.clone());
    Ok(pb::CreateUserResponse {
        chain,
        ca,
        cluster_name,
        rights: Some(rights_to_pb(&rights)),
        warnings,
    })
}

fn admit_trust(trust: pb::TokenTrust, rights: &Rights) -> Result<Arc<TokenTrust>, ApiError> {
    use pb::token_trust::Github;
    let github = match Github::try_from(trust.github) {
        Ok(Github::None) => None,
        Ok(Github::OfRef) => Some(GithubEvents::OfRef),
        Ok(Github::PullRequests) => Some(GithubEvents::PullRequests),
        _ => return Err(ApiError::invalid_field("trust.github", "is unknown")),
    };
    let trust = TokenTrust {
        issuer: trust.issuer,
        issuer_ca_pem: trust.issuer_ca,
        claims: trust.claims,
        github,
        repository_id: None,
        spent_tokens: Default::default(),
    };
    trust.validate(rights)?;
    if !trust.issuer_ca_pem.is_empty() {
        let roots = cluster_identity::routes::trusted_roots(&trust.issuer_ca_pem);
        roots.map_err(|error| ApiError::invalid_field("trust-ca", error))?;
    }
    Ok(Arc::new(trust))
}

/// A job must not turn its certificate into an access that lasts longer.
fn reject_user_of_jobs(state: &State, name: &str) -> Result<(), ApiError> {
    if state.user(name).is_none_or(|user| user.trust.is_none()) {
        return Ok(());
    }
    let message = format!(
        "user {name} is for CI jobs, which log in again with `clusterctl context login` after an hour"
    );
    Err(ApiError::new(Code::NotPermitted, message))
}

/// Adds the stacks' present reaches if `allow_current` is set, and validates the result. Returns warnings for the admin.
fn complete_rights(
    state: &State,
    rights: &mut Rights,
    before: Option<&Rights>,
    allow_current: bool,
) -> Result<Vec<String>, ApiError> {
    if allow_current && !rights.is_limited_to_stacks() {
        return Err(ApiError::invalid_field(
            "allow_current",
            "needs a stack, such as --stack shop",
        ));
    }
    let mut warnings = Vec::new();
    for stack in rights.stacks.clone() {
        if allow_current && state.services().all(|service| service.stack_name() != Some(&stack)) {
            warnings.push(format!(
                "there is no stack {stack}, so --allow-current allows nothing for it"
            ));
        }
        let mut missing = Vec::new();
        for (reach, service) in stack_reaches(state, &stack) {
            match reach {
                Reach::Allowable(allowance) if allow_current => {
                    rights.allowed.insert(allowance);
                }
                _ if rights.allows(&reach) => {}
                _ => missing.push(format!("{reach} ({service})")),
            }
        }
        if rights.role == UserRole::Deployer && !missing.is_empty() {
            warnings.push(format!(
                "the user cannot deploy {stack}, because this is not allowed: {}",
                missing.join(", ")
            ));
        }
    }
    rights.validate()?;
    let added = rights
        .allowed
        .iter()
        .filter(|allowance| before.is_none_or(|before| !before.allowed.contains(allowance)));
    warnings.extend(
        added
            .filter(|allowance| allowance.can_equal_root())
            .map(|allowance| format!("{allowance} can equal root on the nodes")),
    );
    Ok(warnings)
}

pub async fn update_user(
    context: &ManagerContext,
    request: pb::UpdateUserRequest,
) -> Result<pb::UpdateUserResponse, ApiError> {
    let (state, name) = (context.read(false).await?.state, request.name.clone());
    if name == SHARED_ADMIN_NAME {
        return Err(ApiError::invalid_field(
            "name",
            format!("{name} is always an admin; create a user instead"),
        ));
    }
    let user = state.user(&name).ok_or_else(|| ApiError::not_found("user", &name))?;
    let mut rights = edited_rights(user.rights(), &request)?;
    let added = allowances_from_pb(&request.add_allow)?;
    let mut warnings =
        withdraw_allowances(&state, &name, user.rights(), &mut rights, |old| added.contains(old));
    warnings.extend(complete_rights(
        &state,
        &mut rights,
        Some(user.rights()),
        request.allow_current,
    )?);
    if rights != *user.rights() {
        if name == *context.user {
            return Err(ApiError::invalid_field(
                "name",
                "you cannot change your own rights; ask another admin",
            ));
        }
        let (before, after) = (Box::new(user.rights().clone()), Box::new(rights.clone()));
        propose_change(
            context,
            UserChange::SetRights { name: name.clone(), id: user.id, before, after },
        )
        .await?;
        tracing::info!(name, %rights, "changed the rights of a user");
    }
    if request.sign_out {
        propose_change(context, UserChange::SignOut { name, session: None }).await?;
    }
    Ok(pb::UpdateUserResponse { rights: Some(rights_to_pb(&rights)), warnings })
}

/// Removes the allowances that only the removed stacks use, because the user could otherwise take over their hosts, ports
/// and data. Returns warnings that name these, and the other allowances that may belong to a removed stack.
fn withdraw_allowances(
    state: &State,
    user: &str,
    before: &Rights,
    rights: &mut Rights,
    is_granted_again: impl Fn(&Allowance) -> bool,
) -> Vec<String> {
    let removed_stacks = &before.stacks - &rights.stacks;
    if removed_stacks.is_empty() || !rights.is_limited_to_stacks() {
        return Vec::new();
    }
    let [removed_needs, remaining_needs] = [&removed_stacks, &rights.stacks].map(|stacks| {
        Vec::from_iter(stacks.iter().flat_map(|stack| stack_reaches(state, stack).into_keys()))
    });
    let (mut withdrawn, mut doubtful) = (Vec::new(), Vec::new());
    rights.allowed.retain(|granted| {
        let is_used = |needs: &[Reach]| {
            needs
                .iter()
                .any(|need| matches!(need, Reach::Allowable(need) if granted.includes(need)))
        };
        match (is_used(&removed_needs), is_used(&remaining_needs)) {
            _ if is_granted_again(granted) => {}
            (true, false) => {
                withdrawn.push(granted.to_string());
                return false;
            }
            // All stacks share a network or a capability without taking it from each other.
            (true, true) if !matches!(granted, Allowance::Route { .. }) => {}
            (false, true) => {}
            (true, true) | (false, false) => doubtful.push(granted.to_string()),
        }
        true
    });
    let mut warnings = Vec::new();
    if !withdrawn.is_empty() {
        let list = withdrawn.join(", ");
        warnings.push(format!("these allowances are removed with the stack: {list}"));
    }
    if !doubtful.is_empty() {
        let flags = doubtful.iter().filter_map(|allowance| shell_flag("--allow-rm", allowance));
        warnings.push(format!(
            "{user} keeps allowances that no remaining stack uses, or that also cover a route of the removed \
             stack; `clusterctl user update {user} {}` removes them",
            Vec::from_iter(flags).join(" ")
        ));
    }
    warnings
}

fn edited_rights(before: &Rights, request: &pb::UpdateUserRequest) -> Result<Rights, ApiError> {
    let mut rights = before.clone();
    if !request.role.is_empty() {
        rights.role =
            request.role.parse().map_err(|problem| ApiError::invalid_field("role", problem))?;
    }
    if request.all_stacks || rights.is_admin() {
        rights = Rights::unlimited(rights.role);
    }
    // A mistyped name must not look as if the right had been taken away.
    let lacks = |field, value: String| {
        ApiError::invalid_field(
            field,
            format!("the user does not have {value}; the rights are: {before}"),
        )
    };
    for stack in request.remove_stacks.iter().filter(|stack| !rights.stacks.remove(*stack)) {
        if !before.stacks.contains(stack) {
            return Err(lacks("stack", stack.clone()));
        }
    }
    for allowance in allowances_from_pb(&request.remove_allow)? {
        if !rights.allowed.remove(&allowance) && !before.allowed.contains(&allowance) {
            return Err(lacks("allow", allowance.to_string()));
        }
    }
    for origin in
        request.remove_branches_of.iter().filter(|origin| !rights.branches_of.remove(*origin))
    {
        if !before.branches_of.contains(origin) {
            return Err(lacks("branches-of", format!("the branches of {origin}")));
        }
    }
    rights.stacks.extend(request.add_stacks.iter().cloned());
    rights.branches_of.extend(request.add_branches_of.iter().cloned());
    rights.allowed.extend(allowances_from_pb(&request.add_allow)?);
    if before.is_limited_to_stacks()
        && !rights.is_limited_to_stacks()
        && !request.all_stacks
        && !rights.is_admin()
    {
        let problem = "without a stack, the role would apply to the whole cluster; use --all-stacks for that, or remove the user";
        return Err(ApiError::invalid_field("stack", problem));
    }
    Ok(rights)
}

pub async fn invite_user(
    context: &ManagerContext,
    request: pb::InviteUserRequest,
) -> Result<pb::InviteUserResponse, ApiError> {
    let pb::InviteUserRequest { name, rights, allow_current } = request;
    if !context.rights.is_admin() && name != *context.user {
        context.refuse(
            [Denial::NeedsRole { action: "inviting another user".into(), role: UserRole::Admin }]
                .into(),
        )?;
    }
    check_user(&name, None)?;
    let (state, now_ms) = (context.read(false).await?.state, context.clock.now_ms());
    reject_user_of_jobs(&state, &name)?;
    let (link, invitation) = console::new_invitation(&state, &name, None, now_ms)?;
    let (expires_at_ms, mut warnings) = (invitation.expires_at_ms, Vec::new());
    let mut rights = rights.map(rights_from_pb).transpose()?;
    if let Some(rights) = rights.as_mut().filter(|_| context.rights.is_admin()) {
        warnings = complete_rights(&state, rights, None, allow_current)?;
    }
    let (change, rights) = match (state.user(&name), rights) {
        (Some(user), Some(rights)) if rights != *user.rights() => {
            let problem = format!(
                "{name} exists as {}; leave the role out, or change it with `clusterctl user update`",
                user.rights()
            );
            return Err(ApiError::invalid_field("role", problem));
        }
        (Some(user), _) => {
            (UserChange::Invite { name, id: user.id, invitation }, user.rights().clone())
        }
        (None, None) => {
            return Err(ApiError::invalid_field(
                "role",
                format!("there is no user {name} yet; add one, such as --role viewer"),
            ));
        }
        (None, Some(rights)) => {
            let user = User {
                invitation: Some(invitation),
                ..User::new(NodeId(random_id()), now_ms, &context.user)
            };
            (UserChange::Create { name, user: user.with_rights(rights.clone()) }, rights)
        }
    };
    propose_change(context, change).await?;
    Ok(pb::InviteUserResponse {
        link,
        expires_at_ms,
        rights: Some(rights_to_pb(&rights)),
        warnings,
    })
}

pub async fn get_caller(
    context: &ManagerContext,
    _: pb::GetCallerRequest,
) -> Result<pb::GetCallerResponse, ApiError> {
    let (state, rights) = (context.raft.view().state, &context.rights);
    let is_locked = |stack: &&String| {
        rights.role == UserRole::Deployer
            && stack_reaches(&state, stack).keys().any(|reach| !rights.allows(reach))
    };
    let branches =
        state.branches().filter(|(stack, _)| rights.covers_stack_or_branch(&state, stack));
    let branches = Vec::from_iter(branches);
    let has_forbidden_data = branches.iter().filter(|(_, branch)| {
        let mut copies = state.volumes_of_branch(branch).flat_map(|(_, volume)| &volume.copy);
        copies.any(|copy| !rights.may_copy(&state, &copy.rule.volume))
    });
    let locked = rights
        .stacks
        .iter()
        .filter(|stack| state.branch(stack).is_none())
        .filter(is_locked)
        .cloned();
    Ok(pb::GetCallerResponse {
        locked_stacks: locked
            .chain(has_forbidden_data.map(|(stack, _)| (*stack).to_owned()))
            .collect(),
        branches: branches.iter().map(|(stack, _)| (*stack).to_owned()).collect(),
        name: context.user.to_string(),
        rights: Some(rights_to_pb(&context.rights)),
    })
}

pub async fn list_users(
    context: &ManagerContext,
    request: pb::ListUsersRequest,
) -> Result<pb::ListUsersResponse, ApiError> {
    let view = context.read(request.stale).await?;
    let cluster_created_at_ms = lookup::cluster(&view.state)?.created_at_ms;
    let replaced_at_ms = view.state.shared_admin().map(|shared_admin| shared_admin.since_ms);
    let shared_admin = pb::User {
        name: SHARED_ADMIN_NAME.to_owned(),
        created_at_ms: replaced_at_ms.unwrap_or(cluster_created_at_ms),
        rights: Some(rights_to_pb(&Rights::ADMIN)),
        ..Default::default()
    };
    let now_ms = context.clock.now_ms();
    let users = view.state.users().map(|(name, user)| pb::User {
        name: name.to_owned(),
        created_at_ms: user.created_at_ms,
        trusted_jobs: user.trust.as_ref().map(ToString::to_string).unwrap_or_default(),
        created_by: user.created_by.clone(),
        not_after: user.not_after,
        rights: Some(rights_to_pb(user.rights())),
        sessions: user
            .sessions
            .iter()
            .map(|session| u32::from(now_ms < session.expires_at_ms))
            .sum(),
        invited_until_ms: (user.invitation.as_ref().map(|invitation| invitation.expires_at_ms))
            .filter(|until_ms| now_ms < *until_ms)
            .unwrap_or_default(),
    });
    let users = [shared_admin].into_iter().chain(users).collect();
    Ok(pb::ListUsersResponse { users, index: view.applied_index })
}

pub async fn revoke_user(
    context: &ManagerContext,
    request: pb::RevokeUserRequest,
) -> Result<pb::RevokeUserResponse, ApiError> {
    let name = request.name;
    if name == *context.user {
        let problem = format!(
            "you use the context of `{name}` yourself, and would be shut out; make another \
             with `clusterctl user create NAME --role admin`, import it, and repeat"
        );
        return Err(ApiError::invalid_field("name", problem));
    }
    let change = if name == SHARED_ADMIN_NAME {
        let at_ms = context.clock.now_ms();
        UserChange::ReplaceShared { id: NodeId(random_id()), at_ms }
    } else {
        UserChange::Revoke { name: name.clone() }
    };
    propose_change(context, change).await?;
    tracing::info!(name, "revoked a user");
    Ok(pb::RevokeUserResponse {})
}

/// Issues a renewed certificate to a user. The renewal is also proposed, so it fails if the user was revoked
/// concurrently.
pub async fn renew_user(
    context: &ManagerContext,
    state: &State,
    csr: &[u8],
    subject: &Subject,
    name: &str,
) -> Result<String, ApiError> {
    let user = state.user(name).ok_or_else(|| ApiError::not_found("user", name))?;
    reject_user_of_jobs(state, name)?;
    let validity_s = user.cert_validity_s.unwrap_or_else(|| state.cert_validity_s());
    let chain = sign_with_validity(state, csr, subject, Some(name), validity_s)?;
    let (name, id, not_after) = (name.to_owned(), user.id, expiry_of(&chain)?);
    propose_change(context, UserChange::Renew { name, id, not_after }).await?;
    Ok(chain)
}

/// Proposes a change of the users.
pub(super) async fn propose_change(
    context: &ManagerContext,
    change: UserChange,
) -> Result<(), ApiError> {
    context.propose(Command::ChangeUsers(change)).await.map(drop)
}

/// Returns the expiry of a certificate in Unix seconds.
fn expiry_of(pem: &str) -> Result<u64, ApiError> {
    let leaf = LeafCertificate::from_pem(pem);
    leaf.map(|leaf| leaf.not_after)
        .map_err(|error| ApiError::new(Code::Internal, error_chain(&error)))
}
