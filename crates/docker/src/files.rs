//! Secret and config endpoints. The cluster API calls both kinds of object "files". Docker's secrets and configs are
//! immutable; ours are versioned, and clients see the latest version.

mod private;

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cluster_pb::control::v1 as pb;
use cluster_pb::types::v1::FileKind::{self, Config, Secret};
use cluster_wire::Code;
use futures::{StreamExt, TryStreamExt};
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::access::AccessScope;
use crate::context::RequestContext;
use crate::error::DockerError;
use crate::ids;
use crate::reply::{self, Reply};
use crate::route::routes;
use crate::time::format_time;

routes! {
    GET "/secrets" View => |ctx| list(Secret, ctx);
    GET "/secrets/{}" View => |ctx| inspect(Secret, ctx);
    POST "/secrets/create" Manage => |ctx| create(Secret, ctx);
    POST "/secrets/{}/update" Manage => |ctx| update(Secret, ctx);
    DELETE "/secrets/{}" Manage => |ctx| remove(Secret, ctx);
    GET "/configs" View => |ctx| list(Config, ctx);
    GET "/configs/{}" View => |ctx| inspect(Config, ctx);
    POST "/configs/create" Manage => |ctx| create(Config, ctx);
    POST "/configs/{}/update" Manage => |ctx| update(Config, ctx);
    DELETE "/configs/{}" Manage => |ctx| remove(Config, ctx);
}

const MAX_CONCURRENT_READS: usize = 4;
const TEMPLATE_DRIVER: &str = "golang";

/// Request body for a secret or config. It does not implement `Debug`, because it may hold a secret.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct FileSpec {
    name: String,
    labels: BTreeMap<String, String>,
    data: Option<String>,
    driver: DriverRef,
    templating: DriverRef,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct DriverRef {
    name: String,
}

impl FileSpec {
    fn content(&self) -> Result<Option<Vec<u8>>, DockerError> {
        // Go's decoder ignores the line breaks that the `base64` command writes.
        let decoded =
            self.data.as_ref().map(|data| STANDARD.decode(data.replace(['\r', '\n'], "")));
        decoded.transpose().map_err(|_| DockerError::invalid("field Data: encode it as base64"))
    }
}

fn kind_name(kind: FileKind) -> &'static str {
    if kind == Secret { "secret" } else { "config" }
}

/// Returns the value for Docker's `Version.Index`. A file's own version counts only changes of its content, so the time
/// of the last change is used.
fn version_index(file: &pb::StoredFile) -> u64 {
    file.updated_at_ms
}

async fn find(
    kind: FileKind,
    ctx: &RequestContext,
    query: &str,
) -> Result<pb::StoredFile, DockerError> {
    let files = ctx.engine.list_cache.files(kind).await?;
    let candidates = files.iter().map(|file| (ids::file_id(kind, file.id), &file.name, file));
    crate::find::find(kind_name(kind), query, candidates).cloned()
}

/// Whether the caller may read the content of this config.
async fn may_read(ctx: &RequestContext, config: &pb::StoredFile) -> Result<bool, DockerError> {
    if ctx.rights.scope == AccessScope::Manage {
        return Ok(true);
    }
    let objects = ctx.objects().await?;
    Ok(!private::is_private(config, &objects))
}

/// Renders a secret or config as Docker's JSON. Returns `None` if a config was removed after it was listed.
async fn to_json(
    kind: FileKind,
    ctx: &RequestContext,
    file: pb::StoredFile,
) -> Result<Option<Value>, DockerError> {
    let mut data = None;
    if kind == Config && may_read(ctx, &file).await? {
        let request = pb::ReadConfigRequest { name: file.name.clone(), version: 0 };
        match ctx.control.read_config(request).await {
            Err(failure) if failure.code == Code::NotFound => return Ok(None),
            Err(failure) if failure.code == Code::NotPermitted => {}
            response => data = Some(STANDARD.encode(response?.content)),
        }
    }
    Ok(Some(json!({
        "ID": ids::file_id(kind, file.id),
        "Version": { "Index": version_index(&file) },
        "CreatedAt": format_time(file.created_at_ms),
        "UpdatedAt": format_time(file.updated_at_ms),
        "Spec": {
            "Name": file.name,
            "Labels": file.labels,
            "Data": data,
            "Templating": file.template.then(|| json!({ "Name": TEMPLATE_DRIVER })),
        },
    })))
}

