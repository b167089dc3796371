//! Builds the specs that stop a Swarm service and restore it.

use serde_json::{Value, json};

use super::volume_plan::{AnonymousVolume, DataDir};
use super::{IMPORT_LABEL, json_array, json_str};
use crate::ApplicationMember;

/// A placement constraint that no node satisfies.
const UNSATISFIABLE_CONSTRAINT: &str = "node.id==moved-by-clusterctl";

/// Whether a task has a container that may still write data, or is about to get one.
pub fn is_task_active(task: &Value) -> bool {
    const ACTIVE_STATES: [&str; 6] =
        ["assigned", "accepted", "preparing", "ready", "starting", "running"];
    ACTIVE_STATES.contains(&json_str(&task["Status"]["State"]))
}

/// Whether a container is running or restarting.
pub fn is_container_active(container: &Value) -> bool {
    container["State"]["Running"] == true || container["State"]["Restarting"] == true
}

/// Whether a service is a job. A migration never updates jobs, because any update would run them again.
pub fn is_job(service: &Value) -> bool {
    let mode = &service["Spec"]["Mode"];
    mode["ReplicatedJob"].is_object() || mode["GlobalJob"].is_object()
}

/// Returns the directory of the migration that stopped the service, if any.
pub fn migration_dir(service: &Value) -> Option<&str> {
    service["Spec"]["Labels"][IMPORT_LABEL].as_str()
}

/// Returns a spec that runs no tasks and publishes no ports. `dir` is the directory in which the original spec is
/// saved.
pub fn stopped_spec(service: &Value, dir: &str) -> Value {
    let mut spec = service["Spec"].clone();
    if spec["Mode"]["Global"].is_object() {
        add_constraint(&mut spec, UNSATISFIABLE_CONSTRAINT)
    } else {
        spec["Mode"]["Replicated"]["Replicas"] = json!(0)
    }
    if let Some(endpoint) = spec["EndpointSpec"].as_object_mut() {
        endpoint.remove("Ports");
    }
    spec["Labels"][IMPORT_LABEL] = json!(dir);
    spec
}

/// Returns the service's spec from before the migration, with the ports that the Swarm had assigned. A new task would
/// get new anonymous volumes, so the `preserved` volumes are mounted by name, and the service is pinned to their node.
pub fn restored_spec(service: &Value, preserved: &[&AnonymousVolume], node_id: &str) -> Value {
    let mut spec = service["Spec"].clone();
    let ports = spec.pointer_mut("/EndpointSpec/Ports").and_then(Value::as_array_mut);
    for port in ports.into_iter().flatten().filter(|port| port["PublishedPort"].is_null()) {
        let is_same_port = |assigned: &&Value| {
            ["TargetPort", "Protocol", "PublishMode"].iter().all(|key| assigned[key] == port[key])
        };
        let assigned = json_array(&service["Endpoint"]["Ports"]).iter().find(is_same_port);
        if let Some(number) = assigned.and_then(|assigned| assigned["PublishedPort"].as_u64()) {
            port["PublishedPort"] = json!(number);
        }
    }
    for volume in preserved {
        let mounts = &mut spec["TaskTemplate"]["ContainerSpec"]["Mounts"];
        let mut updated = json_array(mounts).to_vec();
        updated.retain(|mount| json_str(&mount["Target"]).trim_end_matches('/') != volume.target);
        updated.push(json!({ "Type": "volume", "Source": volume.name, "Target": volume.target }));
        *mounts = updated.into();
        add_constraint(&mut spec, &format!("node.id=={node_id}"));
    }
    spec
}

/// Returns the node that a restored service must be pinned to. The Swarm scheduler ignores local volumes, so it could
/// start a new task on any node with an empty volume. Returns `None` if the service's constraints already select its
/// nodes.
pub fn node_to_pin<'a>(member: &'a ApplicationMember, dirs: &[DataDir]) -> Option<&'a str> {
    let (spec, template) = (&member.json["Spec"], &member.json["Spec"]["TaskTemplate"]);
    let has_data = json_array(&template["ContainerSpec"]["Mounts"]).iter().any(|mount| {
        let suffix = format!("/{}/_data", json_str(&mount["Source"]));
        mount["Type"] == "volume" && dirs.iter().any(|dir| dir.path.ends_with(&suffix))
    });
    let is_pinned = json_array(&template["Placement"]["Constraints"]).iter().any(|constraint| {
        let key = json_str(constraint).split_once("==").map_or("", |(key, _)| key.trim());
        ["node.id", "node.hostname"].contains(&key) || key.contains(".labels.")
    });
    let mut nodes = member
        .tasks
        .iter()
        .filter(|task| is_task_active(task))
        .map(|task| json_str(&task["NodeID"]));
    let sole_node = nodes.next().filter(|first| nodes.all(|other| other == *first));
    sole_node.filter(|_| has_data && !is_pinned && spec["Mode"]["Replicated"].is_object())
}

pub fn add_constraint(spec: &mut Value, constraint: &str) {
    let constraints = &mut spec["TaskTemplate"]["Placement"]["Constraints"];
    let mut updated = json_array(constraints).to_vec();
    if updated.iter().all(|known| known != constraint) {
        updated.push(json!(constraint));
    }
    *constraints = updated.into();
}
