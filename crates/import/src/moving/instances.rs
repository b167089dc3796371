//! Where the containers of an application run, and where their data is.
//!
//! Docker describes the containers of its own machine. Of those on other nodes of a Swarm only the service's spec and
//! the image tell.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{items, specs, text};
use crate::{Application, Member};

/// What Docker says beside the application.
#[derive(Debug, Default)]
pub struct Around {
    /// `GET /info`
    pub info: Value,
    /// `GET /nodes`
    pub nodes: Vec<Value>,
    /// The containers of tasks on this machine, by their ids.
    pub containers: BTreeMap<String, Value>,
    /// The images of services, by the names in their specs, as far as this machine has them.
    pub images: BTreeMap<String, Value>,
}

/// A machine with Docker.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Machine {
    pub hostname: String,
    /// Its address in the Swarm; empty outside one.
    pub address: String,
    /// It is the one behind the socket.
    pub is_local: bool,
}

/// A container, or the task of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Instance {
    /// Its service in the Compose file.
    pub key: String,
    /// The id of its [`Member`].
    pub member: String,
    pub machine: Machine,
    pub is_running: bool,
    pub mounts: Vec<Mounted>,
    /// False if its image is not on this machine, and may declare volumes that nobody knows of.
    pub is_known: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mounted {
    pub target: String,
    pub source: Source,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// A folder of Docker's. A Swarm removes an anonymous one with its task.
    Volume { name: String, folder: String, is_anonymous: bool },
    /// A file or folder of the machine.
    Bind(String),
    /// A plugin or a file server has the data.
    Foreign,
    /// A volume of another machine, whose name only that machine knows.
    Unseen,
}

/// Of a service: the tasks that run, or else the last one that had a container.
pub fn instances(application: &Application, around: &Around) -> Vec<Instance> {
    let mut all = Vec::new();
    for member in &application.members {
        let instance = |machine, is_running, mounts, is_known| Instance {
            key: member.key.clone(),
            member: member.id.clone(),
            machine,
            is_running,
            mounts,
            is_known,
        };
        if !application.kind.is_of_swarm() {
            let mounts = of_container(&member.json, application);
            all.push(instance(around.local(), specs::runs(&member.json), mounts, true));
            continue;
        }
        for task in telling_tasks(member) {
            let (machine, is_running) = (around.machine(text(&task["NodeID"])), specs::lives(task));
            let spec = &task["Spec"]["ContainerSpec"];
            all.push(match around.containers.get(container_of(task)) {
                Some(json) => instance(machine, is_running, of_container(json, application), true),
                None => {
                    let image = around.images.get(text(&spec["Image"]));
                    let mut mounts = of_spec(spec, image, application, around);
                    mounts.retain(|mount| is_running || mount.source != Source::Unseen);
                    instance(machine, is_running, mounts, image.is_some() || !is_running)
                }
            });
        }
    }
    all
}

/// The tasks that show where a service has its data.
pub fn telling_tasks(member: &Member) -> Vec<&Value> {
    let started = || member.tasks.iter().filter(|task| !container_of(task).is_empty());
    let running: Vec<&Value> = started().filter(|task| specs::lives(task)).collect();
    match running.is_empty() {
        true => {
            started().max_by_key(|task| task["Version"]["Index"].as_u64()).into_iter().collect()
        }
        false => running,
    }
}

pub fn container_of(task: &Value) -> &str {
    text(&task["Status"]["ContainerStatus"]["ContainerID"])
}

impl Around {
    pub fn local(&self) -> Machine {
        let (hostname, address) = (text(&self.info["Name"]), text(&self.info["Swarm"]["NodeAddr"]));
        Machine { hostname: hostname.to_owned(), address: address.to_owned(), is_local: true }
    }

    /// The machine behind the socket, unless the application belongs to a Swarm with other nodes.
    pub fn only_machine(&self) -> Option<Machine> {
        let is_local = |node: &Value| node["ID"] == self.info["Swarm"]["NodeID"];
        self.nodes.iter().all(is_local).then(|| self.local())
    }

    fn machine(&self, node_id: &str) -> Machine {
        if self.info["Swarm"]["NodeID"] == node_id {
            return self.local();
        }
        let node = self.nodes.iter().find(|node| node["ID"] == node_id).unwrap_or(&Value::Null);
        // A manager may have 0.0.0.0 as the other.
        let of_manager =
            text(&node["ManagerStatus"]["Addr"]).rsplit_once(':').map(|(host, _)| host);
        let address = of_manager.unwrap_or(text(&node["Status"]["Addr"])).trim_matches(['[', ']']);
        Machine {
            hostname: node["Description"]["Hostname"].as_str().unwrap_or(node_id).to_owned(),
            address: address.to_owned(),
            is_local: false,
        }
    }
}

