//! A snapshot of the Docker state that the import needs, read with `GET` requests only.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, TryStreamExt, stream};
use serde_json::Value;

use crate::engine::{DockerReader, EngineError, percent_encode};
use crate::fields::{json_array, json_str};
use crate::group::PROJECT_LABEL;
use crate::layer_files::written_files;

const MAX_CONCURRENT_REQUESTS: usize = 8;
/// A label that only the containers of Swarm tasks have.
const TASK_LABEL: &str = "com.docker.swarm.task.id";

#[derive(Clone, Debug, Default)]
pub struct DockerSnapshot {
    pub info: Value,
    pub services: Vec<Value>,
    pub tasks: Vec<Value>,
    pub nodes: Vec<Value>,
    pub secrets: Vec<Value>,
    pub configs: Vec<Value>,
    pub networks: Vec<Value>,
    /// The volumes of the connected daemon's host. Containers and images are also limited to that host.
    pub volumes: Vec<Value>,
    /// The containers that do not belong to Swarm tasks.
    pub containers: Vec<Value>,
    /// By container ID: the files in the container's writable layer, or the error from listing them.
    pub layer_files: BTreeMap<String, Result<Vec<String>, String>>,
    /// The images, keyed by each name and ID that a service or container refers to.
    pub images: BTreeMap<String, Value>,
}

/// The Swarm membership of the connected Docker daemon.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SwarmStatus {
    None,
    Manager,
    /// A worker node, with the addresses of its managers.
    Worker(Vec<String>),
    Locked,
    /// Any other state, with the state and the error that Docker reports.
    Unhealthy(String),
}