async fn list(kind: FileKind, ctx: RequestContext) -> Result<Reply, DockerError> {
    let filters = ctx.filters(&["id", "label", "name", "names"])?;
    let mut files = Vec::clone(&*ctx.engine.list_cache.files(kind).await?);
    files.retain(|file| {
        filters.matches_prefix("id", &ids::file_id(kind, file.id))
            && filters.matches_prefix("name", &file.name)
            && filters.matches_exact("names", &file.name)
            && filters.matches_labels("label", &file.labels)
    });
    let rendered = futures::stream::iter(files).map(|file| to_json(kind, &ctx, file));
    let rendered: Vec<Option<Value>> =
        rendered.buffered(MAX_CONCURRENT_READS).try_collect().await?;
    Ok(reply::list(rendered.into_iter().flatten()))
}

async fn inspect(kind: FileKind, ctx: RequestContext) -> Result<Reply, DockerError> {
    let rendered = to_json(kind, &ctx, find(kind, &ctx, &ctx.name).await?).await?;
    rendered.map(reply::ok).ok_or_else(|| DockerError::not_found(kind_name(kind), &ctx.name))
}

async fn create(kind: FileKind, mut ctx: RequestContext) -> Result<Reply, DockerError> {
    let spec: FileSpec = ctx.body().await?;
    if !spec.driver.name.is_empty() {
        return Err(DockerError::invalid(
            "field Driver: there are no plugins; send the content as Data",
        ));
    }
    if !["", TEMPLATE_DRIVER].contains(&spec.templating.name.as_str()) {
        return Err(DockerError::invalid(format!("field Templating.Name: use {TEMPLATE_DRIVER}")));
    }
    let content = spec.content()?.filter(|content| !content.is_empty());
    let content =
        content.ok_or_else(|| DockerError::invalid("field Data: give at least one byte"))?;
    let (name, template) = (spec.name, spec.templating.name == TEMPLATE_DRIVER);
    let request = pb::CreateFileRequest {
        kind: kind.into(),
        name: name.clone(),
        labels: spec.labels,
        content,
        template,
    };
    let created = ctx.control.create_file(request).await;
    ctx.engine.list_cache.invalidate().await;
    created?;
    let files = ctx.engine.list_cache.files(kind).await?;
    let file = files.iter().find(|file| file.name == name);
    let file = file.ok_or_else(|| DockerError::not_found(kind_name(kind), &name))?;
    Ok(reply::created(json!({ "ID": ids::file_id(kind, file.id) })))
}

/// Updates only the labels. `docker stack deploy` resends the content every time, and relies on an error if it differs.
async fn update(kind: FileKind, mut ctx: RequestContext) -> Result<Reply, DockerError> {
    let (expected_version, spec): (u64, FileSpec) = (ctx.object_version()?, ctx.body().await?);
    ctx.engine.list_cache.invalidate().await;
    let file = find(kind, &ctx, &ctx.name).await?;
    if expected_version != version_index(&file) {
        return Err(DockerError::out_of_sequence());
    }
    let immutable_error = DockerError::invalid(format!(
        "only updates to Labels are allowed; store a new content with `clusterctl {} update {}`",
        kind_name(kind),
        file.name
    ));
    if spec.name != file.name {
        return Err(immutable_error);
    }
    let (content, labels) = (spec.content()?, spec.labels);
    let request = pb::LabelFileRequest { kind: kind.into(), name: file.name, labels, content };
    let result = ctx.control.label_file(request).await;
    ctx.engine.list_cache.invalidate().await;
    match result {
        Ok(_) => Ok(reply::empty(StatusCode::OK)),
        Err(failure) if failure.code == Code::Immutable => Err(immutable_error),
        Err(failure) => Err(failure.into()),
    }
}

async fn remove(kind: FileKind, ctx: RequestContext) -> Result<Reply, DockerError> {
    ctx.engine.list_cache.invalidate().await;
    let name = find(kind, &ctx, &ctx.name).await?.name;
    let request = pb::RemoveFileRequest { kind: kind.into(), name, ..Default::default() };
    let removed = ctx.control.remove_file(request).await;
    ctx.engine.list_cache.invalidate().await;
    removed?;
    Ok(reply::empty(StatusCode::NO_CONTENT))
}
