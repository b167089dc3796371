//! Creates the secrets, configs and networks that the Compose files expect to exist in the cluster.
//!
//! Docker's API never returns a secret's content. A temporary service on the local Swarm node, the *secret reader*,
//! therefore mounts the secrets as in-memory files, and `exec` streams each file to this process, which sends it to the
//! cluster's managers. Logging is disabled for the secret reader.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use cluster_client::Error;
use cluster_compose::stack::{self, ExternalKind};
use cluster_model::secrets::FileKind;
use cluster_pb::control::v1::{CreateFileRequest, CreateNetworkRequest, ReadConfigRequest};
use cluster_values::secrets::file_kind_number;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt as _;

use super::context::{BoundedPoller, MigrationContext};
use super::helper_protocol::{HELPER_COMMAND, PRINT, WAIT, decode_printed_file};
use super::plan::MigrationPlan;
use super::{docker, images};
use crate::engine::percent_encode;
use crate::migration::instances::task_container_id;
use crate::migration::{IMPORT_LABEL, helper_image, json_array, json_str};
use crate::{Application, DockerObject, preserved_subnets};

/// Maximum size of the `exec` output. It exceeds Docker's size limit for a secret plus the stream framing.
const MAX_EXEC_OUTPUT_BYTES: u64 = 4 << 20;
/// Timeout for Docker to remove the container of the deleted reader service.
const READER_REMOVAL_TIMEOUT: Duration = Duration::from_secs(20);

pub fn objects_of_kind(application: &Application, kind: ExternalKind) -> &[DockerObject] {
    match kind {
        ExternalKind::Network => &application.networks,
        ExternalKind::File(FileKind::Secret) => &application.secrets,
        ExternalKind::File(FileKind::Config) => &application.configs,
        ExternalKind::Volume => &[],
    }
}

/// Returns the Docker objects that the Compose files declare as external, filtered by whether they exist in the
/// cluster.
fn external_objects(
    plan: &MigrationPlan,
    kind: ExternalKind,
    exists_in_cluster: bool,
) -> Vec<&DockerObject> {
    let is_selected = |object: &&DockerObject| {
        plan.stack
            .externals
            .iter()
            .any(|external| external.kind == kind && external.name == object.name)
            && plan.cluster.has_object(kind, &object.name) == exists_in_cluster
    };
    objects_of_kind(&plan.application, kind).iter().filter(is_selected).collect()
}

/// Fails if the cluster has a different secret or config with the same name, or if a secret cannot be read from Docker.
/// Cluster objects are never overwritten, and are reused only if they match or the user passed `--use-existing`.
pub async fn ensure_copyable(
    ctx: &mut MigrationContext<'_>,
    plan: &MigrationPlan,
) -> Result<(), Error> {
    let is_absent = |name: &&String| {
        let file_kinds = [FileKind::Secret, FileKind::Config].map(ExternalKind::File);
        file_kinds
            .into_iter()
            .chain([ExternalKind::Volume])
            .all(|kind| !plan.cluster.has_object(kind, name))
    };
    if let Some(name) = ctx.options.use_existing.iter().find(is_absent) {
        let message =
            format!("--use-existing: the cluster has no secret, config or volume `{name}`");
        return Err(Error::usage(message).hint("correct the name, or create it first"));
    }
    for kind in [FileKind::Secret, FileKind::Config] {
        for object in external_objects(plan, ExternalKind::File(kind), true) {
            let (kind_name, name) = (kind.name(), &object.name);
            let is_same = match kind {
                // Docker secrets are immutable, so the same ID means the same content.
                FileKind::Secret => {
                    plan.cluster
                        .secret_or_config(kind, name)
                        .and_then(|file| file.labels.get(IMPORT_LABEL))
                        == Some(&object.id)
                }
                FileKind::Config => {
                    let request = ReadConfigRequest { name: name.clone(), version: 0 };
                    ctx.client.read_config(request).await?.content == decode_config(object)?
                }
            };
            if !is_same && !ctx.options.use_existing.contains(name) {
                let message =
                    format!("the cluster has a {kind_name} `{name}`, which is not Docker's");
                return Err(Error::refused(message).hint(format!(
                    "`--use-existing {name}` uses it as it is; after `clusterctl {kind_name} rm {name}`, Docker's is copied"
                )));
            }
        }
    }
    let secrets = external_objects(plan, ExternalKind::File(FileKind::Secret), false);
    let is_dynamic = |secret: &&&DockerObject| {
        let spec = &secret.json["Spec"];
        !json_str(&spec["Templating"]["Name"]).is_empty()
            || !json_str(&spec["Driver"]["Name"]).is_empty()
    };
    if let Some(DockerObject { name, .. }) = secrets.iter().find(is_dynamic) {
        let message =
            format!("Docker generates secret `{name}` for each task, from a template or a plugin");
        return Err(Error::refused(message).hint(format!(
            "`clusterctl secret create {name} FILE`, then add `--use-existing {name}`"
        )));
    }
    if secrets.is_empty() { Ok(()) } else { ensure_node_can_read_secrets(ctx).await }
}

