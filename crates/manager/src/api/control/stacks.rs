//! Handlers for the deploys of a stack, their Compose files, and the isolation that a stack requires.

use std::collections::BTreeSet;

use cluster_client::describe::settings::changed_settings;
use cluster_model::secrets::FileContent;
use cluster_model::service::RolloutKind;
use cluster_model::stack::{
    DeployedService, RequiredIsolation, SOURCE_BYTES_MAX, SOURCE_FILES_MAX, SourceFile,
    StackChange, StackDeploy, StackSource,
};
use cluster_model::{ClusterVersion, Command, ServiceSpec, State, validate};
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::get_stack_response::Drift;
use cluster_wire::{ApiError, Code};

use crate::context::ManagerContext;

const PROFILES_MAX: usize = 100;
/// The length of a SHA-256 object name.
const COMMIT_DIGITS_MAX: usize = 64;

pub async fn get_stack(
    context: &ManagerContext,
    request: pb::GetStackRequest,
) -> Result<pb::GetStackResponse, ApiError> {
    let view = context.read(request.stale).await?;
    let (state, stack) = (&view.state, &request.stack);
    let mut response = pb::GetStackResponse { index: view.applied_index, ..Default::default() };
    if !context.rights.covers_stack_or_branch(state, stack) {
        return Ok(response);
    }
    response.isolation = state.required_isolation(stack).map(isolation_to_pb);
    if let Some(history) = state.deploy_history(stack) {
        response.deploys =
            history.deploys.iter().rev().map(|deploy| deploy_to_pb(deploy, false)).collect();
        response.drift = history
            .services
            .iter()
            .filter_map(|(name, deployed)| drift(state, name, deployed))
            .collect();
    }
    Ok(response)
}

fn drift(state: &State, name: &str, deployed: &DeployedService) -> Option<Drift> {
    let drift = Drift { service: name.to_owned(), ..Default::default() };
    let service = state.service_named(name).and_then(|id| state.service(id));
    let Some(service) = service.filter(|service| !service.removed) else {
        // The jobs of `clusterctl run` are removed routinely.
        return (deployed.version > 0 && !deployed.spec.mode.is_job())
            .then_some(Drift { removed: true, ..drift });
    };
    let routing = service.routing();
    // A service without a newer version still waits for its queued change, or that change was abandoned.
    if service.version <= deployed.version
        || service.spec == deployed.spec && routing == deployed.routing
    {
        return None;
    }
    // Only an automatic rollback leaves no previous revision.
    let rollback = service
        .rollout
        .as_ref()
        .filter(|rollout| rollout.kind == RolloutKind::Rollback && service.previous.is_none());
    let failed_task = rollback.and_then(|rollout| service.task_spec(rollout.from));
    let rolled_back = failed_task.is_some_and(|task| **task == deployed.spec.task);
    let mut expected = ServiceSpec::clone(&deployed.spec);
    if rolled_back {
        expected.task = service.spec.task.clone();
    }
    let fields =
        Vec::from_iter(changed_settings((&expected, &deployed.routing), (&service.spec, &routing)));
    (rolled_back || !fields.is_empty()).then_some(Drift { fields, rolled_back, ..drift })
}

pub async fn read_stack_source(
    context: &ManagerContext,
    request: pb::ReadStackSourceRequest,
) -> Result<pb::ReadStackSourceResponse, ApiError> {
    let (state, stack) = (context.read(request.stale).await?.state, &request.stack);
    let history = match state.deploy_history(stack) {
        Some(_) if !context.rights.covers_stack_or_branch(&state, stack) => {
            context.record_hidden("stack", stack);
            None
        }
        history => history,
    };
    let deploys = history.map_or(&[][..], |history| &history.deploys);
    let is_requested = |deploy: &&StackDeploy| [0, deploy.number].contains(&request.deploy);
    let deploy = deploys.iter().rfind(is_requested).ok_or_else(|| {
        let message = match deploys.first().zip(deploys.last()) {
            Some((first, last)) => format!(
                "deploy {} of stack {stack} is not kept; its deploys are {} to {}",
                request.deploy, first.number, last.number
            ),
            None => format!(
                "no deploy of a stack `{}` is stored",
                stack.escape_debug().take(80).collect::<String>()
            ),
        };
        ApiError::new(Code::NotFound, message)
    })?;
    Ok(pb::ReadStackSourceResponse { deploy: Some(deploy_to_pb(deploy, true)) })
}

