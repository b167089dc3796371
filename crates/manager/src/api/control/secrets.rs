//! Handlers for secrets and configs, which the protocol calls *files*.
//!
//! *Flow*: a secret is proposed here, and `model/src/apply/secrets.rs` stores its versions. `dispatch/secrets.rs` sends
//! it to the workers that need it, where `worker/src/secrets.rs` keeps it in memory and mounts it.

use std::collections::BTreeSet;

use crate::context::ManagerContext;
use cluster_model::command::NewContent;
use cluster_model::rights::Allowance;
use cluster_model::secrets::{FileContent, FileKind, FileReference, StoredFile};
use cluster_model::{Command, Service, State};
use cluster_pb::control::v1 as pb;
use cluster_wire::spec::file_kind_from_pb;
use cluster_wire::{ApiError, Code};

pub async fn list_files(
    context: &ManagerContext,
    request: pb::ListFilesRequest,
) -> Result<pb::ListFilesResponse, ApiError> {
    let requested_kind = parse_kind(request.kind)?;
    let view = context.read(request.stale).await?;
    let files = view.state.files().filter(|(kind, name, file)| {
        *kind == requested_kind
            && context
                .rights
                .sees_object(&file.labels, || Allowance::File(*kind, (*name).to_owned()))
    });
    let files = files.map(|(_, name, file)| file_to_pb(&view.state, name, file)).collect();
    Ok(pb::ListFilesResponse { files, index: view.applied_index })
}

pub async fn create_file(
    context: &ManagerContext,
    request: pb::CreateFileRequest,
) -> Result<pb::CreateFileResponse, ApiError> {
    let pb::CreateFileRequest { kind, name, labels, content, template } = request;
    let kind = parse_kind(kind)?;
    let command = Command::CreateFile {
        kind,
        name: name.clone(),
        labels,
        template,
        content: FileContent::new(content),
        at_ms: context.clock.now_ms(),
    };
    context.propose(command).await?;
    tracing::info!(name, "{} created", kind.name());
    Ok(pb::CreateFileResponse {})
}

pub async fn update_file(
    context: &ManagerContext,
    request: pb::UpdateFileRequest,
) -> Result<pb::UpdateFileResponse, ApiError> {
    let pb::UpdateFileRequest { kind, name, content, keep_services } = request;
    let (kind, content, roll) = (parse_kind(kind)?, FileContent::new(content), !keep_services);
    let at_ms = context.clock.now_ms();
    let command = Command::UpdateFile { kind, name: name.clone(), content, roll, at_ms };
    let (index, _) = context.propose(command).await?;
    let state = context.raft.view().state;
    let newest = state.file(kind, &name).map_or(0, StoredFile::newest_version);
    // A service for which this command started a rollout has the command's log index as its version.
    let services =
        state.file(kind, &name).into_iter().flat_map(|file| state.services_with_file(file.id));
    let rolling = services.filter(|service| service.version == index);
    let rolling = rolling.map(|service| service.spec.name.clone()).collect();
    let outdated =
        state.file(kind, &name).filter(|_| roll).map(|file| outdated_services(&state, file));
    tracing::info!(name, version = newest, "{} updated", kind.name());
    // `left` lists the services that remain on an older version of the file.
    Ok(pb::UpdateFileResponse { version: newest, rolling, left: outdated.unwrap_or_default() })
}

pub async fn label_file(
    context: &ManagerContext,
    request: pb::LabelFileRequest,
) -> Result<pb::LabelFileResponse, ApiError> {
    let pb::LabelFileRequest { kind, name, labels, content } = request;
    let kind = parse_kind(kind)?;
    let state = context.read(false).await?.state;
    let file = state.file(kind, &name).filter(|file| context.rights.covers_labels(&file.labels));
    let file = file.ok_or_else(|| ApiError::not_found(kind.name(), &name))?;
    let newest = file.contents.get(&file.newest_version());
    if content.map(FileContent::new).is_some_and(|content| Some(&content) != newest) {
        let message = format!("{} `{name}` has another content", kind.name());
        return Err(ApiError::new(Code::Immutable, message));
    }
    if file.labels != labels {
        let at_ms = context.clock.now_ms();
        context.propose(Command::LabelFile { kind, name: name.clone(), labels, at_ms }).await?;
        tracing::info!(name, "{} labelled", kind.name());
    }
    Ok(pb::LabelFileResponse {})
}

