//! Volume endpoints. Each volume appears as one volume of Docker's `local` driver, regardless of the number and
//! location of its parts (node-local instances).

use std::collections::BTreeMap;

use cluster_pb::control::v1::Volume;
use http::StatusCode;
use serde_json::{Value, json};

use crate::access::{AccessScope, CallerRights};
use crate::context::RequestContext;
use crate::error::DockerError;
use crate::reply::{self, Reply};
use crate::route::routes;
use crate::time::format_time;

routes! {
    GET "/volumes" Discover => list;
    GET "/volumes/{}" Discover => inspect;
    DELETE "/volumes/{}" Manage => remove;
}

const DRIVER: &str = "local";

fn labels(volume: &Volume) -> &BTreeMap<String, String> {
    volume.spec.as_ref().map_or(const { &BTreeMap::new() }, |spec| &spec.labels)
}

/// Returns a placeholder path, because the data is on the workers. Scripts append `/*` to this path, so an empty path
/// would make them operate on `/*`. A path below `/dev/null` can never exist.
pub fn mountpoint(name: &str) -> String {
    format!("/dev/null/volumes/{name}")
}

fn to_json(volume: &Volume, rights: &CallerRights) -> Value {
    let mut options = volume.spec.as_ref().map(|spec| spec.options.clone()).unwrap_or_default();
    // The options and the address of a network share can contain its password.
    let sensitive = options
        .iter_mut()
        .filter(|(key, _)| *key != "type" && rights.scope == AccessScope::Discover);
    sensitive.for_each(|(_, value)| *value = "***".to_owned());
    let nodes_by_part: BTreeMap<_, _> =
        volume.parts.iter().map(|part| (&part.name, &part.node)).collect();
    json!({
        "Name": volume.name,
        "Driver": DRIVER,
        "Scope": "local",
        "Mountpoint": mountpoint(&volume.name),
        "CreatedAt": format_time(volume.created_at_ms),
        "Labels": labels(volume),
        "Options": options,
        "Status": { "Nodes": nodes_by_part },
    })
}

/// Renders a volume with the disk usage that its workers have reported. A size of -1 means unknown.
pub fn to_json_with_usage(volume: &Volume, rights: &CallerRights) -> Value {
    let bytes: Option<u64> = volume.parts.iter().map(|part| part.used_bytes).sum();
    let size = bytes.and_then(|bytes| i64::try_from(bytes).ok()).unwrap_or(-1);
    let mut rendered = to_json(volume, rights);
    rendered["UsageData"] = json!({ "Size": size, "RefCount": volume.services.len() });
    rendered
}

async fn list(ctx: RequestContext) -> Result<Reply, DockerError> {
    let filters = ctx.filters(&["dangling", "driver", "label", "name"])?;
    let want_dangling = filters.bool_value("dangling")?;
    let volumes = ctx.engine.list_cache.volumes().await?;
    let volumes = volumes.iter().filter(|volume| {
        filters.matches_substring("name", &volume.name)
            && filters.matches_exact("driver", DRIVER)
            && filters.matches_labels("label", labels(volume))
            && want_dangling.is_none_or(|expected| expected == volume.services.is_empty())
    });
    let volumes: Value = volumes.map(|volume| to_json(volume, &ctx.rights)).collect();
    Ok(reply::ok(json!({ "Volumes": volumes, "Warnings": [] })))
}

async fn inspect(ctx: RequestContext) -> Result<Reply, DockerError> {
    let volumes = ctx.engine.list_cache.volumes().await?;
    let volume = volumes.iter().find(|volume| volume.name == ctx.name).ok_or_else(|| {
        DockerError::new(StatusCode::NOT_FOUND, format!("get {}: no such volume", ctx.name))
    })?;
    Ok(reply::ok(to_json(volume, &ctx.rights)))
}

/// Never removes a volume. A missing volume is reported as in Docker, so that cleanup scripts continue.
async fn remove(ctx: RequestContext) -> Result<Reply, DockerError> {
    let is_forced = ctx.is_flag_set("force");
    match inspect(ctx).await {
        Ok(_) => Err(crate::unsupported::volume_removal_error()),
        Err(error) if is_forced && error.status == StatusCode::NOT_FOUND => {
            Ok(reply::empty(StatusCode::NO_CONTENT))
        }
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use cluster_pb::types::v1::VolumeSpec;

    use super::*;

    #[test]
    fn discover_scope_masks_mount_options() {
        let options = [("o".to_owned(), "password=1".to_owned())].into();
        let spec = Some(VolumeSpec { options, ..Default::default() });
        let volume = Volume { spec, ..Default::default() };
        let option_for = |scope| {
            to_json(&volume, &CallerRights { scope, ..CallerRights::UNRESTRICTED })["Options"]["o"]
                .take()
        };
        assert_eq!(
            [AccessScope::Discover, AccessScope::View].map(option_for),
            ["***", "password=1"]
        );
    }

    #[test]
    fn mountpoint_is_absolute_and_does_not_exist() {
        let rendered = to_json(
            &Volume { name: "data".into(), ..Default::default() },
            &CallerRights::UNRESTRICTED,
        );
        let path = std::path::Path::new(rendered["Mountpoint"].as_str().unwrap());
        assert!(path.is_absolute() && !path.exists(), "{path:?}");
    }
}
