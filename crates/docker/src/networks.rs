//! Networks: ours as overlay networks, and the four that every Docker engine of a swarm has.

pub mod prune;
pub mod spec;

use std::time::Duration;

use cluster_pb::control::v1 as pb;
use cluster_wire::Code;
use http::StatusCode;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::call::Call;
use crate::error::Error;
use crate::filters::Filters;
use crate::reply::{self, Reply};
use crate::route::routes;
use crate::time::moment;

routes! {
    GET "/networks" Discover => list;
    GET "/networks/{}" Discover => inspect;
    POST "/networks/create" Manage => create;
    POST "/networks/prune" Manage => prune::prune;
    DELETE "/networks/{}" Manage => remove;
}

/// No task is in it: published ports need no network here. Programs look for it to leave it out.
pub const INGRESS_ID: &str = "1ngress000000000000000000";
pub const HOST_ID: &str = "f001000000000000000000000000000000000000000000000000000000000000";
pub const NONE_ID: &str = "f002000000000000000000000000000000000000000000000000000000000000";
/// Nothing can join it.
pub const BRIDGE_ID: &str = "f003000000000000000000000000000000000000000000000000000000000000";

/// Id, name and driver.
const PREDEFINED: [(&str, &str, &str); 4] = [
    (INGRESS_ID, "ingress", "overlay"),
    (HOST_ID, "host", "host"),
    (NONE_ID, "none", "null"),
    (BRIDGE_ID, "bridge", "bridge"),
];

/// Longer than most tasks take to stop, and shorter than the minute after which docker-py gives up.
const TASKS_END_WITHIN: Duration = Duration::from_secs(50);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Among the cluster's networks and the predefined ones.
pub fn find(networks: &[pb::Network], wanted: &str) -> Result<pb::Network, Error> {
    let predefined = predefined(networks);
    let all = networks.iter().chain(&predefined);
    crate::find::find("network", wanted, all.map(|it| (&it.id, &it.name, it))).cloned()
}

/// `clusterctl` can create networks called `ingress` and `bridge`, which then have these names.
fn predefined(networks: &[pb::Network]) -> Vec<pb::Network> {
    let created_at_ms = networks.iter().map(|it| it.created_at_ms).min().unwrap_or(0);
    let free = PREDEFINED.iter().filter(|(_, name, _)| networks.iter().all(|it| it.name != *name));
    let network = |&(id, name, _): &(&str, &str, &str)| pb::Network {
        id: id.into(),
        name: name.into(),
        created_at_ms,
        ..Default::default()
    };
    free.map(network).collect()
}

fn driver(network: &pb::Network) -> &'static str {
    PREDEFINED.iter().find(|(id, ..)| *id == network.id).map_or("overlay", |(.., driver)| driver)
}

fn scope(network: &pb::Network) -> &'static str {
    if driver(network) == "overlay" { "swarm" } else { "local" }
}

fn is_permanent(network: &pb::Network) -> bool {
    network.name == cluster_model::network::DEFAULT
        || PREDEFINED.iter().any(|(id, ..)| *id == network.id)
}

fn shown(network: &pb::Network) -> Value {
    let (labels, mut sent) = spec::split(&network.labels);
    if network.encrypted == Some(true) {
        sent.options.entry(spec::ENCRYPTED.into()).or_default();
    }
    let range = |it: &String| json!({ "Subnet": it, "Gateway": sent.gateways.get(it) });
    let ranges: Value = network.subnets.iter().map(range).collect();
    json!({
        "Name": network.name,
        "Id": network.id,
        "Created": moment(network.created_at_ms),
        "Scope": scope(network),
        "Driver": driver(network),
        "EnableIPv4": true,
        "EnableIPv6": network.ipv6,
        "IPAM": { "Driver": "default", "Options": {}, "Config": ranges },
        "Internal": network.internal,
        "Attachable": sent.attachable,
        "Ingress": network.id == INGRESS_ID,
        "ConfigFrom": { "Network": "" },
        "ConfigOnly": false,
        // Ansible would try to disconnect each one that its playbook does not name.
        "Containers": {},
        "Options": sent.options,
        "Labels": labels,
    })
}

