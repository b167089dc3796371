//! Determines the hosts on which an application's containers run, and where their data is stored. A *member* of an
//! application is one of its Swarm services or plain containers.
//!
//! Docker can inspect only the containers of its own host. The mounts of containers on other Swarm nodes are inferred
//! from the service spec and the image.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{json_array, json_str, specs};
use crate::{Application, ApplicationMember};

/// The Docker state that a migration needs in addition to the application itself.
#[derive(Debug, Default)]
pub struct DockerEnvironment {
    /// The response to `GET /info`.
    pub info: Value,
    /// The response to `GET /nodes`.
    pub nodes: Vec<Value>,
    /// The task containers on the local host, by container ID.
    pub containers: BTreeMap<String, Value>,
    /// The service images that the local host has, by the reference in the service spec.
    pub images: BTreeMap<String, Value>,
}

/// A host that runs a Docker daemon.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DockerHost {
    pub hostname: String,
    /// The host's Swarm address; empty outside a Swarm.
    pub address: String,
    /// Whether this is the host of the connected Docker daemon.
    pub is_local: bool,
}

/// A plain container, or a task of a Swarm service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerInstance {
    /// The service key in the Compose file.
    pub key: String,
    /// The ID of the [`ApplicationMember`] that the instance belongs to.
    pub member_id: String,
    pub host: DockerHost,
    pub is_running: bool,
    pub mounts: Vec<InstanceMount>,
    /// False if the local host lacks the image, which may declare further volumes.
    pub all_mounts_known: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstanceMount {
    pub target: String,
    pub source: MountSource,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MountSource {
    /// A volume directory that Docker manages. A Swarm removes an anonymous volume together with its task.
    Volume { name: String, dir: String, is_anonymous: bool },
    /// A file or directory on the host.
    Bind(String),
    /// A volume whose data is stored by a plugin or on a file server.
    External,
    /// An anonymous or templated volume on another host, whose name only that host knows.
    Unresolved,
}

/// Returns an instance for each of the application's plain containers. For a Swarm application, returns an instance for
/// each task that [`tasks_with_data`] selects.
pub fn list_instances(
    application: &Application,
    env: &DockerEnvironment,
) -> Vec<ContainerInstance> {
    let mut instances = Vec::new();
    for member in &application.members {
        let instance = |host, is_running, mounts, all_mounts_known| ContainerInstance {
            key: member.key.clone(),
            member_id: member.id.clone(),
            host,
            is_running,
            mounts,
            all_mounts_known,
        };
        if !application.kind.is_swarm() {
            let mounts = container_mounts(&member.json, application);
            instances.push(instance(
                env.local_host(),
                specs::is_container_active(&member.json),
                mounts,
                true,
            ));
            continue;
        }
        for task in tasks_with_data(member) {
            let (host, is_running) =
                (env.host_by_node_id(json_str(&task["NodeID"])), specs::is_task_active(task));
            let spec = &task["Spec"]["ContainerSpec"];
            instances.push(match env.containers.get(task_container_id(task)) {
                Some(json) => instance(host, is_running, container_mounts(json, application), true),
                None => {
                    let image = env.images.get(json_str(&spec["Image"]));
                    let mut mounts = spec_mounts(spec, image, application, env);
                    mounts.retain(|mount| is_running || mount.source != MountSource::Unresolved);
                    instance(host, is_running, mounts, image.is_some() || !is_running)
                }
            });
        }
    }
    instances
}

/// Returns the tasks that show where a service stores its data: the active tasks, or else the latest task that had a
/// container.
pub fn tasks_with_data(member: &ApplicationMember) -> Vec<&Value> {
    let started = || member.tasks.iter().filter(|task| !task_container_id(task).is_empty());
    let running: Vec<&Value> = started().filter(|task| specs::is_task_active(task)).collect();
    if running.is_empty() {
        started().max_by_key(|task| task["Version"]["Index"].as_u64()).into_iter().collect()
    } else {
        running
    }
}

pub fn task_container_id(task: &Value) -> &str {
    json_str(&task["Status"]["ContainerStatus"]["ContainerID"])
}

impl DockerEnvironment {
    pub fn local_host(&self) -> DockerHost {
        let (hostname, address) =
            (json_str(&self.info["Name"]), json_str(&self.info["Swarm"]["NodeAddr"]));
        DockerHost { hostname: hostname.to_owned(), address: address.to_owned(), is_local: true }
    }

    /// Returns the local host, or `None` if the application belongs to a Swarm with other nodes.
    pub fn only_possible_host(&self) -> Option<DockerHost> {
        let is_local = |node: &Value| node["ID"] == self.info["Swarm"]["NodeID"];
        self.nodes.iter().all(is_local).then(|| self.local_host())
    }

    fn host_by_node_id(&self, node_id: &str) -> DockerHost {
        if self.info["Swarm"]["NodeID"] == node_id {
            return self.local_host();
        }
        let node = self.nodes.iter().find(|node| node["ID"] == node_id).unwrap_or(&Value::Null);
        // Prefer the manager address, because a manager's `Status.Addr` may be 0.0.0.0.
        let manager_address =
            json_str(&node["ManagerStatus"]["Addr"]).rsplit_once(':').map(|(host, _)| host);
        let address =
            manager_address.unwrap_or(json_str(&node["Status"]["Addr"])).trim_matches(['[', ']']);
        DockerHost {
            hostname: node["Description"]["Hostname"].as_str().unwrap_or(node_id).to_owned(),
            address: address.to_owned(),
            is_local: false,
        }
    }
}

fn container_mounts(container: &Value, application: &Application) -> Vec<InstanceMount> {
    // A volume that `HostConfig` does not name is anonymous: Docker generated its name.
    let is_named = |name: &str| {
        let (binds, mounts) =
            (&container["HostConfig"]["Binds"], &container["HostConfig"]["Mounts"]);
        json_array(binds).iter().any(|bind| json_str(bind).split(':').next() == Some(name))
            || json_array(mounts).iter().any(|mount| mount["Source"] == name)
    };
    let to_mount = |mount: &Value| {
        let (name, dir) = (json_str(&mount["Name"]), json_str(&mount["Source"]).to_owned());
        let source = match json_str(&mount["Type"]) {
            "bind" => MountSource::Bind(dir),
            "volume" if !is_local_driver(&mount["Driver"]) => MountSource::External,
            "volume" => driver_source(name, application).unwrap_or_else(|| MountSource::Volume {
                name: name.to_owned(),
                dir,
                is_anonymous: !is_named(name),
            }),
            _ => return None,
        };
        Some(InstanceMount { target: normalize_target(json_str(&mount["Destination"])), source })
    };
    json_array(&container["Mounts"]).iter().filter_map(to_mount).collect()
}

fn spec_mounts(
    spec: &Value,
    image: Option<&Value>,
    application: &Application,
    env: &DockerEnvironment,
) -> Vec<InstanceMount> {
    let to_mount = |mount: &Value| {
        let name = json_str(&mount["Source"]);
        let source = match json_str(&mount["Type"]) {
            "bind" => MountSource::Bind(name.to_owned()),
            "volume" if name.is_empty() || name.contains("{{") => MountSource::Unresolved,
            "volume" => driver_source(name, application).unwrap_or_else(|| MountSource::Volume {
                name: name.to_owned(),
                dir: format!("{}/volumes/{name}/_data", json_str(&env.info["DockerRootDir"])),
                is_anonymous: false,
            }),
            _ => return None,
        };
        Some(InstanceMount { target: normalize_target(json_str(&mount["Target"])), source })
    };
    let explicit_mounts = json_array(&spec["Mounts"]);
    let image_volumes = image.and_then(|image| image["Config"]["Volumes"].as_object());
    let image_volumes = image_volumes
        .into_iter()
        .flat_map(|volumes| volumes.keys())
        .map(|path| normalize_target(path));
    let anonymous = image_volumes
        .filter(|target| {
            explicit_mounts
                .iter()
                .all(|mount| normalize_target(json_str(&mount["Target"])) != *target)
        })
        .map(|target| InstanceMount { target, source: MountSource::Unresolved });
    explicit_mounts.iter().filter_map(to_mount).chain(anonymous).collect()
}

/// Returns the source of a volume whose driver or options store the data outside Docker's volume directory.
fn driver_source(name: &str, application: &Application) -> Option<MountSource> {
    let volume = application.volumes.iter().find(|volume| volume.docker_name == name)?;
    let option =
        |key: &str| volume.options.iter().find(|(known, _)| known == key).map(|pair| &pair.1);
    if !["", "local"].contains(&volume.driver.as_str()) {
        return Some(MountSource::External);
    }
    let device = option("device")?;
    let is_bind = option("o").is_some_and(|options| options.contains("bind"));
    Some(if is_bind { MountSource::Bind(device.clone()) } else { MountSource::External })
}

fn is_local_driver(driver: &Value) -> bool {
    ["", "local"].contains(&json_str(driver))
}

fn normalize_target(target: &str) -> String {
    target.trim_end_matches('/').to_owned()
}

/// A worker of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterWorker {
    pub name: String,
    pub address: String,
    /// Whether the worker runs on the host of the connected Docker daemon, as far as this process can detect locally.
    pub is_local: bool,
}