pub async fn record_deploy(
    context: &ManagerContext,
    request: pb::RecordDeployRequest,
) -> Result<pb::RecordDeployResponse, ApiError> {
    if let Some(source) = admit_source(context, request.source.unwrap_or_default())? {
        let state = context.raft.view().state;
        let unsent =
            request.unsent_services.into_iter().filter(|name| state.service_named(name).is_some());
        propose_deploy(context, source, "", unsent.collect()).await?;
    }
    Ok(pb::RecordDeployResponse {})
}

pub(super) async fn propose_deploy(
    context: &ManagerContext,
    source: StackSource,
    proposed_by: &str,
    unsent_services: BTreeSet<String>,
) -> Result<(), ApiError> {
    let change =
        StackChange::RecordDeploy { source, proposed_by: proposed_by.to_owned(), unsent_services };
    context.propose(Command::ChangeStack(Box::new(change))).await.map(drop)
}

/// Decodes and validates the files. Returns `None` during an upgrade, in which a deploy must not lock out older managers.
pub(super) fn admit_source(
    context: &ManagerContext,
    source: pb::StackSource,
) -> Result<Option<StackSource>, ApiError> {
    let pb::StackSource { stack, files, profiles, git_commit, has_uncommitted_changes } = source;
    validate::name("source.stack", &stack)?;
    if git_commit.len() > COMMIT_DIGITS_MAX || !git_commit.chars().all(|c| c.is_ascii_hexdigit()) {
        return Err(ApiError::invalid_field("source.git_commit", "write it in hexadecimal digits"));
    }
    let mut names = files.iter().map(|file| &file.name).chain(&profiles);
    if names.any(|name| name.is_empty() || name.contains(char::is_control)) {
        let problem = "the name of a file or profile is empty, or has a control character";
        return Err(ApiError::invalid_field("source", problem));
    }
    let to_file = |file: pb::stack_source::File| SourceFile {
        name: file.name,
        content: FileContent::new(file.text.into_bytes()),
        is_included: file.included,
    };
    let files: Vec<_> = files.into_iter().map(to_file).collect();
    let source = StackSource { stack, files, profiles, git_commit, has_uncommitted_changes };
    if source.size_bytes() > SOURCE_BYTES_MAX
        || source.files.len() > SOURCE_FILES_MAX
        || source.profiles.len() > PROFILES_MAX
    {
        let kib = SOURCE_BYTES_MAX >> 10;
        let problem =
            format!("has at most {SOURCE_FILES_MAX} files, {PROFILES_MAX} profiles and {kib} KiB");
        return Err(ApiError::invalid_field("source", problem));
    }
    Ok((context.raft.view().state.version() >= ClusterVersion::V0_5).then_some(source))
}

pub async fn require_isolation(
    context: &ManagerContext,
    request: pb::RequireIsolationRequest,
) -> Result<pb::RequireIsolationResponse, ApiError> {
    let pb::RequireIsolationRequest { stack, runtime, user_namespace } = request;
    let state = context.read(false).await?.state;
    let old = state.required_isolation(&stack).cloned().unwrap_or_default();
    let isolation = RequiredIsolation {
        runtime: runtime.or(old.runtime).filter(|runtime| !runtime.is_empty()),
        user_namespace: user_namespace.unwrap_or(old.user_namespace),
    };
    let response = pb::RequireIsolationResponse { isolation: Some(isolation_to_pb(&isolation)) };
    let change = StackChange::RequireIsolation { stack, isolation };
    context.propose(Command::ChangeStack(Box::new(change))).await?;
    Ok(response)
}

fn isolation_to_pb(isolation: &RequiredIsolation) -> pb::RequiredIsolation {
    pb::RequiredIsolation {
        runtime: isolation.runtime.clone().unwrap_or_default(),
        user_namespace: isolation.user_namespace,
    }
}

fn deploy_to_pb(deploy: &StackDeploy, with_text: bool) -> pb::StackDeploy {
    let StackSource { stack, files, profiles, git_commit, has_uncommitted_changes } =
        deploy.source.clone();
    let to_pb = |file: SourceFile| pb::stack_source::File {
        name: file.name,
        text: String::from_utf8_lossy(if with_text { file.content.expose() } else { &[] })
            .into_owned(),
        included: file.is_included,
    };
    let files = files.into_iter().map(to_pb).collect();
    pb::StackDeploy {
        number: deploy.number,
        at_ms: deploy.at_ms,
        user: deploy.user.clone(),
        proposed_by: deploy.proposed_by.clone(),
        source: Some(pb::StackSource {
            stack,
            files,
            profiles,
            git_commit,
            has_uncommitted_changes,
        }),
    }
}
