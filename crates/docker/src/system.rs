//! What clients ask first: whether the engine is there, its version, and what it runs on.

mod summary;

use std::collections::BTreeMap;
use std::time::Duration;

use cluster_pb::control::v1 as pb;
use http::HeaderValue;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::call::Call;
use crate::error::Error;
use crate::reply::{self, Reply};
use crate::route::{OLDEST_VERSION, VERSION, routes};
use crate::{containers, images, volumes};

routes! {
    GET "/_ping" Discover => ping;
    HEAD "/_ping" Discover => ping;
    GET "/version" Discover => version;
    GET "/info" Discover => info;
    GET "/swarm" Discover => swarm;
    GET "/plugins" Discover => no_plugins;
    GET "/system/df" View => disk_usage;
}

/// Many commands begin with `/info`, so it counts all images only where that is quick, and else those in use.
const ASKED_WORKERS_MAX: usize = 10;
const IMAGES_WITHIN: Duration = Duration::from_millis(500);

/// The release of Docker that has our version of the API. Programs compare it to decide what they may ask.
pub const SERVER_VERSION: &str = "28.5.2+cluster";
const PRODUCT: &str = concat!("Container cluster ", env!("CARGO_PKG_VERSION"));

/// As Go names them, and as the kernel does. Docker uses both.
const ARCHES: [(&str, &str); 2] = [("amd64", "x86_64"), ("arm64", "aarch64")];

pub fn kernel_arch(arch: &str) -> &str {
    ARCHES.iter().find(|(go, _)| *go == arch).map_or(arch, |(_, kernel)| kernel)
}

pub fn go_arch(arch: &str) -> &str {
    ARCHES.iter().find(|(_, kernel)| *kernel == arch).map_or(arch, |(go, _)| go)
}

/// Docker's drivers that have a counterpart here, by kind.
pub fn plugins() -> [(&'static str, &'static str); 5] {
    [
        ("Log", "json-file"),
        ("Network", "host"),
        ("Network", "null"),
        ("Network", "overlay"),
        ("Volume", "local"),
    ]
}

fn plugins_by_kind() -> BTreeMap<&'static str, Vec<&'static str>> {
    let mut kinds: BTreeMap<_, Vec<_>> = BTreeMap::new();
    plugins().into_iter().for_each(|(kind, name)| kinds.entry(kind).or_default().push(name));
    kinds
}

/// Asks no manager: every client begins with it.
async fn ping(_: Call) -> Result<Reply, Error> {
    let mut reply = reply::text("OK");
    let headers = reply.headers_mut();
    headers.insert("swarm", HeaderValue::from_static("active/manager"));
    headers
        .insert("cache-control", HeaderValue::from_static("no-cache, no-store, must-revalidate"));
    Ok(reply)
}

async fn version(_: Call) -> Result<Reply, Error> {
    let mut version = json!({
        "ApiVersion": format!("1.{VERSION}"),
        "MinAPIVersion": format!("1.{OLDEST_VERSION}"),
        "Os": "linux",
        "Arch": go_arch(std::env::consts::ARCH),
        "GitCommit": "",
        "GoVersion": "",
        "KernelVersion": "",
    });
    let mut details = version.clone();
    details["Experimental"] = "false".into();
    version["Version"] = SERVER_VERSION.into();
    version["Platform"] = json!({ "Name": PRODUCT });
    version["Components"] =
        json!([{ "Name": "Engine", "Version": SERVER_VERSION, "Details": details }]);
    Ok(reply::ok(version))
}

async fn info(call: Call) -> Result<Reply, Error> {
    let (objects, cluster) = (call.objects().await?, call.engine.lists.cluster().await?);
    let mut info = summary::info(&objects, &cluster, &call.rights, crate::time::now_ms());
    if objects.workers.len() <= ASKED_WORKERS_MAX
        && let Ok(Ok(images)) = timeout(IMAGES_WITHIN, images::all(&call)).await
    {
        info["Images"] = images.len().into();
    }
    Ok(reply::ok(info))
}

async fn swarm(call: Call) -> Result<Reply, Error> {
    let mut swarm = summary::swarm(&*call.engine.lists.cluster().await?);
    // `docker swarm join-token` prints whatever stands here.
    let instead = |role| format!("(not supported: use clusterctl cluster token {role})");
    swarm["JoinTokens"] = json!({ "Worker": instead("worker"), "Manager": instead("manager") });
    Ok(reply::ok(swarm))
}

async fn no_plugins(_: Call) -> Result<Reply, Error> {
    Ok(reply::list([]))
}

/// Workers measure their volumes for it.
async fn disk_usage(call: Call) -> Result<Reply, Error> {
    let request = pb::ListVolumesRequest { stale: false, measured: true };
    let (images, volumes) = tokio::join!(images::all(&call), call.control.list_volumes(request));
    let (images, volumes, objects) = (images?, volumes?.volumes, call.objects().await?);
    let uses = images::uses(&objects, &call.rights);
    let volumes = volumes.iter().map(|volume| volumes::with_usage(volume, &call.rights));
    let (networks, now_ms) = (call.engine.lists.networks().await?, crate::time::now_ms());
    let containers = containers::all(&objects, &call.rights).collect();
    let objects = call.with_images(&objects, containers).await;
    let containers = containers::all(&objects, &call.rights);
    let containers = containers.map(|it| containers::summary(&it, &networks, now_ms));
    Ok(reply::ok(json!({
        "LayersSize": images.iter().map(|image| image.size_bytes).sum::<u64>(),
        "Images": images.iter().map(|image| image.listed(&uses)).collect::<Value>(),
        "Containers": containers.collect::<Value>(),
        "Volumes": volumes.collect::<Value>(),
        "BuildCache": [],
    })))
}
