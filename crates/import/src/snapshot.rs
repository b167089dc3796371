//! All that the import knows of Docker, read with `GET` alone.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, TryStreamExt, stream};
use serde_json::Value;

use crate::engine::{Error, Reader, escaped};
use crate::fields::{items, text};
use crate::group::PROJECT;
use crate::layer_files::written_files;

const REQUESTS_AT_ONCE: usize = 8;
/// Only the containers of a Swarm's tasks have it.
const TASK_LABEL: &str = "com.docker.swarm.task.id";

#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    pub info: Value,
    pub services: Vec<Value>,
    pub tasks: Vec<Value>,
    pub nodes: Vec<Value>,
    pub secrets: Vec<Value>,
    pub configs: Vec<Value>,
    pub networks: Vec<Value>,
    /// Of the machine behind the socket, as are containers and images.
    pub volumes: Vec<Value>,
    /// Without those of tasks.
    pub containers: Vec<Value>,
    /// The files that containers have outside their mounts, or why Docker did not list them, by the containers' ids.
    pub layer_files: BTreeMap<String, Result<Vec<String>, String>>,
    /// By each name and id that a service or container uses.
    pub images: BTreeMap<String, Value>,
}

/// What the machine behind the socket is to a Swarm.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Swarm {
    None,
    Manager,
    /// With the addresses of its managers.
    Worker(Vec<String>),
    Locked,
    /// With Docker's words for it.
    Unwell(String),
}

impl Snapshot {
    pub async fn read(docker: &Reader) -> Result<Self, Error> {
        let list = async |path: &str| Ok::<_, Error>(items(&docker.get(path).await?).to_vec());
        let mut all = Self { info: docker.get("/info").await?, ..Self::default() };
        if all.swarm() == Swarm::Manager {
            (all.services, all.tasks, all.nodes, all.secrets, all.configs) = futures::try_join!(
                list("/services"),
                list("/tasks"),
                list("/nodes"),
                list("/secrets"),
                list("/configs")
            )?;
        }
        let (containers, networks, volumes) = futures::try_join!(
            list("/containers/json?all=1"),
            list("/networks"),
            docker.get("/volumes")
        )?;
        all.networks = networks;
        all.volumes = items(&volumes["Volumes"]).to_vec();

        let own = containers.iter().filter(|one| one["Labels"][TASK_LABEL].is_null());
        let containers = each(docker, "/containers/", own.map(|one| text(&one["Id"])), "/json");
        all.containers = containers.await?.into_values().collect();
        add_given_macs(docker, &mut all.containers).await;
        all.layer_files = layer_files(docker, &all.containers).await;

        // The list lacks the Swarm's own ids of `host` and `bridge`.
        let wanted = all.services.iter().flat_map(attachments).map(|one| text(&one["Target"]));
        let lacking = each(docker, "/networks/", wanted.filter(|id| all.network(id).is_none()), "");
        for (id, mut network) in lacking.await? {
            if let Some(fields) = network.as_object_mut() {
                fields.insert("Id".to_owned(), id.into());
            }
            all.networks.push(network);
        }

        let of_services = all.services.iter().map(|one| &container_spec(one)["Image"]);
        let of_containers =
            all.containers.iter().flat_map(|one| [&one["Image"], &one["Config"]["Image"]]);
        all.images =
            each(docker, "/images/", of_services.chain(of_containers).map(text), "/json").await?;
        Ok(all)
    }

    pub fn swarm(&self) -> Swarm {
        let swarm = &self.info["Swarm"];
        match text(&swarm["LocalNodeState"]) {
            "" | "inactive" => Swarm::None,
            "locked" => Swarm::Locked,
            "active" if swarm["ControlAvailable"] == true => Swarm::Manager,
            "active" => {
                let managers = items(&swarm["RemoteManagers"]).iter();
                Swarm::Worker(managers.map(|one| text(&one["Addr"]).to_owned()).collect())
            }
            state => Swarm::Unwell(format!("{state} {}", text(&swarm["Error"])).trim().to_owned()),
        }
    }

    /// That of the machine behind the socket.
    pub fn hostname(&self) -> &str {
        text(&self.info["Name"])
    }

    pub(crate) fn network(&self, id_or_name: &str) -> Option<&Value> {
        let by = |key: &str| self.networks.iter().find(|one| one[key] == id_or_name);
        by("Id").or_else(|| by("Name"))
    }

    /// The ids of the services and the running containers in a network.
    pub(crate) fn users_of_network(&self, network: &Value) -> impl Iterator<Item = &str> {
        let is_it =
            |one: &Value| one["Target"] == network["Id"] || one["Target"] == network["Name"];
        let services = self.services.iter().filter(move |it| attachments(it).iter().any(is_it));
        let containers = self.containers.iter().filter(|it| {
            it["State"]["Running"] == true
                && it["NetworkSettings"]["Networks"][text(&network["Name"])].is_object()
        });
        services.map(|it| text(&it["ID"])).chain(containers.map(|it| text(&it["Id"])))
    }

