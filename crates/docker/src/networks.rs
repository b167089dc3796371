//! Network endpoints. The cluster's networks appear as overlay networks, next to the four that every Swarm node
//! predefines.

pub mod prune;
pub mod spec;

use std::time::Duration;

use cluster_pb::control::v1 as pb;
use cluster_wire::Code;
use http::StatusCode;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::context::RequestContext;
use crate::error::DockerError;
use crate::filters::QueryFilters;
use crate::reply::{self, Reply};
use crate::route::routes;
use crate::time::format_time;

routes! {
    GET "/networks" Discover => list;
    GET "/networks/{}" Discover => inspect;
    POST "/networks/create" Manage => create;
    POST "/networks/prune" Manage => prune::prune;
    DELETE "/networks/{}" Manage => remove;
}

/// ID of the `ingress` network. No task is attached to it, because clusterctl publishes ports without a network. It is
/// listed anyway, because clients look up its ID in order to skip it among a service's networks.
pub const INGRESS_ID: &str = "1ngress000000000000000000";
pub const HOST_ID: &str = "f001000000000000000000000000000000000000000000000000000000000000";
pub const NONE_ID: &str = "f002000000000000000000000000000000000000000000000000000000000000";
/// ID of the `bridge` network, to which nothing can attach.
pub const BRIDGE_ID: &str = "f003000000000000000000000000000000000000000000000000000000000000";

/// ID, name and driver of each predefined network.
const PREDEFINED: [(&str, &str, &str); 4] = [
    (INGRESS_ID, "ingress", "overlay"),
    (HOST_ID, "host", "host"),
    (NONE_ID, "none", "null"),
    (BRIDGE_ID, "bridge", "bridge"),
];

/// Maximum time that a removal waits for tasks to stop. Most tasks stop sooner, and docker-py times out after one
/// minute.
const TASK_STOP_TIMEOUT: Duration = Duration::from_secs(50);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Finds a network among the cluster's networks and the predefined networks.
pub fn find(networks: &[pb::Network], query: &str) -> Result<pb::Network, DockerError> {
    let predefined = predefined(networks);
    let all = networks.iter().chain(&predefined);
    crate::find::find("network", query, all.map(|entry| (&entry.id, &entry.name, entry))).cloned()
}

/// Returns the predefined networks, except for any that are shadowed: `clusterctl` can create networks named `ingress`
/// and `bridge`.
fn predefined(networks: &[pb::Network]) -> Vec<pb::Network> {
    let created_at_ms = networks.iter().map(|entry| entry.created_at_ms).min().unwrap_or(0);
    let unshadowed =
        PREDEFINED.iter().filter(|(_, name, _)| networks.iter().all(|entry| entry.name != *name));
    let network = |&(id, name, _): &(&str, &str, &str)| pb::Network {
        id: id.into(),
        name: name.into(),
        created_at_ms,
        ..Default::default()
    };
    unshadowed.map(network).collect()
}

fn driver(network: &pb::Network) -> &'static str {
    PREDEFINED.iter().find(|(id, ..)| *id == network.id).map_or("overlay", |(.., driver)| driver)
}

fn scope(network: &pb::Network) -> &'static str {
    if driver(network) == "overlay" { "swarm" } else { "local" }
}

fn is_builtin(network: &pb::Network) -> bool {
    network.name == cluster_model::network::DEFAULT_NETWORK
        || PREDEFINED.iter().any(|(id, ..)| *id == network.id)
}

fn to_json(network: &pb::Network) -> Value {
    let (labels, mut extras) = spec::split_labels(&network.labels);
    if network.encrypted == Some(true) {
        extras.options.entry(spec::ENCRYPTED_OPTION.into()).or_default();
    }
    let range =
        |subnet: &String| json!({ "Subnet": subnet, "Gateway": extras.gateways.get(subnet) });
    let ranges: Value = network.subnets.iter().map(range).collect();
    json!({
        "Name": network.name,
        "Id": network.id,
        "Created": format_time(network.created_at_ms),
        "Scope": scope(network),
        "Driver": driver(network),
        "EnableIPv4": true,
        "EnableIPv6": network.ipv6,
        "IPAM": { "Driver": "default", "Options": {}, "Config": ranges },
        "Internal": network.internal,
        "Attachable": extras.attachable,
        "Ingress": network.id == INGRESS_ID,
        "ConfigFrom": { "Network": "" },
        "ConfigOnly": false,
        // This stays empty, because Ansible would try to disconnect every container that its playbook does not list.
        "Containers": {},
        "Options": extras.options,
        "Labels": labels,
    })
}

