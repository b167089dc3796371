//! Secrets, configs and networks that the Compose files expect to exist.
//!
//! No call of Docker returns a secret. A short-lived service on this node of the Swarm gets them as files in its memory,
//! and `exec` prints each into this program, which hands it to the managers. The service has no log.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use cluster_client::Error;
use cluster_compose::stack::{self, ExternalKind};
use cluster_model::secrets::FileKind;
use cluster_pb::control::v1::{CreateFileRequest, CreateNetworkRequest, ReadConfigRequest};
use cluster_values::secrets::kind_number;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt as _;

use super::context::{Move, Wait};
use super::helper_protocol::{PRINT, WAIT, WORD, printed};
use super::plan::Plan;
use super::{docker, images};
use crate::engine::escaped;
use crate::moving::instances::container_of;
use crate::moving::{LABEL, helper, items, text};
use crate::{Application, Object, carried_subnets};

/// More than Docker allows a secret, with the frames around it.
const PRINTED_MAX: u64 = 4 << 20;
/// For the container of a removed service.
const ENDS_WITHIN: Duration = Duration::from_secs(20);

pub fn objects(application: &Application, kind: ExternalKind) -> &[Object] {
    match kind {
        ExternalKind::Network => &application.networks,
        ExternalKind::File(FileKind::Secret) => &application.secrets,
        ExternalKind::File(FileKind::Config) => &application.configs,
        ExternalKind::Volume => &[],
    }
}

/// Those of Docker that the files expect: the ones that the cluster has, or those that it lacks.
fn expected(plan: &Plan, kind: ExternalKind, is_there: bool) -> Vec<&Object> {
    let is_expected = |object: &&Object| {
        plan.stack.externals.iter().any(|it| it.kind == kind && it.name == object.name)
            && plan.present.has(kind, &object.name) == is_there
    };
    objects(&plan.application, kind).iter().filter(is_expected).collect()
}

/// Nothing of the cluster is overwritten, or used in the place of something else without the user's word.
pub async fn refuse_taken(it: &mut Move<'_>, plan: &Plan) -> Result<(), Error> {
    let is_absent = |name: &&String| {
        let files = [FileKind::Secret, FileKind::Config].map(ExternalKind::File);
        files.into_iter().chain([ExternalKind::Volume]).all(|kind| !plan.present.has(kind, name))
    };
    if let Some(name) = it.options.use_existing.iter().find(is_absent) {
        let message =
            format!("--use-existing: the cluster has no secret, config or volume `{name}`");
        return Err(Error::usage(message).hint("correct the name, or create it first"));
    }
    for kind in [FileKind::Secret, FileKind::Config] {
        for object in expected(plan, ExternalKind::File(kind), true) {
            let (word, name) = (kind.name(), &object.name);
            let is_same = match kind {
                // On Docker, a secret never changes.
                FileKind::Secret => {
                    plan.present.file(kind, name).and_then(|it| it.labels.get(LABEL))
                        == Some(&object.id)
                }
                FileKind::Config => {
                    let request = ReadConfigRequest { name: name.clone(), version: 0 };
                    it.client.read_config(request).await?.content == content(object)?
                }
            };
            if !is_same && !it.options.use_existing.contains(name) {
                let message = format!("the cluster has a {word} `{name}`, which is not Docker's");
                return Err(Error::refused(message).hint(format!(
                    "`--use-existing {name}` uses it as it is; after `clusterctl {word} rm {name}`, Docker's is copied"
                )));
            }
        }
    }
    let secrets = expected(plan, ExternalKind::File(FileKind::Secret), false);
    let is_made = |secret: &&&Object| {
        let spec = &secret.json["Spec"];
        !text(&spec["Templating"]["Name"]).is_empty() || !text(&spec["Driver"]["Name"]).is_empty()
    };
    if let Some(Object { name, .. }) = secrets.iter().find(is_made) {
        let message =
            format!("Docker makes secret `{name}` anew for each task, from a template or a plugin");
        return Err(Error::refused(message).hint(format!(
            "`clusterctl secret create {name} FILE`, then add `--use-existing {name}`"
        )));
    }
    if secrets.is_empty() { Ok(()) } else { refuse_unfit_node(it).await }
}