fn of_container(container: &Value, application: &Application) -> Vec<Mounted> {
    // Docker made the others up.
    let is_named = |name: &str| {
        let (binds, mounts) =
            (&container["HostConfig"]["Binds"], &container["HostConfig"]["Mounts"]);
        items(binds).iter().any(|bind| text(bind).split(':').next() == Some(name))
            || items(mounts).iter().any(|mount| mount["Source"] == name)
    };
    let mounted = |mount: &Value| {
        let (name, folder) = (text(&mount["Name"]), text(&mount["Source"]).to_owned());
        let source = match text(&mount["Type"]) {
            "bind" => Source::Bind(folder),
            "volume" if !is_local(&mount["Driver"]) => Source::Foreign,
            "volume" => of_driver(name, application).unwrap_or_else(|| Source::Volume {
                name: name.to_owned(),
                folder,
                is_anonymous: !is_named(name),
            }),
            _ => return None,
        };
        Some(Mounted { target: plain(text(&mount["Destination"])), source })
    };
    items(&container["Mounts"]).iter().filter_map(mounted).collect()
}

fn of_spec(
    spec: &Value,
    image: Option<&Value>,
    application: &Application,
    around: &Around,
) -> Vec<Mounted> {
    let mounted = |mount: &Value| {
        let name = text(&mount["Source"]);
        let source = match text(&mount["Type"]) {
            "bind" => Source::Bind(name.to_owned()),
            "volume" if name.is_empty() || name.contains("{{") => Source::Unseen,
            "volume" => of_driver(name, application).unwrap_or_else(|| Source::Volume {
                name: name.to_owned(),
                folder: format!("{}/volumes/{name}/_data", text(&around.info["DockerRootDir"])),
                is_anonymous: false,
            }),
            _ => return None,
        };
        Some(Mounted { target: plain(text(&mount["Target"])), source })
    };
    let given = items(&spec["Mounts"]);
    let declared = image.and_then(|image| image["Config"]["Volumes"].as_object());
    let declared = declared.into_iter().flat_map(|volumes| volumes.keys()).map(|path| plain(path));
    let anonymous = declared
        .filter(|target| given.iter().all(|mount| plain(text(&mount["Target"])) != *target))
        .map(|target| Mounted { target, source: Source::Unseen });
    given.iter().filter_map(mounted).chain(anonymous).collect()
}

/// Where the data of a volume is, if not in Docker's folder.
fn of_driver(name: &str, application: &Application) -> Option<Source> {
    let volume = application.volumes.iter().find(|volume| volume.docker_name == name)?;
    let option = |key: &str| volume.options.iter().find(|(known, _)| known == key).map(|it| &it.1);
    if !["", "local"].contains(&volume.driver.as_str()) {
        return Some(Source::Foreign);
    }
    let device = option("device")?;
    let is_bound = option("o").is_some_and(|options| options.contains("bind"));
    Some(if is_bound { Source::Bind(device.clone()) } else { Source::Foreign })
}

fn is_local(driver: &Value) -> bool {
    ["", "local"].contains(&text(driver))
}

fn plain(target: &str) -> String {
    target.trim_end_matches('/').to_owned()
}

/// A worker of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Worker {
    pub name: String,
    pub address: String,
    /// It runs on the machine behind the socket, as far as this program can see by itself.
    pub is_local: bool,
}

impl Machine {
    /// The worker that runs beside its Docker.
    pub fn worker<'a>(&self, workers: &'a [Worker]) -> Option<&'a str> {
        let only = |fits: &dyn Fn(&Worker) -> bool| {
            let mut fitting = workers.iter().filter(|worker| fits(worker));
            fitting.next().filter(|_| fitting.next().is_none())
        };
        only(&|worker| !self.address.is_empty() && worker.address == self.address)
            .or_else(|| only(&|worker| self.is_local && worker.is_local))
            .or_else(|| only(&|worker| worker.name.eq_ignore_ascii_case(&self.hostname)))
            .map(|worker| worker.name.as_str())
    }

    pub(super) fn needed_worker<'a>(
        &self,
        workers: &'a [Worker],
        why: &str,
    ) -> Result<&'a str, cluster_client::Error> {
        self.worker(workers).ok_or_else(|| {
            let name = &self.hostname;
            cluster_client::Error::refused(format!(
                "{why} on {name}, where this cluster has no ready worker"
            ))
            .hint(format!(
                "join {name} as a worker, with its host name or its address in the Swarm; it runs beside Docker"
            ))
        })
    }
}
