//! System endpoints, which clients call first: ping, version and information about the host.

mod summary;

use std::collections::BTreeMap;
use std::time::Duration;

use cluster_pb::control::v1 as pb;
use http::HeaderValue;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::context::RequestContext;
use crate::error::DockerError;
use crate::reply::{self, Reply};
use crate::route::{API_VERSION, MIN_API_VERSION, routes};
use crate::{containers, images, volumes};

routes! {
    GET "/_ping" Discover => ping;
    HEAD "/_ping" Discover => ping;
    GET "/version" Discover => version;
    GET "/info" Discover => info;
    GET "/swarm" Discover => swarm;
    GET "/plugins" Discover => list_plugins;
    GET "/system/df" View => disk_usage;
}

/// Maximum number of workers for which `/info` counts all images. Many commands begin with `/info`, so in larger
/// clusters, or after [`IMAGE_COUNT_TIMEOUT`], it counts only the images in use.
const MAX_WORKERS_FOR_IMAGE_COUNT: usize = 10;
const IMAGE_COUNT_TIMEOUT: Duration = Duration::from_millis(500);

/// The Docker release that corresponds to our API version. Clients compare it to decide which features they can use.
pub const SERVER_VERSION: &str = "28.5.2+cluster";
const PRODUCT: &str = concat!("Container cluster ", env!("CARGO_PKG_VERSION"));

/// Each architecture's name in Go and in the kernel. Docker uses both.
const ARCHES: [(&str, &str); 2] = [("amd64", "x86_64"), ("arm64", "aarch64")];

pub fn kernel_arch(arch: &str) -> &str {
    ARCHES.iter().find(|(go, _)| *go == arch).map_or(arch, |(_, kernel)| kernel)
}

pub fn go_arch(arch: &str) -> &str {
    ARCHES.iter().find(|(_, kernel)| *kernel == arch).map_or(arch, |(go, _)| go)
}

/// Returns the kind and name of each Docker driver that has an equivalent here.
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

/// Responds without contacting a manager, because every client begins with a ping.
async fn ping(_: RequestContext) -> Result<Reply, DockerError> {
    let mut reply = reply::text("OK");
    let headers = reply.headers_mut();
    headers.insert("swarm", HeaderValue::from_static("active/manager"));
    headers
        .insert("cache-control", HeaderValue::from_static("no-cache, no-store, must-revalidate"));
    Ok(reply)
}

async fn version(_: RequestContext) -> Result<Reply, DockerError> {
    let mut version = json!({
        "ApiVersion": format!("1.{API_VERSION}"),
        "MinAPIVersion": format!("1.{MIN_API_VERSION}"),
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

async fn info(ctx: RequestContext) -> Result<Reply, DockerError> {
    let (objects, cluster) = (ctx.objects().await?, ctx.engine.list_cache.cluster().await?);
    let mut info = summary::info_json(&objects, &cluster, &ctx.rights, crate::time::now_ms());
    if objects.workers.len() <= MAX_WORKERS_FOR_IMAGE_COUNT
        && let Ok(Ok(images)) = timeout(IMAGE_COUNT_TIMEOUT, images::visible_images(&ctx)).await
    {
        info["Images"] = images.len().into();
    }
    Ok(reply::ok(info))
}

async fn swarm(ctx: RequestContext) -> Result<Reply, DockerError> {
    let mut swarm = summary::swarm_json(&*ctx.engine.list_cache.cluster().await?);
    // `docker swarm join-token` prints these values verbatim.
    let hint = |role| format!("(not supported: use clusterctl cluster token {role})");
    swarm["JoinTokens"] = json!({ "Worker": hint("worker"), "Manager": hint("manager") });
    Ok(reply::ok(swarm))
}

async fn list_plugins(_: RequestContext) -> Result<Reply, DockerError> {
    Ok(reply::list([]))
}

/// Handles `docker system df`, for which the workers measure their volumes.
async fn disk_usage(ctx: RequestContext) -> Result<Reply, DockerError> {
    let request = pb::ListVolumesRequest { stale: false, measured: true, only_sized: false };
    let (images, volumes) =
        tokio::join!(images::visible_images(&ctx), ctx.control.list_volumes(request));
    let (images, volumes, objects) = (images?, volumes?.volumes, ctx.objects().await?);
    let containers_per_image = images::container_counts(&objects, &ctx.rights);
    let volumes = volumes.iter().map(|volume| volumes::to_json_with_usage(volume, &ctx.rights));
    let (networks, now_ms) = (ctx.engine.list_cache.networks().await?, crate::time::now_ms());
    let containers = containers::all(&objects, &ctx.rights).collect();
    let objects = ctx.with_image_configs(&objects, containers).await;
    let containers = containers::all(&objects, &ctx.rights);
    let containers =
        containers.map(|container| containers::summary_json(&container, &networks, now_ms));
    Ok(reply::ok(json!({
        "LayersSize": images.iter().map(|image| image.size_bytes).sum::<u64>(),
        "Images": images.iter().map(|image| image.to_summary_json(&containers_per_image)).collect::<Value>(),
        "Containers": containers.collect::<Value>(),
        "Volumes": volumes.collect::<Value>(),
        "BuildCache": [],
    })))
}