async fn refuse_unfit_node(it: &Move<'_>) -> Result<(), Error> {
    let (name, id) = (text(&it.info["Name"]), escaped(text(&it.info["Swarm"]["NodeID"])));
    if it.docker.get(&format!("/nodes/{id}")).await?["Spec"]["Availability"] != "active" {
        let message = format!("secrets are read by a task on {name}, which takes no tasks");
        return Err(Error::refused(message).hint(format!(
            "`docker node update --availability active {name}` for the time of the move"
        )));
    }
    if it.docker.get("/version").await?["Arch"] != helper::architecture() {
        let message =
            format!("secrets are read by this program on {name}, which has another architecture");
        return Err(Error::refused(message).hint(format!("run the command on {name}")));
    }
    Ok(())
}

pub async fn secrets(it: &mut Move<'_>, plan: &Plan) -> Result<(), Error> {
    let secrets = expected(plan, ExternalKind::File(FileKind::Secret), false);
    if secrets.is_empty() {
        return Ok(());
    }
    let copied = Box::pin(copy_secrets(it, &secrets)).await;
    let swept = sweep(it).await;
    copied.and(swept)
}

async fn copy_secrets(it: &mut Move<'_>, secrets: &[&Object]) -> Result<(), Error> {
    let container = start_reader(it, secrets).await?;
    for (number, secret) in secrets.iter().enumerate() {
        let read = tokio::time::timeout(it.patience(), read(it, &container, number)).await;
        let content = read.unwrap_or_else(|_| Err(Error::timed_out("Docker does not answer")));
        let content = content.map_err(|error| about(FileKind::Secret, secret, error))?;
        store(it, FileKind::Secret, secret, content).await?;
    }
    Ok(())
}

fn reader(it: &Move<'_>) -> String {
    format!("clusterctl-import-{}", super::helper_jobs::short(it.name))
}

/// Returns the id of its container.
async fn start_reader(it: &Move<'_>, secrets: &[&Object]) -> Result<String, Error> {
    let (docker, name) = (it.docker.waiting(it.patience()), helper::name(it.name));
    let said = docker.post_tar("/images/load?quiet=1", images::helper_archive(&name)?).await?;
    let Some(image) = images::inspect(it, &name).await? else {
        let error = Error::refused("Docker did not load the image that reads secrets");
        return Err(error.cause(String::from_utf8_lossy(&said).trim()));
    };
    let file = |(number, secret): (usize, &&Object)| {
        let file = json!({ "Name": number.to_string(), "UID": "0", "GID": "0", "Mode": 0o400 });
        json!({ "SecretID": secret.id, "SecretName": secret.json["Spec"]["Name"], "File": file })
    };
    let container = json!({
        // By its id, so that no registry is asked.
        "Image": image["Id"],
        "Args": [WORD, WAIT],
        "Secrets": secrets.iter().enumerate().map(file).collect::<Vec<_>>(),
        "StopSignal": "SIGKILL",
        "ReadOnly": true,
    });
    let service = json!({
        "Name": reader(it),
        "TaskTemplate": {
            "ContainerSpec": container,
            "LogDriver": { "Name": "none" },
            "RestartPolicy": { "Condition": "none" },
            "Placement": { "Constraints": [format!("node.id=={}", text(&it.info["Swarm"]["NodeID"]))] },
        },
    });
    let id = docker.post("/services/create", &service).await?["ID"].take();
    let filter = escaped(&json!({ "service": [id] }).to_string());
    let wait = Wait::at_most(it.patience());
    loop {
        let task = &docker.get(&format!("/tasks?filters={filter}")).await?[0];
        let (state, why) = (text(&task["Status"]["State"]), text(&task["Status"]["Err"]));
        let told = || format!("the task that reads the secrets on Docker is {state}: {why}");
        match state {
            "running" => return Ok(container_of(task).to_owned()),
            "complete" | "shutdown" | "failed" | "rejected" => return Err(Error::refused(told())),
            _ => wait.more(told).await?,
        }
    }
}

