//! Nodes: list, inspect, update and remove.

mod machines;

use std::collections::BTreeMap;

use cluster_pb::control::v1 as pb;
use http::StatusCode;
use serde::Deserialize;

use crate::access::Rights;
use crate::call::Call;
use crate::error::Error;
use crate::mirror::Objects;
use crate::reply::{self, Reply};
use crate::route::routes;

pub use machines::{Machine, has_manager_beside};

routes! {
    GET "/nodes" Discover => list;
    GET "/nodes/{}" Discover => inspect;
    POST "/nodes/{}/update" Manage => update;
    DELETE "/nodes/{}" Manage => remove;
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Spec {
    name: String,
    labels: BTreeMap<String, String>,
    role: String,
    availability: String,
}

pub fn all<'a>(objects: &'a Objects, cluster: &'a pb::GetClusterResponse) -> Vec<Machine<'a>> {
    machines::all(objects.workers.values().map(|worker| &**worker), &cluster.managers)
}

/// The node that the caller takes for the one it talks to.
///
/// A task gets its own: Dozzle and Portainer's agent tell their instances apart by it. A user gets a manager, the same
/// one after an election, and if possible one that runs tasks, because scripts label it to place services there.
pub fn own<'a>(machines: &[Machine<'a>], rights: &Rights) -> Option<Machine<'a>> {
    let mut machines = machines.iter().copied();
    match &rights.node_id {
        Some(id) => machines.find(|machine| machine.id() == id),
        None => machines
            .filter(|machine| machine.manager().is_some())
            .min_by_key(|machine| (machine.worker().is_none(), machine.name())),
    }
}

/// Traefik asks for the node of each task, by its id: that goes through no other nodes.
pub fn look_up<'a>(
    objects: &'a Objects,
    cluster: &'a pb::GetClusterResponse,
    wanted: &str,
) -> Result<Machine<'a>, Error> {
    match objects.workers.get(wanted) {
        Some(worker) if !machines::has_manager_beside(worker, &cluster.managers) => {
            Ok(Machine::Worker(worker))
        }
        _ => find(&all(objects, cluster), wanted),
    }
}

/// A machine also answers to the id and the name of its manager.
fn find<'a>(machines: &[Machine<'a>], wanted: &str) -> Result<Machine<'a>, Error> {
    let candidates = machines.iter().map(|it| (it.id(), it.name(), *it));
    let mut found = crate::find::find("node", wanted, candidates);
    if found.as_ref().is_err_and(|error| error.status == StatusCode::NOT_FOUND) {
        let managers = machines.iter().filter_map(|it| Some((it.manager()?, *it)));
        found =
            crate::find::find("node", wanted, managers.map(|(it, all)| (&it.id, &it.name, all)));
    }
    found
}

async fn list(call: Call) -> Result<Reply, Error> {
    let filters = call.filters(&["id", "label", "membership", "name", "node.label", "role"])?;
    for (name, known) in [("role", ["manager", "worker"]), ("membership", ["accepted", "pending"])]
    {
        if let Some(value) = filters.values(name).iter().find(|it| !known.contains(&it.as_str())) {
            let known = known.join(" or ");
            return Err(Error::invalid(format!("invalid filter '{name}={value}'; use {known}")));
        }
    }
    let (objects, cluster) = (call.objects().await?, call.engine.lists.cluster().await?);
    let machines = all(&objects, &cluster).into_iter().filter(|machine| {
        filters.admit_prefix("id", machine.id())
            && filters.admit_prefix("name", machine.name())
            && filters.admit_equal("role", machine.role())
            && filters.admit_equal("membership", "accepted")
            && filters.admit_labels("label", machine.engine_labels())
            && filters.admit_labels("node.label", machine.labels())
    });
    Ok(reply::list(machines.map(|machine| machine.shown(&cluster))))
}

