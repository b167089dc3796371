//! Nodes: list, inspect, update and remove.

mod swarm_node;

use std::collections::BTreeMap;

use cluster_pb::control::v1 as pb;
use http::StatusCode;
use serde::Deserialize;

use crate::access::CallerRights;
use crate::context::RequestContext;
use crate::error::DockerError;
use crate::mirror::ClusterSnapshot;
use crate::reply::{self, Reply};
use crate::route::routes;

pub use swarm_node::{SwarmNode, has_colocated_manager};

routes! {
    GET "/nodes" Discover => list;
    GET "/nodes/{}" Discover => inspect;
    POST "/nodes/{}/update" Manage => update;
    DELETE "/nodes/{}" Manage => remove;
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct NodeUpdateBody {
    name: String,
    labels: BTreeMap<String, String>,
    role: String,
    availability: String,
}

pub fn swarm_nodes<'a>(
    objects: &'a ClusterSnapshot,
    cluster: &'a pb::GetClusterResponse,
) -> Vec<SwarmNode<'a>> {
    swarm_node::pair_by_address(objects.workers.values().map(|worker| &**worker), &cluster.managers)
}

/// Returns the node that is presented to the caller as the local Docker host.
///
/// For a task, this is the task's own node, because Dozzle and Portainer's agent identify their instances by node. For
/// a user, it is a manager that does not change with elections. A manager with a colocated worker is preferred, because
/// scripts label this node to place services on it.
pub fn local_node<'a>(nodes: &[SwarmNode<'a>], rights: &CallerRights) -> Option<SwarmNode<'a>> {
    let mut nodes = nodes.iter().copied();
    match &rights.node_id {
        Some(id) => nodes.find(|node| node.id() == id),
        None => nodes
            .filter(|node| node.manager().is_some())
            .min_by_key(|node| (node.worker().is_none(), node.name())),
    }
}

/// Finds a node. Lookup by worker ID avoids scanning all nodes, because Traefik does it for every task.
pub fn resolve_node<'a>(
    objects: &'a ClusterSnapshot,
    cluster: &'a pb::GetClusterResponse,
    query: &str,
) -> Result<SwarmNode<'a>, DockerError> {
    match objects.workers.get(query) {
        Some(worker) if !swarm_node::has_colocated_manager(worker, &cluster.managers) => {
            Ok(SwarmNode::Worker(worker))
        }
        _ => find(&swarm_nodes(objects, cluster), query),
    }
}

/// Finds a node by ID or name, falling back to the ID and name of the node's manager.
fn find<'a>(nodes: &[SwarmNode<'a>], query: &str) -> Result<SwarmNode<'a>, DockerError> {
    let candidates = nodes.iter().map(|entry| (entry.id(), entry.name(), *entry));
    let mut found = crate::find::find("node", query, candidates);
    if found.as_ref().is_err_and(|error| error.status == StatusCode::NOT_FOUND) {
        let managers = nodes.iter().filter_map(|entry| Some((entry.manager()?, *entry)));
        found = crate::find::find(
            "node",
            query,
            managers.map(|(manager, node)| (&manager.id, &manager.name, node)),
        );
    }
    found
}

async fn list(ctx: RequestContext) -> Result<Reply, DockerError> {
    let filters = ctx.filters(&["id", "label", "membership", "name", "node.label", "role"])?;
    for (name, allowed) in
        [("role", ["manager", "worker"]), ("membership", ["accepted", "pending"])]
    {
        if let Some(value) =
            filters.values(name).iter().find(|text| !allowed.contains(&text.as_str()))
        {
            let allowed = allowed.join(" or ");
            return Err(DockerError::invalid(format!(
                "invalid filter '{name}={value}'; use {allowed}"
            )));
        }
    }
    let (objects, cluster) = (ctx.objects().await?, ctx.engine.list_cache.cluster().await?);
    let nodes = swarm_nodes(&objects, &cluster).into_iter().filter(|node| {
        filters.matches_prefix("id", node.id())
            && filters.matches_prefix("name", node.name())
            && filters.matches_exact("role", node.role())
            && filters.matches_exact("membership", "accepted")
            && filters.matches_labels("label", node.engine_labels())
            && filters.matches_labels("node.label", node.labels())
    });
    Ok(reply::list(nodes.map(|node| node.to_json(&cluster))))
}

async fn inspect(ctx: RequestContext) -> Result<Reply, DockerError> {
    let (objects, cluster) = (ctx.objects().await?, ctx.engine.list_cache.cluster().await?);
    let node = resolve_node(&objects, &cluster, &ctx.name)?;
    let mut rendered = node.to_json(&cluster);
    // `/info` reports every task's node as a manager, because a task's socket serves the manager endpoints. Portainer's
    // agent therefore reads `ManagerStatus` of its own node, and crashes if the field is missing.
    if node.manager().is_none() && ctx.rights.node_id.as_deref() == Some(node.id()) {
        let leader = cluster.managers.iter().find(|manager| manager.leader);
        let address = leader.map_or("", |leader| &leader.address);
        rendered["ManagerStatus"] = swarm_node::manager_status(false, true, address);
    }
    Ok(reply::ok(rendered))
}