impl DockerSnapshot {
    pub async fn read(docker: &DockerReader) -> Result<Self, EngineError> {
        let list =
            async |path: &str| Ok::<_, EngineError>(json_array(&docker.get(path).await?).to_vec());
        let mut snapshot = Self { info: docker.get("/info").await?, ..Self::default() };
        if snapshot.swarm_status() == SwarmStatus::Manager {
            (
                snapshot.services,
                snapshot.tasks,
                snapshot.nodes,
                snapshot.secrets,
                snapshot.configs,
            ) = futures::try_join!(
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
        snapshot.networks = networks;
        snapshot.volumes = json_array(&volumes["Volumes"]).to_vec();

        let non_task = containers.iter().filter(|json| json["Labels"][TASK_LABEL].is_null());
        let containers = inspect_all(
            docker,
            "/containers/",
            non_task.map(|json| json_str(&json["Id"])),
            "/json",
        );
        snapshot.containers = containers.await?.into_values().collect();
        add_user_mac_addresses(docker, &mut snapshot.containers).await;
        snapshot.layer_files = list_layer_files(docker, &snapshot.containers).await;

        // Services refer to the networks `host` and `bridge` by Swarm-scoped IDs that the network list lacks, so
        // inspect these IDs separately.
        let referenced =
            snapshot.services.iter().flat_map(attachments).map(|json| json_str(&json["Target"]));
        let missing = inspect_all(
            docker,
            "/networks/",
            referenced.filter(|id| snapshot.network(id).is_none()),
            "",
        );
        for (id, mut network) in missing.await? {
            if let Some(fields) = network.as_object_mut() {
                fields.insert("Id".to_owned(), id.into());
            }
            snapshot.networks.push(network);
        }

        let service_images = snapshot.services.iter().map(|json| &container_spec(json)["Image"]);
        let container_images =
            snapshot.containers.iter().flat_map(|json| [&json["Image"], &json["Config"]["Image"]]);
        snapshot.images = inspect_all(
            docker,
            "/images/",
            service_images.chain(container_images).map(json_str),
            "/json",
        )
        .await?;
        Ok(snapshot)
    }

    pub fn swarm_status(&self) -> SwarmStatus {
        let swarm = &self.info["Swarm"];
        match json_str(&swarm["LocalNodeState"]) {
            "" | "inactive" => SwarmStatus::None,
            "locked" => SwarmStatus::Locked,
            "active" if swarm["ControlAvailable"] == true => SwarmStatus::Manager,
            "active" => {
                let managers = json_array(&swarm["RemoteManagers"]).iter();
                SwarmStatus::Worker(
                    managers.map(|manager| json_str(&manager["Addr"]).to_owned()).collect(),
                )
            }
            state => SwarmStatus::Unhealthy(
                format!("{state} {}", json_str(&swarm["Error"])).trim().to_owned(),
            ),
        }
    }

    /// Returns the hostname of the connected daemon's host.
    pub fn hostname(&self) -> &str {
        json_str(&self.info["Name"])
    }

    pub(crate) fn network(&self, id_or_name: &str) -> Option<&Value> {
        let find_by = |key: &str| self.networks.iter().find(|network| network[key] == id_or_name);
        find_by("Id").or_else(|| find_by("Name"))
    }

    /// Returns the IDs of the services and running containers that are attached to a network.
    pub(crate) fn users_of_network(&self, network: &Value) -> impl Iterator<Item = &str> {
        let is_attached = |attachment: &Value| {
            attachment["Target"] == network["Id"] || attachment["Target"] == network["Name"]
        };
        let services =
            self.services.iter().filter(move |json| attachments(json).iter().any(is_attached));
        let containers = self.containers.iter().filter(|json| {
            json["State"]["Running"] == true
                && json["NetworkSettings"]["Networks"][json_str(&network["Name"])].is_object()
        });
        services
            .map(|json| json_str(&json["ID"]))
            .chain(containers.map(|json| json_str(&json["Id"])))
    }

    /// Returns the IDs of the services and running containers that mount the named volume.
    pub(crate) fn users_of_volume(&self, name: &str) -> impl Iterator<Item = &str> {
        let mounts_volume = move |json: &Value, key: &str| {
            json_array(&json["Mounts"]).iter().any(|mount| mount[key] == name)
        };
        let services =
            self.services.iter().filter(move |json| mounts_volume(container_spec(json), "Source"));
        let containers = self
            .containers
            .iter()
            .filter(move |json| json["State"]["Running"] == true && mounts_volume(json, "Name"));
        services
            .map(|json| json_str(&json["ID"]))
            .chain(containers.map(|json| json_str(&json["Id"])))
    }

    pub(crate) fn volume(&self, name: &str) -> Option<&Value> {
        self.volumes.iter().find(|volume| volume["Name"] == name)
    }

    pub(crate) fn node(&self, id: &str) -> Option<&Value> {
        self.nodes.iter().find(|node| node["ID"] == id)
    }

    /// Returns the tasks in the Swarm's task history that had a container with this volume on the given node.
    pub(crate) fn tasks_with_volume(
        &self,
        volume: &str,
        node: &str,
    ) -> impl Iterator<Item = &Value> {
        self.tasks.iter().filter(move |task| {
            let mut mounts = json_array(&task["Spec"]["ContainerSpec"]["Mounts"]).iter();
            task["NodeID"] == node
                && !json_str(&task["Status"]["ContainerStatus"]["ContainerID"]).is_empty()
                && mounts.any(|mount| mount["Type"] == "volume" && mount["Source"] == volume)
        })
    }

    /// Returns a container's image. With the containerd image store, a rebuild deletes the image that the container was
    /// created from. In that case this returns the rebuilt image with the same name, which the migration uses too.
    pub(crate) fn container_image(&self, container: &Value) -> &Value {
        match self.image(json_str(&container["Image"])) {
            Value::Null => self.image(json_str(&container["Config"]["Image"])),
            image => image,
        }
    }

    /// Returns an image by name or ID, or `Null` if the local daemon does not have it.
    pub(crate) fn image(&self, name: &str) -> &Value {
        self.images.get(name).unwrap_or(&Value::Null)
    }
}

pub fn container_spec(service: &Value) -> &Value {
    &service["Spec"]["TaskTemplate"]["ContainerSpec"]
}

/// Returns a service's network attachments. Old clients store them next to the task template instead of inside it.
pub fn attachments(service: &Value) -> &[Value] {
    match json_array(&service["Spec"]["TaskTemplate"]["Networks"]) {
        [] => json_array(&service["Spec"]["Networks"]),
        networks => networks,
    }
}

/// Reads user-defined MAC addresses through API 1.51, because later versions do not distinguish them from generated
/// addresses.
async fn add_user_mac_addresses(docker: &DockerReader, containers: &mut [Value]) {
    let Some(older_api) = docker.with_older_api(51) else { return };
    let ids = containers.iter().map(|json| json_str(&json["Id"]));
    // If the daemon rejects the older API version, the addresses remain unknown.
    let old_responses =
        inspect_all(&older_api, "/containers/", ids, "/json").await.unwrap_or_default();
    for container in containers {
        let mac = old_responses
            .get(json_str(&container["Id"]))
            .and_then(|json| json["Config"].get("MacAddress"));
        if let (Some(mac), Some(config)) = (mac, container["Config"].as_object_mut()) {
            config.insert("MacAddress".to_owned(), mac.clone());
        }
    }
}

/// Lists the files in the containers' writable layers. Docker may have to walk a container's whole file system for
/// this, so stopped containers outside Compose projects are skipped, and a failure does not abort the import.
async fn list_layer_files(
    docker: &DockerReader,
    containers: &[Value],
) -> BTreeMap<String, Result<Vec<String>, String>> {
    let mut requests = Vec::new();
    for container in containers {
        if container["State"]["Running"] == true
            || container["Config"]["Labels"][PROJECT_LABEL].is_string()
        {
            requests.push(async move {
                let id = json_str(&container["Id"]);
                let changes =
                    docker.get(&format!("/containers/{}/changes", percent_encode(id))).await;
                let files = changes.map(|changes| written_files(container, &changes));
                (id.to_owned(), files.map_err(|error| error.to_string()))
            });
        }
    }
    stream::iter(requests).buffer_unordered(MAX_CONCURRENT_REQUESTS).collect().await
}

/// Inspects objects concurrently and returns them by name. Objects that Docker does not have are omitted.
async fn inspect_all(
    docker: &DockerReader,
    path_prefix: &str,
    names: impl Iterator<Item = &str>,
    path_suffix: &str,
) -> Result<BTreeMap<String, Value>, EngineError> {
    let names: BTreeSet<&str> = names.filter(|name| !name.is_empty()).collect();
    let inspect = |name: &str| {
        let (name, path) =
            (name.to_owned(), format!("{path_prefix}{}{path_suffix}", percent_encode(name)));
        async move { Ok(docker.get_optional(&path).await?.map(|object| (name, object))) }
    };
    let responses = stream::iter(names).map(inspect).buffer_unordered(MAX_CONCURRENT_REQUESTS);
    responses.try_filter_map(|object| std::future::ready(Ok(object))).try_collect().await
}
