//! The spec that stops a service of a Swarm, and the one that starts it again.

use serde_json::{Value, json};

use super::data::{Anonymous, Folder};
use super::{LABEL, items, text};
use crate::Member;

/// No node meets it.
const NOWHERE: &str = "node.id==moved-by-clusterctl";

/// Whether a task has a container that may still write, or is about to.
pub fn lives(task: &Value) -> bool {
    const ON_A_NODE: [&str; 6] =
        ["assigned", "accepted", "preparing", "ready", "starting", "running"];
    ON_A_NODE.contains(&text(&task["Status"]["State"]))
}

/// The same of a container.
pub fn runs(container: &Value) -> bool {
    container["State"]["Running"] == true || container["State"]["Restarting"] == true
}

/// Any update would run a job again, so a move leaves jobs as they are.
pub fn is_job(service: &Value) -> bool {
    let mode = &service["Spec"]["Mode"];
    mode["ReplicatedJob"].is_object() || mode["GlobalJob"].is_object()
}

/// The folder of the move that stopped a service.
pub fn stopped_by(service: &Value) -> Option<&str> {
    service["Spec"]["Labels"][LABEL].as_str()
}

/// Without tasks and ports. `folder` is where its spec is kept.
pub fn stopped(service: &Value, folder: &str) -> Value {
    let mut spec = service["Spec"].clone();
    match spec["Mode"]["Global"].is_object() {
        true => constrain(&mut spec, NOWHERE),
        false => spec["Mode"]["Replicated"]["Replicas"] = json!(0),
    }
    if let Some(endpoint) = spec["EndpointSpec"].as_object_mut() {
        endpoint.remove("Ports");
    }
    spec["Labels"][LABEL] = json!(folder);
    spec
}

/// As it was, with the ports that the Swarm had chosen for it. A new task would get new anonymous volumes, so those in
/// `kept` are named, and keep the service on their node.
pub fn restored(service: &Value, kept: &[&Anonymous], node_id: &str) -> Value {
    let mut spec = service["Spec"].clone();
    let ports = spec.pointer_mut("/EndpointSpec/Ports").and_then(Value::as_array_mut);
    for port in ports.into_iter().flatten().filter(|port| port["PublishedPort"].is_null()) {
        let is_it = |had: &&Value| {
            ["TargetPort", "Protocol", "PublishMode"].iter().all(|key| had[key] == port[key])
        };
        let had = items(&service["Endpoint"]["Ports"]).iter().find(is_it);
        if let Some(number) = had.and_then(|had| had["PublishedPort"].as_u64()) {
            port["PublishedPort"] = json!(number);
        }
    }
    for volume in kept {
        let mounts = &mut spec["TaskTemplate"]["ContainerSpec"]["Mounts"];
        let mut all = items(mounts).to_vec();
        all.retain(|mount| text(&mount["Target"]).trim_end_matches('/') != volume.target);
        all.push(json!({ "Type": "volume", "Source": volume.name, "Target": volume.target }));
        *mounts = all.into();
        constrain(&mut spec, &format!("node.id=={node_id}"));
    }
    spec
}

/// The node that a service must return to. The Swarm knows nothing of local volumes: it would choose any node for a
/// new task, and give it an empty volume there. None if the service's constraints name its nodes.
pub fn home<'a>(member: &'a Member, folders: &[Folder]) -> Option<&'a str> {
    let (spec, task) = (&member.json["Spec"], &member.json["Spec"]["TaskTemplate"]);
    let has_data = items(&task["ContainerSpec"]["Mounts"]).iter().any(|mount| {
        let end = format!("/{}/_data", text(&mount["Source"]));
        mount["Type"] == "volume" && folders.iter().any(|folder| folder.path.ends_with(&end))
    });
    let is_placed = items(&task["Placement"]["Constraints"]).iter().any(|constraint| {
        let key = text(constraint).split_once("==").map_or("", |(key, _)| key.trim());
        ["node.id", "node.hostname"].contains(&key) || key.contains(".labels.")
    });
    let mut nodes = member.tasks.iter().filter(|it| lives(it)).map(|it| text(&it["NodeID"]));
    let node = nodes.next().filter(|first| nodes.all(|other| other == *first));
    node.filter(|_| has_data && !is_placed && spec["Mode"]["Replicated"].is_object())
}

pub fn constrain(spec: &mut Value, constraint: &str) {
    let constraints = &mut spec["TaskTemplate"]["Placement"]["Constraints"];
    let mut all = items(constraints).to_vec();
    if all.iter().all(|known| known != constraint) {
        all.push(json!(constraint));
    }
    *constraints = all.into();
}