impl DockerHost {
    /// Returns the name of the worker on this host. Matches by address first, then by both being local, then by
    /// hostname.
    pub fn find_worker<'a>(&self, workers: &'a [ClusterWorker]) -> Option<&'a str> {
        let find_unique = |predicate: &dyn Fn(&ClusterWorker) -> bool| {
            let mut matching = workers.iter().filter(|worker| predicate(worker));
            matching.next().filter(|_| matching.next().is_none())
        };
        find_unique(&|worker| !self.address.is_empty() && worker.address == self.address)
            .or_else(|| find_unique(&|worker| self.is_local && worker.is_local))
            .or_else(|| find_unique(&|worker| worker.name.eq_ignore_ascii_case(&self.hostname)))
            .map(|worker| worker.name.as_str())
    }

    pub(super) fn require_worker<'a>(
        &self,
        workers: &'a [ClusterWorker],
        reason: &str,
    ) -> Result<&'a str, cluster_client::Error> {
        self.find_worker(workers).ok_or_else(|| {
            let name = &self.hostname;
            cluster_client::Error::refused(format!(
                "{reason} on {name}, where this cluster has no ready worker"
            ))
            .hint(format!(
                "join {name} as a worker, with its host name or its address in the Swarm; it runs beside Docker"
            ))
        })
    }
}