async fn update(mut ctx: RequestContext) -> Result<Reply, DockerError> {
    let (version, spec): (u64, NodeUpdateBody) = (ctx.object_version()?, ctx.body().await?);
    let (objects, cluster) = (ctx.objects().await?, ctx.engine.list_cache.cluster().await?);
    if let Some(request) =
        build_update_request(resolve_node(&objects, &cluster, &ctx.name)?, version, spec)?
    {
        let id = request.id.clone();
        let version = ctx.control.update_node(request).await?.version;
        let is_visible = |snapshot: &ClusterSnapshot| {
            snapshot.workers.get(&id).is_none_or(|worker| worker.version >= version)
        };
        ctx.engine.mirror.wait_until_visible(is_visible).await;
    }
    Ok(reply::empty(StatusCode::OK))
}

/// Builds the update request. Returns `None` for a manager without a worker if the spec changes nothing.
fn build_update_request(
    node: SwarmNode,
    version: u64,
    spec: NodeUpdateBody,
) -> Result<Option<pb::UpdateNodeRequest>, DockerError> {
    let name = node.name();
    match (spec.role.to_lowercase().as_str(), node.manager()) {
        ("manager", Some(_)) | ("worker", None) => {}
        ("manager", None) => {
            let alternative = "`cluster-manager join` on its machine; `clusterctl cluster token \
                           manager` prints the command";
            return Err(DockerError::unsupported("promoting a worker", alternative));
        }
        ("worker", Some(manager)) => {
            let alternative = format!("`clusterctl manager rm {}`", manager.name);
            return Err(DockerError::unsupported("demoting a manager", &alternative));
        }
        (role, _) => {
            return Err(DockerError::invalid(format!(
                "invalid Role '{role}': use manager or worker"
            )));
        }
    }
    if !spec.name.is_empty() && spec.name != name {
        let message = format!("field Name: node {name} keeps the name that it joined with");
        return Err(DockerError::invalid(message));
    }
    let (availability, labels) = (spec.availability.to_lowercase(), spec.labels);
    match node.worker() {
        Some(worker) => {
            let id = worker.id.clone();
            Ok(Some(pb::UpdateNodeRequest {
                id,
                version,
                availability,
                labels,
                ..Default::default()
            }))
        }
        None if availability == node.availability() && labels.is_empty() => Ok(None),
        None => Err(DockerError::invalid(format!(
            "node {name} is a manager without a worker: it runs no tasks and has no labels; run \
             `cluster-worker join` on its machine"
        ))),
    }
}

async fn remove(ctx: RequestContext) -> Result<Reply, DockerError> {
    ctx.engine.list_cache.invalidate().await;
    let (objects, cluster) = (ctx.objects().await?, ctx.engine.list_cache.cluster().await?);
    let node = resolve_node(&objects, &cluster, &ctx.name)?;
    // As in Swarm, a manager cannot be removed, even with `force`.
    if let Some(manager) = node.manager() {
        return Err(DockerError::invalid(format!(
            "node {} is a cluster manager; remove the manager with `clusterctl manager rm {}`",
            node.name(),
            manager.name
        )));
    }
    let request = pb::RemoveNodeRequest { node: node.id().into(), force: ctx.is_flag_set("force") };
    let id = ctx.control.remove_node(request).await?.id;
    ctx.engine.mirror.wait_until_visible(|snapshot| !snapshot.workers.contains_key(&id)).await;
    Ok(reply::empty(StatusCode::OK))
}

#[cfg(test)]
mod tests {
    use cluster_pb::types::v1::Node;

    use super::*;

    #[test]
    fn local_node_is_tasks_node_or_manager_with_worker() {
        let worker = |name: &str| Node { id: name.into(), name: name.into(), ..Default::default() };
        let manager = |name: &str| pb::ManagerStatus { name: name.into(), ..Default::default() };
        let (a, z, m1, m2) = (worker("a"), worker("z"), manager("m1"), manager("m2"));
        let nodes = [SwarmNode::Worker(&a), SwarmNode::Manager(&m1), SwarmNode::Colocated(&z, &m2)];
        let task_rights = CallerRights { node_id: Some("a".into()), ..CallerRights::UNRESTRICTED };
        assert_eq!(local_node(&nodes, &task_rights).unwrap().name(), "a");
        assert_eq!(local_node(&nodes, &CallerRights::UNRESTRICTED).unwrap().name(), "z");
        assert_eq!(find(&nodes, "m2").unwrap().name(), "z");
    }
}