fn is_admitted(network: &pb::Network, filters: &Filters, dangling: Option<bool>) -> bool {
    let is_dangling = network.services.is_empty() && !is_permanent(network);
    filters.admit_part("name", &network.name)
        && filters.admit_part("id", &network.id)
        && filters.admit_labels("label", &network.labels)
        && filters.admit_equal("driver", driver(network))
        && filters.admit_equal("scope", scope(network))
        && filters.admit_equal("type", if scope(network) == "local" { "builtin" } else { "custom" })
        && dangling.is_none_or(|wanted| wanted == is_dangling)
}

async fn list(call: Call) -> Result<Reply, Error> {
    let filters = call.filters(&["dangling", "driver", "id", "label", "name", "scope", "type"])?;
    let dangling = filters.truth("dangling")?;
    let networks = call.engine.lists.networks().await?;
    let predefined = predefined(&networks);
    let all = networks.iter().chain(&predefined);
    Ok(reply::list(all.filter(|it| is_admitted(it, &filters, dangling)).map(shown)))
}

async fn inspect(call: Call) -> Result<Reply, Error> {
    let network = find(&call.engine.lists.networks().await?, &call.name)?;
    let mut shown = shown(&network);
    match call.parameter("scope").as_deref() {
        // For `service create --network host`, the CLI looks among the swarm's networks.
        Some("swarm") => shown["Scope"] = "swarm".into(),
        Some(wanted) if wanted != scope(&network) => {
            return Err(Error::not_found("network", &call.name));
        }
        _ => {}
    }
    Ok(reply::ok(shown))
}

async fn create(mut call: Call) -> Result<Reply, Error> {
    let spec: spec::Spec = call.body().await?;
    if PREDEFINED.iter().any(|(_, name, _)| *name == spec.name) {
        let message = format!("{} is a pre-defined network and cannot be created", spec.name);
        return Err(Error::new(StatusCode::FORBIDDEN, message));
    }
    let (request, mut warnings) = spec.request()?;
    let name = request.name.clone();
    let created = call.control.create_network(request).await;
    call.engine.lists.forget().await;
    let created = created.map_err(|failure| match failure.code {
        // Scripts search for these words.
        Code::NameTaken => {
            Error::new(StatusCode::CONFLICT, format!("network with name {name} already exists"))
        }
        _ => failure.into(),
    })?;
    warnings.extend(created.warnings);
    Ok(reply::created(json!({ "Id": created.id, "Warning": warnings.join("; ") })))
}

/// `docker stack rm` removes a network right after its services, whose tasks keep it until they have stopped.
async fn remove(call: Call) -> Result<Reply, Error> {
    call.engine.lists.forget().await;
    let network = find(&call.engine.lists.networks().await?, &call.name)?;
    if is_permanent(&network) {
        let message = format!("{} is a pre-defined network and cannot be removed", network.name);
        return Err(Error::new(StatusCode::FORBIDDEN, message));
    }
    let objects = call.objects().await?;
    let mut names = objects.services.values().filter_map(|it| Some(&it.spec.as_ref()?.name));
    let has_services = names.any(|name| network.services.contains(name));
    let deadline = Instant::now() + TASKS_END_WITHIN;
    loop {
        let request = pb::RemoveNetworkRequest { network: network.id.clone() };
        let removed = call.control.remove_network(request).await;
        let is_in_use = removed.as_ref().is_err_and(|failure| failure.code == Code::NetworkInUse);
        if !is_in_use || has_services || Instant::now() >= deadline {
            call.engine.lists.forget().await;
            removed?;
            return Ok(reply::empty(StatusCode::NO_CONTENT));
        }
        sleep(RETRY_PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_network_of_the_cluster_hides_the_predefined_one_of_its_name() {
        let own = [pb::Network { id: "x".into(), name: "bridge".into(), ..Default::default() }];
        assert_eq!(shown(&find(&own, "bridge").unwrap())["Driver"], "overlay");
        assert_eq!(shown(&find(&[], "bridge").unwrap())["Driver"], "bridge");
        assert_eq!(find(&own, HOST_ID).unwrap().name, "host");
    }
}
