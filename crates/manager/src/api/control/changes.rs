//! Converts a set of changes to commands without proposing them, for forecasts, checks of rights and proposals.

use std::mem::take;
use std::sync::Arc;

use cluster_model::command::ServiceWrite;
use cluster_model::rights::{Denial, check_commands};
use cluster_model::secrets::FileContent;
use cluster_model::{Command, State};
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::forecast_request::Change;
use cluster_wire::ApiError;
use cluster_wire::queue::dependencies_from_pb;

use super::service::related_objects::{self, RelatedObjects};
use super::{branches, images, networks, node, secrets, service, volumes};
use crate::context::ManagerContext;

/// Maximum number of changes in a set. The largest stacks have a few dozen services.
const CHANGES_MAX: usize = 1000;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The commands are only checked against the caller's rights.
    RightsCheck,
    /// The commands are only simulated. A tag is resolved if an update asks for that.
    Forecast,
    /// The commands may be applied later, so images are pinned and dependencies are kept.
    Proposal,
}

#[derive(Default)]
pub struct BuiltChanges {
    pub commands: Vec<Command>,
    /// For each command, the service that its errors should name. Empty if the set has a single change.
    pub service_names: Vec<String>,
    pub warnings: Vec<String>,
}

pub async fn check_changes(
    context: &ManagerContext,
    changes: pb::ChangeSet,
) -> Result<pb::CheckChangesResponse, ApiError> {
    let commands = build(context, changes, Purpose::RightsCheck).await?.commands;
    context.refuse(check_commands(
        &context.read(false).await?.state,
        &context.rights,
        &commands,
    ))?;
    Ok(pb::CheckChangesResponse {})
}

/// Refuses commands that affect anything outside the caller's stacks, regardless of the caller's role and allowances.
pub fn require_own_stacks(
    context: &ManagerContext,
    state: &State,
    commands: &[Command],
) -> Result<(), ApiError> {
    if !context.rights.is_limited_to_stacks() {
        return Ok(());
    }
    let mut denials = check_commands(state, &context.rights, commands);
    denials.retain(|denial| matches!(denial, Denial::NotFound { .. } | Denial::OutsideStacks(_)));
    context.refuse(denials)
}

pub async fn build(
    context: &ManagerContext,
    set: pb::ChangeSet,
    purpose: Purpose,
) -> Result<BuiltChanges, ApiError> {
    context.record_guesses_of_set(&set);
    let pb::ChangeSet { networks, files, volumes, changes, source: _, branch, branch_policy } = set;
    if changes.len() > CHANGES_MAX || networks.len() + files.len() + volumes.len() > 4 * CHANGES_MAX
    {
        let problem = format!(
            "more than {CHANGES_MAX} changes at once; split a stack with more services into several"
        );
        return Err(ApiError::invalid_field("then", problem));
    }
    let mut built = BuiltChanges::default();
    if purpose == Purpose::Proposal && (branch.is_some() || branch_policy.is_some()) {
        return Err(ApiError::invalid_field(
            "branch",
            "branches and their policy cannot be proposed",
        ));
    }
    built.commands.extend(branch_policy.map(branches::policy_command).transpose()?);
    if let Some(request) = branch {
        built.commands.push(Box::pin(branches::deploy_command(context, request, purpose)).await?.0);
    }
    if !networks.is_empty() || !files.is_empty() {
        let state = context.read(false).await?.state;
        for request in networks {
            built.commands.push(networks::create_command(context, &state, request)?.1);
        }
        for request in files {
            built.commands.push(store_file_command(&state, request, context.clock.now_ms())?);
        }
    }
    for request in volumes {
        built.commands.push(Box::pin(volumes::update_command(context, request)).await?);
    }
    built.service_names.resize(built.commands.len(), String::new());
    let has_several = changes.len() > 1;
    for request in changes {
        let change =
            request.change.ok_or_else(|| ApiError::invalid_field("change", "is missing"))?;
        let name = if has_several { service_name(&change) } else { String::new() };
        let commands = Box::pin(build_change(context, change, purpose, &mut built.warnings)).await;
        built.commands.extend(commands.map_err(|failure| with_service_name(&name, failure))?);
        built.service_names.resize(built.commands.len(), name);
    }
    Ok(built)
}