fn matches_filters(network: &pb::Network, filters: &QueryFilters, dangling: Option<bool>) -> bool {
    let is_dangling = network.services.is_empty() && !is_builtin(network);
    filters.matches_substring("name", &network.name)
        && filters.matches_substring("id", &network.id)
        && filters.matches_labels("label", &network.labels)
        && filters.matches_exact("driver", driver(network))
        && filters.matches_exact("scope", scope(network))
        && filters
            .matches_exact("type", if scope(network) == "local" { "builtin" } else { "custom" })
        && dangling.is_none_or(|expected| expected == is_dangling)
}

async fn list(ctx: RequestContext) -> Result<Reply, DockerError> {
    let filters = ctx.filters(&["dangling", "driver", "id", "label", "name", "scope", "type"])?;
    let dangling = filters.bool_value("dangling")?;
    let networks = ctx.engine.list_cache.networks().await?;
    let predefined = predefined(&networks);
    let all = networks.iter().chain(&predefined);
    Ok(reply::list(all.filter(|network| matches_filters(network, &filters, dangling)).map(to_json)))
}

async fn inspect(ctx: RequestContext) -> Result<Reply, DockerError> {
    let network = find(&ctx.engine.list_cache.networks().await?, &ctx.name)?;
    let mut rendered = to_json(&network);
    match ctx.query_param("scope").as_deref() {
        // For `docker service create --network host`, Docker's CLI looks for the network in the scope `swarm`.
        Some("swarm") => rendered["Scope"] = "swarm".into(),
        Some(expected) if expected != scope(&network) => {
            return Err(DockerError::not_found("network", &ctx.name));
        }
        _ => {}
    }
    Ok(reply::ok(rendered))
}

async fn create(mut ctx: RequestContext) -> Result<Reply, DockerError> {
    let spec: spec::NetworkCreateBody = ctx.body().await?;
    if PREDEFINED.iter().any(|(_, name, _)| *name == spec.name) {
        let message = format!("{} is a pre-defined network and cannot be created", spec.name);
        return Err(DockerError::new(StatusCode::FORBIDDEN, message));
    }
    let (request, mut warnings) = spec.into_request()?;
    let name = request.name.clone();
    let created = ctx.control.create_network(request).await;
    ctx.engine.list_cache.invalidate().await;
    let created = created.map_err(|failure| match failure.code {
        // Scripts match on this message.
        Code::NameTaken => DockerError::new(
            StatusCode::CONFLICT,
            format!("network with name {name} already exists"),
        ),
        _ => failure.into(),
    })?;
    warnings.extend(created.warnings);
    Ok(reply::created(json!({ "Id": created.id, "Warning": warnings.join("; ") })))
}

/// Removes a network, retrying while only stopping tasks use it. `docker stack rm` removes a network immediately after
/// its services, whose tasks hold the network until they have stopped.
async fn remove(ctx: RequestContext) -> Result<Reply, DockerError> {
    ctx.engine.list_cache.invalidate().await;
    let network = find(&ctx.engine.list_cache.networks().await?, &ctx.name)?;
    if is_builtin(&network) {
        let message = format!("{} is a pre-defined network and cannot be removed", network.name);
        return Err(DockerError::new(StatusCode::FORBIDDEN, message));
    }
    let objects = ctx.objects().await?;
    let mut service_names =
        objects.services.values().filter_map(|service| Some(&service.spec.as_ref()?.name));
    let is_used_by_service = service_names.any(|name| network.services.contains(name));
    let deadline = Instant::now() + TASK_STOP_TIMEOUT;
    loop {
        let request = pb::RemoveNetworkRequest { network: network.id.clone() };
        let removed = ctx.control.remove_network(request).await;
        let is_in_use = removed.as_ref().is_err_and(|failure| failure.code == Code::NetworkInUse);
        if !is_in_use || is_used_by_service || Instant::now() >= deadline {
            ctx.engine.list_cache.invalidate().await;
            removed?;
            return Ok(reply::empty(StatusCode::NO_CONTENT));
        }
        sleep(RETRY_DELAY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_network_shadows_predefined_network() {
        let networks =
            [pb::Network { id: "x".into(), name: "bridge".into(), ..Default::default() }];
        assert_eq!(to_json(&find(&networks, "bridge").unwrap())["Driver"], "overlay");
        assert_eq!(to_json(&find(&[], "bridge").unwrap())["Driver"], "bridge");
        assert_eq!(find(&networks, HOST_ID).unwrap().name, "host");
    }
}