    /// The same for a volume's name.
    pub(crate) fn users_of_volume(&self, name: &str) -> impl Iterator<Item = &str> {
        let has = move |it: &Value, key: &str| {
            items(&it["Mounts"]).iter().any(|mount| mount[key] == name)
        };
        let services = self.services.iter().filter(move |it| has(container_spec(it), "Source"));
        let containers = self
            .containers
            .iter()
            .filter(move |it| it["State"]["Running"] == true && has(it, "Name"));
        services.map(|it| text(&it["ID"])).chain(containers.map(|it| text(&it["Id"])))
    }

    pub(crate) fn volume(&self, name: &str) -> Option<&Value> {
        self.volumes.iter().find(|one| one["Name"] == name)
    }

    pub(crate) fn node(&self, id: &str) -> Option<&Value> {
        self.nodes.iter().find(|one| one["ID"] == id)
    }

    /// The tasks that had a container with this volume on a node, as far as the Swarm remembers.
    pub(crate) fn tasks_with(&self, volume: &str, node: &str) -> impl Iterator<Item = &Value> {
        self.tasks.iter().filter(move |task| {
            let mut mounts = items(&task["Spec"]["ContainerSpec"]["Mounts"]).iter();
            task["NodeID"] == node
                && !text(&task["Status"]["ContainerStatus"]["ContainerID"]).is_empty()
                && mounts.any(|mount| mount["Type"] == "volume" && mount["Source"] == volume)
        })
    }

    /// With containerd's store, a build drops the image that a container runs. Then its name leads to the one that moves.
    pub(crate) fn image_of(&self, container: &Value) -> &Value {
        match self.image(text(&container["Image"])) {
            Value::Null => self.image(text(&container["Config"]["Image"])),
            image => image,
        }
    }

    /// `Null` if this machine lacks it.
    pub(crate) fn image(&self, name: &str) -> &Value {
        self.images.get(name).unwrap_or(&Value::Null)
    }
}

pub fn container_spec(service: &Value) -> &Value {
    &service["Spec"]["TaskTemplate"]["ContainerSpec"]
}

/// The networks of a service; old clients put them beside the template.
pub fn attachments(service: &Value) -> &[Value] {
    match items(&service["Spec"]["TaskTemplate"]["Networks"]) {
        [] => items(&service["Spec"]["Networks"]),
        some => some,
    }
}

/// From API 1.52 on, a MAC address that a user gave looks like one that Docker made up.
async fn add_given_macs(docker: &Reader, containers: &mut [Value]) {
    let Some(earlier) = docker.down_to(51) else { return };
    let ids = containers.iter().map(|one| text(&one["Id"]));
    // A daemon may refuse that version, and then cannot tell.
    let old = each(&earlier, "/containers/", ids, "/json").await.unwrap_or_default();
    for container in containers {
        let mac = old.get(text(&container["Id"])).and_then(|it| it["Config"].get("MacAddress"));
        if let (Some(mac), Some(config)) = (mac, container["Config"].as_object_mut()) {
            config.insert("MacAddress".to_owned(), mac.clone());
        }
    }
}

/// Docker may have to walk a container's whole file system for this, so stopped containers outside projects are skipped,
/// and a failure does not end the import.
async fn layer_files(
    docker: &Reader,
    containers: &[Value],
) -> BTreeMap<String, Result<Vec<String>, String>> {
    let mut requests = Vec::new();
    for container in containers {
        if container["State"]["Running"] == true
            || container["Config"]["Labels"][PROJECT].is_string()
        {
            requests.push(async move {
                let id = text(&container["Id"]);
                let changes = docker.get(&format!("/containers/{}/changes", escaped(id))).await;
                let files = changes.map(|changes| written_files(container, &changes));
                (id.to_owned(), files.map_err(|error| error.to_string()))
            });
        }
    }
    stream::iter(requests).buffer_unordered(REQUESTS_AT_ONCE).collect().await
}

/// Objects by their names, without those that Docker does not have.
async fn each(
    docker: &Reader,
    before: &str,
    names: impl Iterator<Item = &str>,
    after: &str,
) -> Result<BTreeMap<String, Value>, Error> {
    let names: BTreeSet<&str> = names.filter(|name| !name.is_empty()).collect();
    let one = |name: &str| {
        let (name, path) = (name.to_owned(), format!("{before}{}{after}", escaped(name)));
        async move { Ok(docker.find(&path).await?.map(|found| (name, found))) }
    };
    let all = stream::iter(names).map(one).buffer_unordered(REQUESTS_AT_ONCE);
    all.try_filter_map(|found| std::future::ready(Ok(found))).try_collect().await
}
