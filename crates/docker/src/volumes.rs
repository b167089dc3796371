//! Volumes. Each is one of Docker's `local` driver, however many parts it has and wherever they are.

use std::collections::BTreeMap;

use cluster_pb::control::v1::Volume;
use http::StatusCode;
use serde_json::{Value, json};

use crate::access::{Rights, Scope};
use crate::call::Call;
use crate::error::Error;
use crate::reply::{self, Reply};
use crate::route::routes;
use crate::time::moment;

routes! {
    GET "/volumes" Discover => list;
    GET "/volumes/{}" Discover => inspect;
    DELETE "/volumes/{}" Manage => remove;
}

const DRIVER: &str = "local";

fn labels(volume: &Volume) -> &BTreeMap<String, String> {
    volume.spec.as_ref().map_or(const { &BTreeMap::new() }, |spec| &spec.labels)
}

/// The data is on the workers. Scripts append `/*` to this path, so it is one that cannot exist, and is never empty.
pub fn mountpoint(name: &str) -> String {
    format!("/dev/null/volumes/{name}")
}

fn shown(volume: &Volume, rights: &Rights) -> Value {
    let mut options = volume.spec.as_ref().map(|spec| spec.options.clone()).unwrap_or_default();
    // The options and the address of a network share can hold its password.
    let hidden =
        options.iter_mut().filter(|(key, _)| *key != "type" && rights.scope == Scope::Discover);
    hidden.for_each(|(_, value)| *value = "***".to_owned());
    let homes: BTreeMap<_, _> = volume.parts.iter().map(|it| (&it.name, &it.node)).collect();
    json!({
        "Name": volume.name,
        "Driver": DRIVER,
        "Scope": "local",
        "Mountpoint": mountpoint(&volume.name),
        "CreatedAt": moment(volume.created_at_ms),
        "Labels": labels(volume),
        "Options": options,
        "Status": { "Nodes": homes },
    })
}

/// Of a measured volume. A size of -1 is unknown.
pub fn with_usage(volume: &Volume, rights: &Rights) -> Value {
    let bytes: Option<u64> = volume.parts.iter().map(|part| part.used_bytes).sum();
    let size = bytes.and_then(|bytes| i64::try_from(bytes).ok()).unwrap_or(-1);
    let mut shown = shown(volume, rights);
    shown["UsageData"] = json!({ "Size": size, "RefCount": volume.services.len() });
    shown
}

async fn list(call: Call) -> Result<Reply, Error> {
    let filters = call.filters(&["dangling", "driver", "label", "name"])?;
    let dangling = filters.truth("dangling")?;
    let volumes = call.engine.lists.volumes().await?;
    let volumes = volumes.iter().filter(|volume| {
        filters.admit_part("name", &volume.name)
            && filters.admit_equal("driver", DRIVER)
            && filters.admit_labels("label", labels(volume))
            && dangling.is_none_or(|wanted| wanted == volume.services.is_empty())
    });
    let volumes: Value = volumes.map(|volume| shown(volume, &call.rights)).collect();
    Ok(reply::ok(json!({ "Volumes": volumes, "Warnings": [] })))
}

async fn inspect(call: Call) -> Result<Reply, Error> {
    let volumes = call.engine.lists.volumes().await?;
    let volume = volumes.iter().find(|volume| volume.name == call.name).ok_or_else(|| {
        Error::new(StatusCode::NOT_FOUND, format!("get {}: no such volume", call.name))
    })?;
    Ok(reply::ok(shown(volume, &call.rights)))
}

/// Removes nothing. Scripts that clean up go on when they hear that there is no such volume.
async fn remove(call: Call) -> Result<Reply, Error> {
    let is_forced = call.is_set("force");
    match inspect(call).await {
        Ok(_) => Err(crate::unsupported::removing_volumes()),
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
    fn who_may_only_discover_gets_no_mount_options() {
        let options = [("o".to_owned(), "password=1".to_owned())].into();
        let spec = Some(VolumeSpec { options, ..Default::default() });
        let volume = Volume { spec, ..Default::default() };
        let seen =
            |scope| shown(&volume, &Rights { scope, ..Rights::OF_USERS })["Options"]["o"].take();
        assert_eq!([Scope::Discover, Scope::View].map(seen), ["***", "password=1"]);
    }

    #[test]
    fn mountpoint_is_an_absolute_path_that_does_not_exist() {
        let shown = shown(&Volume { name: "data".into(), ..Default::default() }, &Rights::OF_USERS);
        let path = std::path::Path::new(shown["Mountpoint"].as_str().unwrap());
        assert!(path.is_absolute() && !path.exists(), "{path:?}");
    }
}
