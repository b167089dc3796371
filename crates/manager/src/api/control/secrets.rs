//! Secrets and configs.
//!
//! The path of a secret: it is proposed here, and `model/src/apply/secrets.rs` stores its versions; the protocol calls
//! secrets and configs *files*. `dispatch/secrets.rs` sends it to the workers that need it, where
//! `worker/src/secrets.rs` keeps it in memory and mounts it.

use std::collections::BTreeSet;

use crate::context::Context;
use cluster_model::command::NewContent;
use cluster_model::secrets::{Content, FileKind, FileUse, StoredFile};
use cluster_model::{Command, Service, State};
use cluster_pb::control::v1 as pb;
use cluster_wire::spec::file_kind_from_pb;
use cluster_wire::{Code, Failure};

pub async fn list_files(
    context: &Context,
    request: pb::ListFilesRequest,
) -> Result<pb::ListFilesResponse, Failure> {
    let wanted = kind_of(request.kind)?;
    let view = context.read(request.stale).await?;
    let files = view.state.files().filter(|(kind, ..)| *kind == wanted);
    let files = files.map(|(_, name, file)| shown(&view.state, name, file)).collect();
    Ok(pb::ListFilesResponse { files, index: view.applied_index })
}

pub async fn create_file(
    context: &Context,
    request: pb::CreateFileRequest,
) -> Result<pb::CreateFileResponse, Failure> {
    let pb::CreateFileRequest { kind, name, labels, content, template } = request;
    let kind = kind_of(kind)?;
    let command = Command::CreateFile {
        kind,
        name: name.clone(),
        labels,
        template,
        content: Content::new(content),
        at_ms: context.clock.now_ms(),
    };
    context.propose(command).await?;
    tracing::info!(name, "{} created", kind.name());
    Ok(pb::CreateFileResponse {})
}

pub async fn update_file(
    context: &Context,
    request: pb::UpdateFileRequest,
) -> Result<pb::UpdateFileResponse, Failure> {
    let pb::UpdateFileRequest { kind, name, content, keep_services } = request;
    let (kind, content, roll) = (kind_of(kind)?, Content::new(content), !keep_services);
    let at_ms = context.clock.now_ms();
    let command = Command::UpdateFile { kind, name: name.clone(), content, roll, at_ms };
    let (index, _) = context.propose(command).await?;
    let state = context.raft.view().state;
    let newest = state.file(kind, &name).map_or(0, StoredFile::newest);
    // Written by the very command.
    let users =
        state.file(kind, &name).into_iter().flat_map(|file| state.services_with_file(file.id));
    let rolling = users.filter(|service| service.version == index);
    let rolling = rolling.map(|service| service.spec.name.clone()).collect();
    let left = state.file(kind, &name).filter(|_| roll).map(|file| left(&state, file));
    tracing::info!(name, version = newest, "{} updated", kind.name());
    Ok(pb::UpdateFileResponse { version: newest, rolling, left: left.unwrap_or_default() })
}

pub async fn label_file(
    context: &Context,
    request: pb::LabelFileRequest,
) -> Result<pb::LabelFileResponse, Failure> {
    let pb::LabelFileRequest { kind, name, labels, content } = request;
    let kind = kind_of(kind)?;
    let state = context.read(false).await?.state;
    let file = state.file(kind, &name).ok_or_else(|| Failure::not_found(kind.name(), &name))?;
    let newest = file.contents.get(&file.newest());
    if content.map(Content::new).is_some_and(|content| Some(&content) != newest) {
        let message = format!("{} `{name}` has another content", kind.name());
        return Err(Failure::new(Code::Immutable, message));
    }
    if file.labels != labels {
        let at_ms = context.clock.now_ms();
        context.propose(Command::LabelFile { kind, name: name.clone(), labels, at_ms }).await?;
        tracing::info!(name, "{} labelled", kind.name());
    }
    Ok(pb::LabelFileResponse {})
}

pub async fn remove_file(
    context: &Context,
    request: pb::RemoveFileRequest,
) -> Result<pb::RemoveFileResponse, Failure> {
    let pb::RemoveFileRequest { kind, name, version, force } = request;
    let kind = kind_of(kind)?;
    let command = match version {
        0 => Command::RemoveFile { kind, name: name.clone() },
        version => Command::RemoveVersion { kind, name: name.clone(), version, force },
    };
    context.propose(command).await?;
    tracing::info!(name, version, "{} removed", kind.name());
    Ok(pb::RemoveFileResponse {})
}

pub async fn read_config(
    context: &Context,
    request: pb::ReadConfigRequest,
) -> Result<pb::ReadConfigResponse, Failure> {
    let pb::ReadConfigRequest { name, version } = request;
    let state = context.read(false).await?.state;
    let file = state.file(FileKind::Config, &name);
    let content = file.and_then(|file| {
        let version = if version == 0 { file.newest() } else { version };
        file.contents.get(&version)
    });
    let content = content.ok_or_else(|| Failure::not_found("config", &name))?;
    Ok(pb::ReadConfigResponse { content: content.expose().to_vec() })
}

/// Services that would have the newest version if they could.
fn left(state: &State, file: &StoredFile) -> Vec<String> {
    let is_behind =
        |using: &FileUse| using.file == file.id && !using.pinned && using.version != file.newest();
    let running = state
        .services_with_file(file.id)
        .filter(|service| !service.removed && service.parent.is_none());
    // Jobs have it at their next run.
    let left = running
        .filter(|service| !service.spec.mode.is_job())
        .filter(|service| service.spec.task.container.options.files.iter().any(is_behind));
    left.map(|service| service.spec.name.clone()).collect()
}

/// New versions that come with an update of a service.
pub fn contents(data: Vec<pb::FileData>) -> Result<Vec<NewContent>, Failure> {
    let content = |data: pb::FileData| {
        let pb::FileData { kind, name, content } = data;
        Ok(NewContent { kind: kind_of(kind)?, name, content: Content::new(content) })
    };
    data.into_iter().map(content).collect()
}

fn kind_of(kind: i32) -> Result<FileKind, Failure> {
    let unknown = || Failure::invalid_field("kind", "use secret or config");
    file_kind_from_pb(kind).ok_or_else(unknown)
}

fn shown(state: &State, name: &str, file: &StoredFile) -> pb::StoredFile {
    let used_by = |service: &Service| {
        let used = service.spec.task.container.options.files.iter();
        // Once, also where it is a file and a variable.
        let keys = used.filter(|using| using.file == file.id).map(FileUse::key);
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
            .flat_map(used_by)
            .collect(),
    }
}
