//! Secrets and configs. Docker's have one content for ever; of ours it sees the newest version.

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

use crate::access::Scope;
use crate::call::Call;
use crate::error::Error;
use crate::ids;
use crate::reply::{self, Reply};
use crate::route::routes;
use crate::time::moment;

routes! {
    GET "/secrets" View => |call| list(Secret, call);
    GET "/secrets/{}" View => |call| inspect(Secret, call);
    POST "/secrets/create" Manage => |call| create(Secret, call);
    POST "/secrets/{}/update" Manage => |call| update(Secret, call);
    DELETE "/secrets/{}" Manage => |call| remove(Secret, call);
    GET "/configs" View => |call| list(Config, call);
    GET "/configs/{}" View => |call| inspect(Config, call);
    POST "/configs/create" Manage => |call| create(Config, call);
    POST "/configs/{}/update" Manage => |call| update(Config, call);
    DELETE "/configs/{}" Manage => |call| remove(Config, call);
}

const READS_AT_ONCE: usize = 4;
const TEMPLATING: &str = "golang";

/// Without `Debug`: it holds a secret.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Spec {
    name: String,
    labels: BTreeMap<String, String>,
    data: Option<String>,
    driver: Driver,
    templating: Driver,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Driver {
    name: String,
}

impl Spec {
    fn content(&self) -> Result<Option<Vec<u8>>, Error> {
        // Go skips the line breaks that the program `base64` writes.
        let decoded =
            self.data.as_ref().map(|data| STANDARD.decode(data.replace(['\r', '\n'], "")));
        decoded.transpose().map_err(|_| Error::invalid("field Data: encode it as base64"))
    }
}

fn word(kind: FileKind) -> &'static str {
    if kind == Secret { "secret" } else { "config" }
}

/// Files have no version as objects; the time of their last change serves.
fn version(file: &pb::StoredFile) -> u64 {
    file.updated_at_ms
}

async fn find(kind: FileKind, call: &Call, wanted: &str) -> Result<pb::StoredFile, Error> {
    let files = call.engine.lists.files(kind).await?;
    let candidates = files.iter().map(|file| (ids::file(kind, file.id), &file.name, file));
    crate::find::find(word(kind), wanted, candidates).cloned()
}

/// Whether the caller may read the content of this config.
async fn may_read(call: &Call, config: &pb::StoredFile) -> Result<bool, Error> {
    if call.rights.scope == Scope::Manage {
        return Ok(true);
    }
    let objects = call.objects().await?;
    Ok(!private::is_private(config, &objects))
}

/// None: it was removed since it was listed.
async fn shown(kind: FileKind, call: &Call, file: pb::StoredFile) -> Result<Option<Value>, Error> {
    let mut data = None;
    if kind == Config && may_read(call, &file).await? {
        let request = pb::ReadConfigRequest { name: file.name.clone(), version: 0 };
        match call.control.read_config(request).await {
            Err(failure) if failure.code == Code::NotFound => return Ok(None),
            read => data = Some(STANDARD.encode(read?.content)),
        }
    }
    Ok(Some(json!({
        "ID": ids::file(kind, file.id),
        "Version": { "Index": version(&file) },
        "CreatedAt": moment(file.created_at_ms),
        "UpdatedAt": moment(file.updated_at_ms),
        "Spec": {
            "Name": file.name,
            "Labels": file.labels,
            "Data": data,
            "Templating": file.template.then(|| json!({ "Name": TEMPLATING })),
        },
    })))
}

async fn list(kind: FileKind, call: Call) -> Result<Reply, Error> {
    let filters = call.filters(&["id", "label", "name", "names"])?;
    let mut files = Vec::clone(&*call.engine.lists.files(kind).await?);
    files.retain(|file| {
        filters.admit_prefix("id", &ids::file(kind, file.id))
            && filters.admit_prefix("name", &file.name)
            && filters.admit_equal("names", &file.name)
            && filters.admit_labels("label", &file.labels)
    });
    let all = futures::stream::iter(files).map(|file| shown(kind, &call, file));
    let all: Vec<Option<Value>> = all.buffered(READS_AT_ONCE).try_collect().await?;
    Ok(reply::list(all.into_iter().flatten()))
}

async fn inspect(kind: FileKind, call: Call) -> Result<Reply, Error> {
    let shown = shown(kind, &call, find(kind, &call, &call.name).await?).await?;
    shown.map(reply::ok).ok_or_else(|| Error::not_found(word(kind), &call.name))
}

async fn create(kind: FileKind, mut call: Call) -> Result<Reply, Error> {
    let spec: Spec = call.body().await?;
    if !spec.driver.name.is_empty() {
        return Err(Error::invalid("field Driver: there are no plugins; send the content as Data"));
    }
    if !["", TEMPLATING].contains(&spec.templating.name.as_str()) {
        return Err(Error::invalid(format!("field Templating.Name: use {TEMPLATING}")));
    }
    let content = spec.content()?.filter(|content| !content.is_empty());
    let content = content.ok_or_else(|| Error::invalid("field Data: give at least one byte"))?;
    let (name, template) = (spec.name, spec.templating.name == TEMPLATING);
    let request = pb::CreateFileRequest {
        kind: kind.into(),
        name: name.clone(),
        labels: spec.labels,
        content,
        template,
    };
    let created = call.control.create_file(request).await;
    call.engine.lists.forget().await;
    created?;
    let files = call.engine.lists.files(kind).await?;
    let file = files.iter().find(|file| file.name == name);
    let file = file.ok_or_else(|| Error::not_found(word(kind), &name))?;
    Ok(reply::created(json!({ "ID": ids::file(kind, file.id) })))
}

/// `docker stack deploy` sends the content again each time, and relies on the refusal of another one.
async fn update(kind: FileKind, mut call: Call) -> Result<Reply, Error> {
    let (read, spec): (u64, Spec) = (call.read_version()?, call.body().await?);
    call.engine.lists.forget().await;
    let file = find(kind, &call, &call.name).await?;
    if read != version(&file) {
        return Err(Error::out_of_sequence());
    }
    let only_labels = Error::invalid(format!(
        "only updates to Labels are allowed; store a new content with `clusterctl {} update {}`",
        word(kind),
        file.name
    ));
    if spec.name != file.name {
        return Err(only_labels);
    }
    let (content, labels) = (spec.content()?, spec.labels);
    let request = pb::LabelFileRequest { kind: kind.into(), name: file.name, labels, content };
    let labelled = call.control.label_file(request).await;
    call.engine.lists.forget().await;
    match labelled {
        Ok(_) => Ok(reply::empty(StatusCode::OK)),
        Err(failure) if failure.code == Code::Immutable => Err(only_labels),
        Err(failure) => Err(failure.into()),
    }
}

async fn remove(kind: FileKind, call: Call) -> Result<Reply, Error> {
    call.engine.lists.forget().await;
    let name = find(kind, &call, &call.name).await?.name;
    let request = pb::RemoveFileRequest { kind: kind.into(), name, ..Default::default() };
    let removed = call.control.remove_file(request).await;
    call.engine.lists.forget().await;
    removed?;
    Ok(reply::empty(StatusCode::NO_CONTENT))
}