async fn read(it: &Move<'_>, container: &str, number: usize) -> Result<Vec<u8>, Error> {
    let command = [helper::PROGRAM, WORD, PRINT, &format!("/run/secrets/{number}")];
    let exec = json!({ "Cmd": command, "AttachStdout": true, "AttachStderr": true });
    let exec = it.docker.post(&format!("/containers/{}/exec", escaped(container)), &exec).await?;
    let start = format!("/exec/{}/start", escaped(text(&exec["Id"])));
    let stream = it.docker.upgrade(&start, &json!({})).await?;
    let mut frames = Vec::new();
    let read = stream.take(PRINTED_MAX).read_to_end(&mut frames).await;
    read.map_err(|error| Error::caused(&error))?;
    printed(&frames).map_err(Error::refused)
}

/// Removes the service that reads secrets, and its image: also those of a run that was killed.
pub async fn sweep(it: &Move<'_>) -> Result<(), Error> {
    let name = helper::name(it.name);
    if images::inspect(it, &name).await?.is_none() {
        return Ok(());
    }
    docker::remove(&it.docker, &format!("/services/{}", reader(it))).await?;
    let label = format!("com.docker.swarm.service.name={}", reader(it));
    let list = format!(
        "/containers/json?all=1&filters={}",
        escaped(&json!({ "label": [label] }).to_string())
    );
    let wait = Wait::at_most(ENDS_WITHIN);
    while !items(&it.docker.get(&list).await?).is_empty() {
        wait.more(|| format!("Docker has not removed the container of {}", reader(it))).await?;
    }
    docker::remove(&it.docker, &format!("/images/{}", escaped(&name))).await
}

pub async fn configs(it: &mut Move<'_>, plan: &Plan) -> Result<(), Error> {
    for config in expected(plan, ExternalKind::File(FileKind::Config), false) {
        store(it, FileKind::Config, config, content(config)?).await?;
    }
    Ok(())
}

fn content(config: &Object) -> Result<Vec<u8>, Error> {
    let decoded = BASE64_STANDARD.decode(text(&config.json["Spec"]["Data"]));
    decoded.map_err(|error| about(FileKind::Config, config, Error::caused(&error)))
}

async fn store(
    it: &mut Move<'_>,
    kind: FileKind,
    object: &Object,
    content: Vec<u8>,
) -> Result<(), Error> {
    let spec = &object.json["Spec"];
    let request = CreateFileRequest {
        kind: kind_number(kind),
        name: object.name.clone(),
        labels: labels(object, &spec["Labels"]),
        content,
        template: spec["Templating"]["Name"] == "golang",
    };
    it.client.create_file(request).await.map_err(|error| about(kind, object, error))?;
    it.say(format!("{} {} is copied", kind.name(), object.name));
    Ok(())
}

fn about(kind: FileKind, object: &Object, error: Error) -> Error {
    Error { message: format!("{} {}: {error}", kind.name(), object.name), ..error }
}

/// Without that of a stack: `stack rm` would remove what no file can make again.
fn labels(object: &Object, of_docker: &Value) -> BTreeMap<String, String> {
    let all = of_docker.as_object().into_iter().flatten().filter(|(key, _)| *key != stack::LABEL);
    let all = all.map(|(key, value)| (key.clone(), text(value).to_owned()));
    all.chain([(LABEL.to_owned(), object.id.clone())]).collect()
}

pub async fn networks(it: &mut Move<'_>, plan: &Plan) -> Result<(), Error> {
    let info = it.info.clone();
    let external = |network: &Object| CreateNetworkRequest {
        name: network.name.clone(),
        labels: labels(network, &network.json["Labels"]),
        internal: network.json["Internal"] == true,
        encrypted: network.json["Options"].get("encrypted").map(|_| true),
        ipv6: network.json["EnableIPv6"] == true,
        subnets: carried_subnets(&info, &plan.application, &network.json),
    };
    let own =
        plan.stack.networks.iter().filter(|it| !plan.present.has(ExternalKind::Network, &it.name));
    let externals = expected(plan, ExternalKind::Network, false).into_iter().map(external);
    for request in own.cloned().chain(externals) {
        let name = request.name.clone();
        let made = it.client.create_network(request).await;
        made.map_err(|error| Error { message: format!("network {name}: {error}"), ..error })?;
        it.say(format!("network {name} is created"));
    }
    Ok(())
}