async fn inspect(call: Call) -> Result<Reply, Error> {
    let (objects, cluster) = (call.objects().await?, call.engine.lists.cluster().await?);
    let machine = look_up(&objects, &cluster, &call.name)?;
    let mut shown = machine.shown(&cluster);
    // A task's socket answers as a manager does, and `/info` says so. Portainer's agent then reads this field of its
    // own node, and crashes without it.
    if machine.manager().is_none() && call.rights.node_id.as_deref() == Some(machine.id()) {
        let leader = cluster.managers.iter().find(|manager| manager.leader);
        let address = leader.map_or("", |leader| &leader.address);
        shown["ManagerStatus"] = machines::manager_status(false, true, address);
    }
    Ok(reply::ok(shown))
}

async fn update(mut call: Call) -> Result<Reply, Error> {
    let (version, spec): (u64, Spec) = (call.read_version()?, call.body().await?);
    let (objects, cluster) = (call.objects().await?, call.engine.lists.cluster().await?);
    if let Some(request) = change(look_up(&objects, &cluster, &call.name)?, version, spec)? {
        let id = request.id.clone();
        let version = call.control.update_node(request).await?.version;
        let shows = |now: &Objects| now.workers.get(&id).is_none_or(|it| it.version >= version);
        call.engine.mirror.until(shows).await;
    }
    Ok(reply::empty(StatusCode::OK))
}

/// None: a manager without a worker stays as it is.
fn change(
    machine: Machine,
    version: u64,
    spec: Spec,
) -> Result<Option<pb::UpdateNodeRequest>, Error> {
    let name = machine.name();
    match (spec.role.to_lowercase().as_str(), machine.manager()) {
        ("manager", Some(_)) | ("worker", None) => {}
        ("manager", None) => {
            let instead = "`cluster-manager join` on its machine; `clusterctl cluster token \
                           manager` prints the command";
            return Err(Error::unsupported("promoting a worker", instead));
        }
        ("worker", Some(manager)) => {
            let instead = format!("`clusterctl manager rm {}`", manager.name);
            return Err(Error::unsupported("demoting a manager", &instead));
        }
        (role, _) => {
            return Err(Error::invalid(format!("invalid Role '{role}': use manager or worker")));
        }
    }
    if !spec.name.is_empty() && spec.name != name {
        let message = format!("field Name: node {name} keeps the name that it joined with");
        return Err(Error::invalid(message));
    }
    let (availability, labels) = (spec.availability.to_lowercase(), spec.labels);
    match machine.worker() {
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
        None if availability == machine.availability() && labels.is_empty() => Ok(None),
        None => Err(Error::invalid(format!(
            "node {name} is a manager without a worker: it runs no tasks and has no labels; run \
             `cluster-worker join` on its machine"
        ))),
    }
}

async fn remove(call: Call) -> Result<Reply, Error> {
    call.engine.lists.forget().await;
    let (objects, cluster) = (call.objects().await?, call.engine.lists.cluster().await?);
    let machine = look_up(&objects, &cluster, &call.name)?;
    // As in a swarm, not even by force.
    if let Some(manager) = machine.manager() {
        return Err(Error::invalid(format!(
            "node {} is a cluster manager; remove the manager with `clusterctl manager rm {}`",
            machine.name(),
            manager.name
        )));
    }
    let request = pb::RemoveNodeRequest { node: machine.id().into(), force: call.is_set("force") };
    let id = call.control.remove_node(request).await?.id;
    call.engine.mirror.until(|now| !now.workers.contains_key(&id)).await;
    Ok(reply::empty(StatusCode::OK))
}

#[cfg(test)]
mod tests {
    use cluster_pb::types::v1::Node;

    use super::*;

    #[test]
    fn a_task_has_its_own_node_and_a_user_a_manager_that_runs_tasks() {
        let worker = |name: &str| Node { id: name.into(), name: name.into(), ..Default::default() };
        let manager = |name: &str| pb::ManagerStatus { name: name.into(), ..Default::default() };
        let (a, z, m1, m2) = (worker("a"), worker("z"), manager("m1"), manager("m2"));
        let machines = [Machine::Worker(&a), Machine::Manager(&m1), Machine::Both(&z, &m2)];
        let of_task = Rights { node_id: Some("a".into()), ..Rights::OF_USERS };
        assert_eq!(own(&machines, &of_task).unwrap().name(), "a");
        assert_eq!(own(&machines, &Rights::OF_USERS).unwrap().name(), "z");
        assert_eq!(find(&machines, "m2").unwrap().name(), "z");
    }
}