async fn ensure_node_can_read_secrets(ctx: &MigrationContext<'_>) -> Result<(), Error> {
    let (name, id) =
        (json_str(&ctx.info["Name"]), percent_encode(json_str(&ctx.info["Swarm"]["NodeID"])));
    if ctx.docker.get(&format!("/nodes/{id}")).await?["Spec"]["Availability"] != "active" {
        let message = format!("secrets are read by a task on {name}, which takes no tasks");
        return Err(Error::refused(message).hint(format!(
            "`docker node update --availability active {name}` for the time of the move"
        )));
    }
    if ctx.docker.get("/version").await?["Arch"] != helper_image::architecture() {
        let message =
            format!("secrets are read by this program on {name}, which has another architecture");
        return Err(Error::refused(message).hint(format!("run the command on {name}")));
    }
    Ok(())
}

pub async fn copy_missing_secrets(
    ctx: &mut MigrationContext<'_>,
    plan: &MigrationPlan,
) -> Result<(), Error> {
    let secrets = external_objects(plan, ExternalKind::File(FileKind::Secret), false);
    if secrets.is_empty() {
        return Ok(());
    }
    let copied = Box::pin(copy_secrets(ctx, &secrets)).await;
    let cleanup = remove_secret_reader(ctx).await;
    copied.and(cleanup)
}

async fn copy_secrets(
    ctx: &mut MigrationContext<'_>,
    secrets: &[&DockerObject],
) -> Result<(), Error> {
    let container_id = start_secret_reader(ctx, secrets).await?;
    for (index, secret) in secrets.iter().enumerate() {
        let result =
            tokio::time::timeout(ctx.wait_timeout(), read_secret(ctx, &container_id, index)).await;
        let content = result.unwrap_or_else(|_| Err(Error::timed_out("Docker does not answer")));
        let content =
            content.map_err(|error| with_object_context(FileKind::Secret, secret, error))?;
        create_in_cluster(ctx, FileKind::Secret, secret, content).await?;
    }
    Ok(())
}

fn reader_service_name(ctx: &MigrationContext<'_>) -> String {
    format!("clusterctl-import-{}", super::helper_jobs::short_id(ctx.name))
}

/// Starts the service that mounts the secrets, and returns the ID of its container.
async fn start_secret_reader(
    ctx: &MigrationContext<'_>,
    secrets: &[&DockerObject],
) -> Result<String, Error> {
    let (docker, image_name) =
        (ctx.docker.with_timeout(ctx.wait_timeout()), helper_image::image_name(ctx.name));
    let response =
        docker.post_tar("/images/load?quiet=1", images::helper_archive(&image_name)?).await?;
    let Some(image) = images::inspect(ctx, &image_name).await? else {
        let error = Error::refused("Docker did not load the image that reads secrets");
        return Err(error.cause(String::from_utf8_lossy(&response).trim()));
    };
    let secret_reference = |(index, secret): (usize, &&DockerObject)| {
        let file = json!({ "Name": index.to_string(), "UID": "0", "GID": "0", "Mode": 0o400 });
        json!({ "SecretID": secret.id, "SecretName": secret.json["Spec"]["Name"], "File": file })
    };
    let container = json!({
        // Refer to the image by ID, so that Docker does not contact a registry.
        "Image": image["Id"],
        "Args": [HELPER_COMMAND, WAIT],
        "Secrets": secrets.iter().enumerate().map(secret_reference).collect::<Vec<_>>(),
        "StopSignal": "SIGKILL",
        "ReadOnly": true,
    });
    let service = json!({
        "Name": reader_service_name(ctx),
        "TaskTemplate": {
            "ContainerSpec": container,
            "LogDriver": { "Name": "none" },
            "RestartPolicy": { "Condition": "none" },
            "Placement": { "Constraints": [format!("node.id=={}", json_str(&ctx.info["Swarm"]["NodeID"]))] },
        },
    });
    let id = docker.post("/services/create", &service).await?["ID"].take();
    let filter = percent_encode(&json!({ "service": [id] }).to_string());
    let poller = BoundedPoller::new(ctx.wait_timeout());
    loop {
        let task = &docker.get(&format!("/tasks?filters={filter}")).await?[0];
        let (state, error) = (json_str(&task["Status"]["State"]), json_str(&task["Status"]["Err"]));
        let describe = || format!("the task that reads the secrets on Docker is {state}: {error}");
        match state {
            "running" => return Ok(task_container_id(task).to_owned()),
            "complete" | "shutdown" | "failed" | "rejected" => {
                return Err(Error::refused(describe()));
            }
            _ => poller.sleep_or_time_out(describe).await?,
        }
    }
}