pub async fn remove_file(
    context: &ManagerContext,
    request: pb::RemoveFileRequest,
) -> Result<pb::RemoveFileResponse, ApiError> {
    let pb::RemoveFileRequest { kind, name, version, force } = request;
    let kind = parse_kind(kind)?;
    let command = match version {
        0 => Command::RemoveFile { kind, name: name.clone() },
        version => Command::RemoveVersion { kind, name: name.clone(), version, force },
    };
    context.propose(command).await?;
    tracing::info!(name, version, "{} removed", kind.name());
    Ok(pb::RemoveFileResponse {})
}

pub async fn read_config(
    context: &ManagerContext,
    request: pb::ReadConfigRequest,
) -> Result<pb::ReadConfigResponse, ApiError> {
    let pb::ReadConfigRequest { name, version } = request;
    let state = context.read(false).await?.state;
    let allowance = || Allowance::File(FileKind::Config, name.clone());
    let file = state
        .file(FileKind::Config, &name)
        .filter(|file| context.rights.sees_object(&file.labels, allowance));
    let content = file.and_then(|file| {
        let version = if version == 0 { file.newest_version() } else { version };
        file.contents.get(&version)
    });
    let content = content.ok_or_else(|| ApiError::not_found("config", &name))?;
    Ok(pb::ReadConfigResponse { content: content.expose().to_vec() })
}

/// Returns the services that follow the file's newest version but could not be updated to it.
fn outdated_services(state: &State, file: &StoredFile) -> Vec<String> {
    let is_behind = |file_use: &FileReference| {
        file_use.file == file.id && !file_use.pinned && file_use.version != file.newest_version()
    };
    let active_services = state
        .services_with_file(file.id)
        .filter(|service| !service.removed && service.parent.is_none());
    // Jobs get the newest version on their next run.
    let outdated = active_services
        .filter(|service| !service.spec.mode.is_job())
        .filter(|service| service.spec.task.container.options.files.iter().any(is_behind));
    outdated.map(|service| service.spec.name.clone()).collect()
}

/// Decodes the new file contents that accompany a service update.
pub fn contents_from_pb(data: Vec<pb::FileData>) -> Result<Vec<NewContent>, ApiError> {
    let decode = |data: pb::FileData| {
        let pb::FileData { kind, name, content } = data;
        Ok(NewContent { kind: parse_kind(kind)?, name, content: FileContent::new(content) })
    };
    data.into_iter().map(decode).collect()
}

pub fn parse_kind(kind: i32) -> Result<FileKind, ApiError> {
    let unknown = || ApiError::invalid_field("kind", "use secret or config");
    file_kind_from_pb(kind).ok_or_else(unknown)
}

fn file_to_pb(state: &State, name: &str, file: &StoredFile) -> pb::StoredFile {
    let users_in_service = |service: &Service| {
        let references = service.spec.task.container.options.files.iter();
        // List each version once, even if it is used both as a file and as a variable.
        let keys =
            references.filter(|file_use| file_use.file == file.id).map(FileReference::content_key);
        let keys: BTreeSet<_> = keys.collect();
        let user = |(_, version)| pb::FileUser { service: service.spec.name.clone(), version };
        keys.into_iter().map(user).collect::<Vec<_>>()
    };
    pb::StoredFile {
        name: name.to_owned(),
        labels: file.labels.clone(),
        template: file.template,
        id: file.id,
        created_at_ms: file.created_at_ms,
        updated_at_ms: file.updated_at_ms,
        versions: file.contents.keys().copied().collect(),
        users: state
            .services_with_file(file.id)
            .filter(|service| !service.removed)
            .flat_map(users_in_service)
            .collect(),
    }
}