fn store_file_command(
    state: &State,
    request: pb::CreateFileRequest,
    at_ms: u64,
) -> Result<Command, ApiError> {
    let pb::CreateFileRequest { kind, name, labels, content, template } = request;
    let (kind, content) = (secrets::parse_kind(kind)?, FileContent::new(content));
    Ok(match state.file(kind, &name) {
        Some(_) => Command::UpdateFile { kind, name, content, roll: false, at_ms },
        None => Command::CreateFile { kind, name, labels, template, content, at_ms },
    })
}

async fn build_change(
    context: &ManagerContext,
    change: Change,
    purpose: Purpose,
    warnings: &mut Vec<String>,
) -> Result<Vec<Command>, ApiError> {
    let is_proposal = purpose == Purpose::Proposal;
    let (related, after, write) = match change {
        Change::Create(mut request) => {
            let related =
                RelatedObjects::from_request(request.spec.as_ref(), request.routing.take())?;
            let (after, keep_tag) = (take(&mut request.after), request.keep_tag);
            let mut write = service::create_command(context, request)?;
            if is_proposal && !keep_tag {
                warnings.extend(
                    images::pin_digest(context, Arc::make_mut(write.change.spec_mut())).await,
                );
            }
            (related, after, write)
        }
        Change::Update(mut request) => {
            service::admit_update(context, &mut request).await?;
            let mut related =
                RelatedObjects::from_request(request.spec.as_ref(), request.routing.take())?;
            if is_proposal {
                related.contents = secrets::contents_from_pb(take(&mut request.file_data))?;
            }
            let (after, options) =
                (take(&mut request.after), service::UpdateOptions::from_request(&request));
            let resolves_tag = purpose == Purpose::Forecast && request.look_up_tag;
            let mut write = service::update_command(context, request)?;
            // A forecast needs few rights, so it must not make a manager contact a registry of the caller's choice.
            let image = &write.change.spec().task.container.image;
            let has_same_image = context
                .raft
                .view()
                .state
                .service(write.change.id())
                .is_some_and(|old| old.spec.task.container.image == *image);
            if is_proposal || resolves_tag && has_same_image {
                warnings.extend(options.apply(context, &mut write).await);
            }
            (related, after, write)
        }
        Change::Node(request) => {
            let view = context.read(false).await?;
            return Ok(vec![node::update_command(context, request, &view.state)?.1]);
        }
        Change::Remove(request) => {
            let view = context.read(false).await?;
            let id = context.find_service(&view.state, &request.service)?.id;
            let (at_ms, version) = (context.clock.now_ms(), request.version);
            return Ok(vec![Command::RemoveService { id, at_ms, version }]);
        }
        Change::RollBack(request) => {
            return Ok(vec![service::rollback_command(context, request).await?.1]);
        }
        Change::Steer(_) | Change::MoveVolume(_) if is_proposal => {
            return Err(ApiError::invalid_field(
                "changes",
                "steering an update and moving a volume cannot be proposed",
            ));
        }
        Change::Steer(request) => {
            return Ok(vec![service::steer_command(context, &request).await?.1]);
        }
        Change::MoveVolume(request) => {
            return Ok(volumes::move_commands(context, request).await?.1);
        }
    };
    let state = context.raft.view().state;
    if !is_proposal {
        return Ok(vec![related_objects::with_related_objects(&state, write, related).into()]);
    }
    let after = Some(dependencies_from_pb(after)?).filter(|after| !after.is_empty());
    if after.is_some() && !related.contents.is_empty() {
        return Err(ApiError::invalid_field("file_data", "cannot be queued; use `files` instead"));
    }
    Ok(vec![
        related_objects::admit(context, &state, ServiceWrite { after, ..write }, related)?.into(),
    ])
}

fn service_name(change: &Change) -> String {
    let spec = match change {
        Change::Create(create) => create.spec.as_ref(),
        Change::Update(update) => update.spec.as_ref(),
        _ => None,
    };
    spec.map(|spec| spec.name.clone()).unwrap_or_default()
}

/// Adds the name of the rejected service to the failure, unless the name is empty.
pub fn with_service_name(name: &str, failure: ApiError) -> ApiError {
    match name {
        "" => failure,
        _ => ApiError::new(failure.code, format!("service {name}: {}", failure.message)),
    }
}