async fn read_secret(
    ctx: &MigrationContext<'_>,
    container_id: &str,
    index: usize,
) -> Result<Vec<u8>, Error> {
    let command =
        [helper_image::BINARY_PATH, HELPER_COMMAND, PRINT, &format!("/run/secrets/{index}")];
    let exec_config = json!({ "Cmd": command, "AttachStdout": true, "AttachStderr": true });
    let exec = ctx
        .docker
        .post(&format!("/containers/{}/exec", percent_encode(container_id)), &exec_config)
        .await?;
    let start_path = format!("/exec/{}/start", percent_encode(json_str(&exec["Id"])));
    let stream = ctx.docker.upgrade(&start_path, &json!({})).await?;
    let mut frames = Vec::new();
    let result = stream.take(MAX_EXEC_OUTPUT_BYTES).read_to_end(&mut frames).await;
    result.map_err(|error| Error::caused(&error))?;
    decode_printed_file(&frames).map_err(Error::refused)
}

/// Removes the secret reader service and its image, including leftovers of a killed run.
pub async fn remove_secret_reader(ctx: &MigrationContext<'_>) -> Result<(), Error> {
    let image_name = helper_image::image_name(ctx.name);
    if images::inspect(ctx, &image_name).await?.is_none() {
        return Ok(());
    }
    docker::delete_if_exists(&ctx.docker, &format!("/services/{}", reader_service_name(ctx)))
        .await?;
    let label = format!("com.docker.swarm.service.name={}", reader_service_name(ctx));
    let list_path = format!(
        "/containers/json?all=1&filters={}",
        percent_encode(&json!({ "label": [label] }).to_string())
    );
    let poller = BoundedPoller::new(READER_REMOVAL_TIMEOUT);
    while !json_array(&ctx.docker.get(&list_path).await?).is_empty() {
        poller
            .sleep_or_time_out(|| {
                format!("Docker has not removed the container of {}", reader_service_name(ctx))
            })
            .await?;
    }
    docker::delete_if_exists(&ctx.docker, &format!("/images/{}", percent_encode(&image_name))).await
}

pub async fn copy_missing_configs(
    ctx: &mut MigrationContext<'_>,
    plan: &MigrationPlan,
) -> Result<(), Error> {
    for config in external_objects(plan, ExternalKind::File(FileKind::Config), false) {
        create_in_cluster(ctx, FileKind::Config, config, decode_config(config)?).await?;
    }
    Ok(())
}

fn decode_config(config: &DockerObject) -> Result<Vec<u8>, Error> {
    let decoded = BASE64_STANDARD.decode(json_str(&config.json["Spec"]["Data"]));
    decoded.map_err(|error| with_object_context(FileKind::Config, config, Error::caused(&error)))
}

async fn create_in_cluster(
    ctx: &mut MigrationContext<'_>,
    kind: FileKind,
    object: &DockerObject,
    content: Vec<u8>,
) -> Result<(), Error> {
    let spec = &object.json["Spec"];
    let request = CreateFileRequest {
        kind: file_kind_number(kind),
        name: object.name.clone(),
        labels: cluster_labels(object, &spec["Labels"]),
        content,
        template: spec["Templating"]["Name"] == "golang",
    };
    ctx.client
        .create_file(request)
        .await
        .map_err(|error| with_object_context(kind, object, error))?;
    ctx.print_progress(format!("{} {} is copied", kind.name(), object.name));
    Ok(())
}

fn with_object_context(kind: FileKind, object: &DockerObject, error: Error) -> Error {
    Error { message: format!("{} {}: {error}", kind.name(), object.name), ..error }
}

/// Returns the labels for the cluster's copy of an object. The stack label is dropped, because `stack rm` would
/// otherwise remove an object that no Compose file can recreate.
fn cluster_labels(object: &DockerObject, docker_labels: &Value) -> BTreeMap<String, String> {
    let entries = docker_labels
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(key, _)| *key != stack::STACK_LABEL);
    let entries = entries.map(|(key, value)| (key.clone(), json_str(value).to_owned()));
    entries.chain([(IMPORT_LABEL.to_owned(), object.id.clone())]).collect()
}

pub async fn create_missing_networks(
    ctx: &mut MigrationContext<'_>,
    plan: &MigrationPlan,
) -> Result<(), Error> {
    let info = ctx.info.clone();
    let to_request = |network: &DockerObject| CreateNetworkRequest {
        name: network.name.clone(),
        labels: cluster_labels(network, &network.json["Labels"]),
        internal: network.json["Internal"] == true,
        encrypted: network.json["Options"].get("encrypted").map(|_| true),
        ipv6: network.json["EnableIPv6"] == true,
        subnets: preserved_subnets(&info, &plan.application, &network.json),
    };
    let stack_networks = plan
        .stack
        .networks
        .iter()
        .filter(|declared| !plan.cluster.has_object(ExternalKind::Network, &declared.name));
    let externals =
        external_objects(plan, ExternalKind::Network, false).into_iter().map(to_request);
    for request in stack_networks.cloned().chain(externals) {
        let name = request.name.clone();
        let created = ctx.client.create_network(request).await;
        created.map_err(|error| Error { message: format!("network {name}: {error}"), ..error })?;
        ctx.print_progress(format!("network {name} is created"));
    }
    Ok(())
}
